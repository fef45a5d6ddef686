//! Durations and timestamps as Go writes them, with its ranges: nanoseconds in 64 bits, years 1 to 9999.

use std::cmp::Ordering;
use std::fmt;

use jiff::SignedDuration;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

/// A duration in nanoseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Duration(pub i64);

/// An instant. jiff's own type ends a day before the year 9999 does, and `GoTime` drops the offset that `string()` shows.
#[derive(Clone, Copy, Debug)]
pub struct Timestamp {
    /// Since 1970.
    seconds: i64,
    nanos: i32,
    /// The UTC offset that it was written with, in seconds. Only its text depends on that.
    offset: i32,
}

const SECOND: i128 = 1_000_000_000;
const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);
/// Seconds of 0001-01-01T00:00:00Z and of the last second of 9999.
const MIN_SECONDS: i64 = -62_135_596_800;
const MAX_SECONDS: i64 = 253_402_300_799;

/// A unit of the OpenAPI format `duration`.
struct Unit {
    abbreviations: &'static [&'static str],
    /// Any word that starts with this names the unit.
    prefix: &'static str,
    nanos: i64,
}

const UNITS: [Unit; 8] = [
    Unit { abbreviations: &["ns"], prefix: "nano", nanos: 1 },
    Unit { abbreviations: &["us", "µs"], prefix: "micro", nanos: 1_000 },
    Unit { abbreviations: &["ms"], prefix: "milli", nanos: 1_000_000 },
    Unit { abbreviations: &["s"], prefix: "sec", nanos: 1_000_000_000 },
    Unit { abbreviations: &["m"], prefix: "min", nanos: 60_000_000_000 },
    Unit { abbreviations: &["h", "hr", "hrs"], prefix: "hour", nanos: 3_600_000_000_000 },
    Unit { abbreviations: &["d"], prefix: "day", nanos: 86_400_000_000_000 },
    Unit { abbreviations: &["w", "wk", "wks"], prefix: "week", nanos: 604_800_000_000_000 },
];

impl Duration {
    /// Go's notation: `1h30m`, `1.5s`, `-300ms`, `0`.
    pub fn parse(text: &str) -> Option<Duration> {
        api_machinery::duration::parse_nanoseconds(text).map(Duration)
    }

    /// A string of the OpenAPI format `duration`: Go's notation, or counts with units such as `1d` and `2 weeks`.
    pub fn parse_format(text: &str) -> Option<Duration> {
        if let Some(duration) = Duration::parse(text) {
            return Some(duration);
        }

        let mut rest = text.trim();
        let mut total = None::<i64>;
        while !rest.is_empty() {
            let (count, after) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit())?);
            let after = after.trim_start();
            let (word, after) =
                after.split_at(after.find(|c: char| !c.is_alphabetic()).unwrap_or(after.len()));

            let word = word.to_lowercase();
            let unit = UNITS
                .iter()
                .find(|unit| unit.abbreviations.contains(&word.as_str()) || word.starts_with(unit.prefix))?;
            let nanos = count.parse::<i64>().ok()?.checked_mul(unit.nanos)?;
            total = Some(total.unwrap_or(0).checked_add(nanos)?);
            rest = after.trim_start();
        }
        total.map(Duration)
    }
}

/// Seconds, as expressions see them: `5400s`, `0.5s`.
impl fmt::Display for Duration {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let magnitude = self.0.unsigned_abs();
        let sign = if self.0 < 0 { "-" } else { "" };
        let seconds = magnitude / 1_000_000_000;
        let nanos = magnitude % 1_000_000_000;
        if nanos == 0 {
            return write!(out, "{sign}{seconds}s");
        }

        let fraction = format!("{nanos:09}");
        write!(out, "{sign}{seconds}.{}s", fraction.trim_end_matches('0'))
    }
}

impl Timestamp {
    fn from_nanos(nanos: i128, offset: i32) -> Option<Timestamp> {
        let seconds = i64::try_from(nanos.div_euclid(SECOND)).ok()?;
        let nanos = i32::try_from(nanos.rem_euclid(SECOND)).ok()?;
        (MIN_SECONDS..=MAX_SECONDS).contains(&seconds).then_some(Timestamp { seconds, nanos, offset })
    }

    fn as_nanos(self) -> i128 {
        i128::from(self.seconds) * SECOND + i128::from(self.nanos)
    }

    /// RFC 3339.
    pub fn parse(text: &str) -> Option<Timestamp> {
        let (local, offset) = match text.strip_suffix('Z') {
            Some(local) => (local, 0),
            None => {
                let (local, zone) = text.split_at_checked(text.len().checked_sub(6)?)?;
                if !zone.starts_with(['+', '-']) {
                    return None;
                }
                (local, parse_fixed_offset(zone)?)
            }
        };

        // jiff accepts more forms than RFC 3339, so the shape is checked here.
        let (whole, fraction) = local.split_at_checked(19)?;
        let shape = whole.bytes().map(|byte| if byte.is_ascii_digit() { b'0' } else { byte });
        let strict = shape.eq(*b"0000-00-00T00:00:00") && !whole.ends_with("60");
        if !strict || !fraction.bytes().skip(1).all(|byte| byte.is_ascii_digit()) {
            return None;
        }

        // jiff rejects digits beyond nanoseconds.
        let local: DateTime = local.get(..local.len().min(29))?.parse().ok()?;
        Timestamp::from_nanos(local.duration_since(EPOCH).as_nanos() - i128::from(offset) * SECOND, offset)
    }

