//! CronJob schedules as upstream parses them: five fields, descriptors such as `@daily`, and `@every`. If both the day
//! of the month and the day of the week are restricted, either may match.
//!
//! A time skipped by a daylight saving change never fires; a repeated one fires twice.

use std::time::Duration;

use jiff::civil::Date;
use jiff::{ToSpan, Unit, Zoned, ZonedRound};

/// A parsed cron schedule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Schedule {
    /// At minutes that match.
    Calendar(Calendar),
    /// A fixed interval after the previous run.
    Every(Duration),
}

type BitSet = u64;

/// The minutes, hours, days and months that match.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Calendar {
    minutes: BitSet,
    hours: BitSet,
    days: BitSet,
    months: BitSet,
    weekdays: BitSet,
    /// Whether days of the month, or of the week, are not restricted.
    any_day: bool,
    any_weekday: bool,
}

/// The values that a field of a schedule allows.
struct FieldBounds {
    low: u32,
    high: u32,
    /// Names for the numbers from `low` on.
    names: &'static [&'static str],
}

/// The values that a field of a schedule matches.
#[derive(Default)]
struct FieldValues {
    numbers: BitSet,
    /// Whether the field is `*` or `?`, which differs from listing every number when days are matched.
    is_wildcard: bool,
}

const MINUTE: FieldBounds = FieldBounds { low: 0, high: 59, names: &[] };
const HOUR: FieldBounds = FieldBounds { low: 0, high: 23, names: &[] };
const DAY: FieldBounds = FieldBounds { low: 1, high: 31, names: &[] };
const MONTH: FieldBounds = FieldBounds { low: 1, high: 12, names: &MONTHS };
const WEEKDAY: FieldBounds = FieldBounds { low: 0, high: 6, names: &WEEKDAYS };
const MONTHS: [&str; 12] =
    ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
const WEEKDAYS: [&str; 7] = ["sun", "mon", "tue", "wed", "thu", "fri", "sat"];
/// The search limit for the next run. A schedule such as February 30 never fires.
const MAX_SEARCH_YEARS: i16 = 5;

impl Schedule {
    /// Parses a schedule. Errors have upstream's messages.
    pub fn parse(text: &str) -> Result<Self, String> {
        if text.is_empty() {
            return Err("empty spec string".to_owned());
        }

        if let Some(every) = text.strip_prefix("@every ") {
            let Some(nanos) = crate::go::duration::parse_nanoseconds(every) else {
                return Err(format!("failed to parse duration {text}: time: invalid duration {every:?}"));
            };
            let seconds = u64::try_from(nanos / 1_000_000_000).unwrap_or(0).max(1);
            return Ok(Self::Every(Duration::from_secs(seconds)));
        }

        let expanded = match text {
            "@yearly" | "@annually" => "0 0 1 1 *",
            "@monthly" => "0 0 1 * *",
            "@weekly" => "0 0 * * 0",
            "@daily" | "@midnight" => "0 0 * * *",
            "@hourly" => "0 * * * *",
            other if other.starts_with('@') => return Err(format!("unrecognized descriptor: {text}")),
            other => other,
        };
        let fields: Vec<&str> = expanded.split_whitespace().collect();
        let [minutes, hours, days, months, weekdays] = fields[..] else {
            return Err(format!("expected exactly 5 fields, found {}: [{}]", fields.len(), fields.join(" ")));
        };

        let minutes = parse_field(minutes, &MINUTE)?;
        let hours = parse_field(hours, &HOUR)?;
        let days = parse_field(days, &DAY)?;
        let months = parse_field(months, &MONTH)?;
        let weekdays = parse_field(weekdays, &WEEKDAY)?;
        Ok(Self::Calendar(Calendar {
            minutes: minutes.numbers,
            hours: hours.numbers,
            months: months.numbers,
            days: days.numbers,
            weekdays: weekdays.numbers,
            any_day: days.is_wildcard,
            any_weekday: weekdays.is_wildcard,
        }))
    }

    /// Whether it names hours or days, and so means other times in another time zone.
    pub fn depends_on_time_zone(&self) -> bool {
        let Self::Calendar(calendar) = self else { return false };
        let is_hourly = calendar.hours.count_ones() == 24 && calendar.months.count_ones() == 12;
        !(is_hourly && calendar.any_day && calendar.any_weekday)
    }

