//! Times with the range of Go's RFC 3339, which ends with the year 9999.
//!
//! jiff's `Timestamp` ends 26 hours earlier, so it lacks `9999-12-31T23:59:59Z`, the usual way to write "never".

use jiff::civil::DateTime;
use jiff::fmt::temporal::Pieces;
use jiff::tz::Offset;
use jiff::{SignedDuration, Timestamp};

const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);

/// The last whole second that a `Timestamp` can hold.
pub const LAST_TIMESTAMP: Timestamp = Timestamp::constant(253_402_207_200, 0);

/// A time as it is stored and sent. Code that computes with times uses [`GoTime::saturated`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GoTime(DateTime);

impl GoTime {
    /// Parses a time that has a UTC offset.
    pub fn parse(text: &str) -> Option<GoTime> {
        if let Ok(time) = text.parse::<Timestamp>() {
            return Some(GoTime(Offset::UTC.to_datetime(time)));
        }

        let text = truncate_to_nanoseconds(text);
        let pieces = Pieces::parse(&text).ok()?;
        let local = pieces.date().to_datetime(pieces.time()?);
        let offset = SignedDuration::from_secs(pieces.to_numeric_offset()?.seconds().into());
        local.checked_sub(offset).ok().map(GoTime)
    }

    /// From the seconds and nanoseconds since 1970.
    pub fn from_unix(seconds: i64, nanos: i32) -> Option<GoTime> {
        let elapsed =
            SignedDuration::from_secs(seconds).checked_add(SignedDuration::from_nanos(nanos.into()))?;
        EPOCH.checked_add(elapsed).ok().map(GoTime)
    }

    /// The seconds since 1970, and the nanoseconds after that second.
    pub fn to_unix(self) -> (i64, i32) {
        let nanos = self.0.subsec_nanosecond();
        let elapsed = self.0.duration_since(EPOCH) - SignedDuration::from_nanos(nanos.into());
        (elapsed.as_secs(), nanos)
    }

    /// The nearest `Timestamp`.
    pub fn saturated(self) -> Timestamp {
        let bound = if self.0 > EPOCH { LAST_TIMESTAMP } else { Timestamp::MIN };
        Offset::UTC.to_timestamp(self.0).unwrap_or(bound)
    }

    /// As a `metav1.Time`.
    pub fn rfc3339(self) -> String {
        format!("{:.0}Z", self.0)
    }

    /// As a `metav1.MicroTime`.
    pub fn rfc3339_micro(self) -> String {
        format!("{:.6}Z", self.0)
    }
}

/// Go ignores the digits of a fraction after the ninth, and jiff refuses them.
fn truncate_to_nanoseconds(text: &str) -> String {
    let Some((seconds, rest)) = text.split_once(['.', ',']) else { return text.to_owned() };

    let digits = rest.bytes().take_while(u8::is_ascii_digit).count();
    format!("{seconds}.{}{}", &rest[..digits.min(9)], &rest[digits..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_time_of_go_is_kept() {
        let cases = [
            ("9999-12-31T23:59:59Z", "9999-12-31T23:59:59.000000Z", (253_402_300_799, 0)),
            ("9999-12-31T23:59:59.5+01:00", "9999-12-31T22:59:59.500000Z", (253_402_297_199, 500_000_000)),
            ("1970-01-01T00:00:00.123456789123Z", "1970-01-01T00:00:00.123456Z", (0, 123_456_789)),
            ("1969-12-31T23:59:59.25Z", "1969-12-31T23:59:59.250000Z", (-1, 250_000_000)),
        ];
        for (text, written, (seconds, nanos)) in cases {
            let time = GoTime::parse(text).expect(text);
            assert_eq!(time.rfc3339_micro(), written);
            assert_eq!(time.rfc3339(), format!("{}Z", &written[..19]));
            assert_eq!(time.to_unix(), (seconds, nanos));
            assert_eq!(GoTime::from_unix(seconds, nanos), Some(time));
        }
    }

    #[test]
    fn other_text_and_later_times_are_refused() {
        for text in ["9999-12-31T23:59:59-01:00", "9999-12-31T23:59:59", "9999-12-31", "never.", ""] {
            assert_eq!(GoTime::parse(text), None, "{text}");
        }
        assert_eq!(GoTime::from_unix(i64::MAX, i32::MAX), None);
    }
}