    /// Parses a date as its midnight in UTC.
    pub fn parse_date(text: &str) -> Option<Timestamp> {
        if text.len() != "YYYY-MM-DD".len() {
            return None;
        }
        Timestamp::parse(&format!("{text}T00:00:00Z"))
    }

    /// From Unix time.
    pub fn from_seconds(seconds: i64) -> Option<Timestamp> {
        Timestamp::from_nanos(i128::from(seconds) * SECOND, 0)
    }

    /// Seconds after 1970, the fraction cut off.
    pub fn seconds(self) -> i64 {
        self.seconds
    }

    /// Whether it is Go's zero time, the start of the year 1.
    pub fn is_zero(self) -> bool {
        self.seconds == MIN_SECONDS && self.nanos == 0
    }

    /// Returns `None` if the sum is outside the years 1 to 9999.
    pub fn checked_add(self, duration: Duration) -> Option<Timestamp> {
        Timestamp::from_nanos(self.as_nanos() + i128::from(duration.0), self.offset)
    }

    /// The time from the other to this one.
    pub fn since(self, other: Timestamp) -> Option<Duration> {
        i64::try_from(self.as_nanos() - other.as_nanos()).ok().map(Duration)
    }

    /// The local time in a zone: a fixed offset such as `+02:00`, or a name from the bundled IANA database.
    pub fn in_zone(self, zone: &str) -> Option<DateTime> {
        let offset = match zone {
            "" | "UTC" | "Z" | "Local" => 0,
            fixed if fixed.contains(':') => parse_fixed_offset(fixed)?,
            name => {
                let zone = TimeZone::get(name).ok().filter(|zone| zone.iana_name() == Some(name))?;
                let instant = jiff::Timestamp::from_second(self.seconds).unwrap_or(jiff::Timestamp::MAX);
                zone.to_offset(instant).seconds()
            }
        };
        self.at_offset(offset)
    }

    fn at_offset(self, offset: i32) -> Option<DateTime> {
        EPOCH.checked_add(SignedDuration::new(self.seconds + i64::from(offset), self.nanos)).ok()
    }
}

/// The seconds of an offset such as `-02:30`.
fn parse_fixed_offset(text: &str) -> Option<i32> {
    let (sign, digits) = text.strip_prefix('-').map_or((1, text), |digits| (-1, digits));
    let (hours, minutes) = digits.split_once(':')?;
    let hours: u8 = hours.parse().ok()?;
    let minutes: u8 = minutes.parse().ok()?;
    if hours > 24 || minutes > 60 {
        return None;
    }

    Some(sign * (i32::from(hours) * 3600 + i32::from(minutes) * 60))
}

impl PartialEq for Timestamp {
    fn eq(&self, other: &Timestamp) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Timestamp {}

impl PartialOrd for Timestamp {
    fn partial_cmp(&self, other: &Timestamp) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Timestamp {
    fn cmp(&self, other: &Timestamp) -> Ordering {
        self.as_nanos().cmp(&other.as_nanos())
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.offset != 0
            && let Some(local) = self.at_offset(self.offset)
        {
            let sign = if self.offset < 0 { '-' } else { '+' };
            let minutes = self.offset.abs() / 60;
            return write!(out, "{local}{sign}{:02}:{:02}", minutes / 60, minutes % 60);
        }

        write!(out, "{}Z", self.at_offset(0).unwrap_or(DateTime::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations() {
        let cases = [
            ("0", Some("0s")),
            ("1h30m", Some("5400s")),
            ("1.5s", Some("1.5s")),
            ("-300ms", Some("-0.3s")),
            ("1us1ns", Some("0.000001001s")),
            (".5m", Some("30s")),
            ("", None),
            ("5", None),
            ("1d", None),
            ("s", None),
            ("1.2.3s", None),
            ("9999999999999h", None),
        ];
        for (text, expected) in cases {
            assert_eq!(Duration::parse(text).map(|d| d.to_string()).as_deref(), expected, "{text}");
        }
    }

    #[test]
    fn durations_in_schemas_may_have_days_and_words() {
        let cases = [
            ("1d", Some("86400s")),
            ("1 week 2 Hours", Some("612000s")),
            ("1.5h", Some("5400s")),
            ("3 cats", None),
        ];
        for (text, expected) in cases {
            assert_eq!(Duration::parse_format(text).map(|d| d.to_string()).as_deref(), expected, "{text}");
        }
    }

    #[test]
    fn timestamps() {
        let cases = [
            ("2023-01-02T03:04:05Z", Some("2023-01-02T03:04:05Z")),
            ("2023-01-02T03:04:05.25+02:00", Some("2023-01-02T03:04:05.25+02:00")),
            ("9999-12-31T23:59:59.9999999999Z", Some("9999-12-31T23:59:59.999999999Z")),
            ("2023-01-02T03:04:60Z", None),
            ("0001-01-01T00:00:00Z", Some("0001-01-01T00:00:00Z")),
            ("0000-12-31T23:59:59Z", None),
            ("2023-01-02", None),
            ("2023-01-02 03:04:05Z", None),
            ("noon", None),
        ];
        for (text, expected) in cases {
            assert_eq!(Timestamp::parse(text).map(|t| t.to_string()).as_deref(), expected, "{text}");
        }
    }
}