    /// The first scheduled time after `after`, if there is one.
    pub fn next(&self, after: &Zoned) -> Option<Zoned> {
        match self {
            Self::Every(every) => {
                let whole =
                    after.round(ZonedRound::new().smallest(Unit::Second).mode(jiff::RoundMode::Trunc));
                whole.ok()?.checked_add(*every).ok()
            }
            Self::Calendar(calendar) => calendar.next(after),
        }
    }
}

/// Parses a comma-separated list of ranges.
fn parse_field(text: &str, bounds: &FieldBounds) -> Result<FieldValues, String> {
    let mut values = FieldValues::default();
    for part in text.split(',').filter(|part| !part.is_empty()) {
        let range = parse_range(part, bounds)?;
        values.numbers |= range.numbers;
        values.is_wildcard |= range.is_wildcard;
    }
    Ok(values)
}

/// Parses `*`, `5` or `1-5`, each with an optional `/step`.
fn parse_range(part: &str, bounds: &FieldBounds) -> Result<FieldValues, String> {
    let FieldBounds { low, high, names } = *bounds;
    let mut halves = part.split('/');
    let range = halves.next().unwrap_or_default();
    let step = halves.next();
    if halves.next().is_some() {
        return Err(format!("too many slashes: {part}"));
    }

    let mut ends = range.split('-');
    let first = ends.next().unwrap_or_default();
    let last = ends.next();
    if ends.next().is_some() {
        return Err(format!("too many hyphens: {part}"));
    }

    let is_wildcard = matches!(first, "*" | "?");
    let begin = if is_wildcard { low } else { parse_number(first, low, names)? };
    let end = match last {
        _ if is_wildcard => high,
        Some(last) => parse_number(last, low, names)?,
        // `5/10` means every tenth value from 5 to the maximum.
        None if step.is_some() => high,
        None => begin,
    };
    let step = step.map_or(Ok(1), |step| parse_number(step, low, &[]))?;

    if begin < low {
        return Err(format!("beginning of range ({begin}) below minimum ({low}): {part}"));
    }
    if end > high {
        return Err(format!("end of range ({end}) above maximum ({high}): {part}"));
    }
    if begin > end {
        return Err(format!("beginning of range ({begin}) beyond end of range ({end}): {part}"));
    }
    if step == 0 {
        return Err(format!("step of range should be a positive number: {part}"));
    }

    let numbers = (begin..=end).step_by(step as usize).fold(0, |set, number| set | 1 << number);
    Ok(FieldValues { numbers, is_wildcard: is_wildcard && step == 1 })
}

/// Parses a number or one of `names`, which are numbered from `low`.
fn parse_number(text: &str, low: u32, names: &[&str]) -> Result<u32, String> {
    if let Some(at) = names.iter().position(|name| name.eq_ignore_ascii_case(text)) {
        return Ok(low + u32::try_from(at).unwrap_or(0));
    }
    match text.parse::<i64>() {
        Ok(number) if number < 0 => Err(format!("negative number ({number}) not allowed: {text}")),
        Ok(number) => Ok(u32::try_from(number).unwrap_or(u32::MAX)),
        Err(_) => {
            Err(format!("failed to parse int from {text}: strconv.Atoi: parsing {text:?}: invalid syntax"))
        }
    }
}

fn has_bit(set: BitSet, number: i8) -> bool {
    u32::try_from(number).is_ok_and(|number| set & (1 << number) != 0)
}

impl Calendar {
    fn has_day(&self, date: Date) -> bool {
        let day = has_bit(self.days, date.day());
        let weekday = has_bit(self.weekdays, date.weekday().to_sunday_zero_offset());
        if self.any_day || self.any_weekday { day && weekday } else { day || weekday }
    }

