//! Go's duration syntax: `1h30m`, `1.5s`, `-300ms`, `0`. As in Go, a duration is 64 bits of nanoseconds.

const SECOND: i128 = 1_000_000_000;

/// Parses a duration like Go's `time.ParseDuration`; `None` if it is malformed or overflows.
pub fn parse_nanoseconds(text: &str) -> Option<i64> {
    let (negative, mut rest) = match text.strip_prefix('-') {
        Some(rest) => (true, rest),
        None => (false, text.strip_prefix('+').unwrap_or(text)),
    };
    if rest == "0" {
        return Some(0);
    }
    if rest.is_empty() {
        return None;
    }

    let mut total: i128 = 0;
    while !rest.is_empty() {
        let end = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let (number, tail) = rest.split_at(end);
        let end = tail.find(|c: char| c.is_ascii_digit() || c == '.').unwrap_or(tail.len());
        let (unit, tail) = tail.split_at(end);
        total = total.checked_add(component_nanoseconds(number, unit)?)?;
        rest = tail;
    }

    i64::try_from(if negative { -total } else { total }).ok()
}

/// Parses the non-negative duration of a flag or a configuration file.
pub fn parse_setting(text: &str) -> Result<std::time::Duration, String> {
    let nanos =
        parse_nanoseconds(text).ok_or_else(|| format!("{text:?} is not a duration such as 15s or 1m30s"))?;
    u64::try_from(nanos).map(std::time::Duration::from_nanos).map_err(|_| format!("{text:?} is negative"))
}

fn component_nanoseconds(number: &str, unit: &str) -> Option<i128> {
    let unit: i128 = match unit {
        "ns" => 1,
        "us" | "µs" | "μs" => 1_000,
        "ms" => 1_000_000,
        "s" => SECOND,
        "m" => 60 * SECOND,
        "h" => 3600 * SECOND,
        _ => return None,
    };

    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if (whole.is_empty() && fraction.is_empty()) || fraction.contains('.') || whole.len() > 19 {
        return None;
    }

    let whole: i128 = if whole.is_empty() { 0 } else { whole.parse().ok()? };
    let mut nanos = whole.checked_mul(unit)?;
    let mut scale = unit;
    for digit in fraction.bytes() {
        scale /= 10;
        nanos += i128::from(digit - b'0') * scale;
    }
    Some(nanos)
}