    fn next(&self, after: &Zoned) -> Option<Zoned> {
        let minute = ZonedRound::new().smallest(Unit::Minute).mode(jiff::RoundMode::Trunc);
        let mut at = after.round(minute).ok()?.checked_add(1.minute()).ok()?;
        let last_year = at.year().saturating_add(MAX_SEARCH_YEARS);

        // Each round skips the rest of the largest unit that does not match.
        while at.year() <= last_year {
            at = if !has_bit(self.months, at.month()) {
                let month = at.date().first_of_month().checked_add(1.month()).ok()?;
                month.to_zoned(at.time_zone().clone()).ok()?
            } else if !self.has_day(at.date()) {
                at.tomorrow().ok()?.start_of_day().ok()?
            } else if !has_bit(self.hours, at.hour()) {
                let start_of_hour = at.checked_sub(i64::from(at.minute()).minutes()).ok()?;
                start_of_hour.checked_add(1.hour()).ok()?
            } else if !has_bit(self.minutes, at.minute()) {
                at.checked_add(1.minute()).ok()?
            } else {
                return Some(at);
            };
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(schedule: &str, from: &str) -> String {
        let from: Zoned = from.parse().expect("a literal");
        let next = Schedule::parse(schedule).expect(schedule).next(&from);
        next.map_or_else(|| "never".to_owned(), |next| next.strftime("%Y-%m-%dT%H:%M:%S%:z").to_string())
    }

    #[test]
    fn the_next_time() {
        let from = "2026-03-01T12:34:56.7[UTC]"; // a Sunday
        for (schedule, expected) in [
            ("* * * * *", "2026-03-01T12:35:00+00:00"),
            ("*/15 * * * *", "2026-03-01T12:45:00+00:00"),
            ("5/20 * * * *", "2026-03-01T12:45:00+00:00"),
            ("0 0 * * *", "2026-03-02T00:00:00+00:00"),
            ("34 12 * * *", "2026-03-02T12:34:00+00:00"),
            ("0 9-17/4 * * Mon-Fri", "2026-03-02T09:00:00+00:00"),
            ("30 6 1,15 * *", "2026-03-15T06:30:00+00:00"),
            // Either day, if both are given; a step does not leave a day open.
            ("0 0 10 * mon", "2026-03-02T00:00:00+00:00"),
            ("0 0 */10 * mon", "2026-03-02T00:00:00+00:00"),
            ("0 0 29 feb ?", "2028-02-29T00:00:00+00:00"),
            ("0 0 30 2 *", "never"),
            ("@yearly", "2027-01-01T00:00:00+00:00"),
            ("@weekly", "2026-03-08T00:00:00+00:00"),
            ("@every 1h30m", "2026-03-01T14:04:56+00:00"),
            ("@every 1ms", "2026-03-01T12:34:57+00:00"),
        ] {
            assert_eq!(after(schedule, from), expected, "{schedule}");
        }
    }

    #[test]
    fn clocks_that_are_set() {
        let before = "2026-03-28T12:00:00[Europe/Berlin]";
        assert_eq!(after("30 2 * * *", before), "2026-03-30T02:30:00+02:00", "there is no half past two");
        assert_eq!(after("0 * * * *", "2026-03-29T01:30:00[Europe/Berlin]"), "2026-03-29T03:00:00+02:00");
        let once = "2026-10-25T02:30:00+02:00[Europe/Berlin]";
        assert_eq!(after("30 2 * * *", once), "2026-10-25T02:30:00+01:00", "it is half past two again");
        assert_eq!(after("0 0 * * *", "2026-07-01T12:00:00[Asia/Kathmandu]"), "2026-07-02T00:00:00+05:45");
    }

    #[test]
    fn invalid_schedules() {
        for (schedule, expected) in [
            ("", "empty spec string"),
            ("* * * *", "expected exactly 5 fields, found 4: [* * * *]"),
            ("60 * * * *", "end of range (60) above maximum (59): 60"),
            ("99 * 99 * *", "end of range (99) above maximum (59): 99"),
            ("* * 0 * *", "beginning of range (0) below minimum (1): 0"),
            ("* * * * 5-2", "beginning of range (5) beyond end of range (2): 5-2"),
            ("*/0 * * * *", "step of range should be a positive number: */0"),
            ("1-2-3 * * * *", "too many hyphens: 1-2-3"),
            ("1/2/3 * * * *", "too many slashes: 1/2/3"),
            ("x * * * *", "failed to parse int from x: strconv.Atoi: parsing \"x\": invalid syntax"),
            ("@often", "unrecognized descriptor: @often"),
            ("@every soon", "failed to parse duration @every soon: time: invalid duration \"soon\""),
        ] {
            assert_eq!(Schedule::parse(schedule), Err(expected.to_owned()), "{schedule}");
        }
    }
}
