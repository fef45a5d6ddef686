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
    if (whole.is_empty() && fraction.is_empty()) || fraction.contains('.') {
        return None;
    }

    let whole: i128 = if whole.is_empty() { 0 } else { whole.parse().ok()? };
    whole.checked_mul(unit)?.checked_add(fraction_nanoseconds(fraction, unit))
}

/// Go computes this in floating point, from the digits that fit into 63 bits.
fn fraction_nanoseconds(digits: &str, unit: i128) -> i128 {
    let mut numerator: i64 = 0;
    let mut scale = 1.0;
    for digit in digits.bytes() {
        let Some(longer) = numerator.checked_mul(10).and_then(|tens| tens.checked_add((digit - b'0').into()))
        else {
            break;
        };
        numerator = longer;
        scale *= 10.0;
    }
    (numerator as f64 * (unit as f64 / scale)) as i128
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values are those of Go 1.26.
    #[test]
    fn durations_are_read_as_in_go() {
        for (text, expected) in [
            ("+.5h1.s", Some(1_801_000_000_000)),
            ("-0", Some(0)),
            ("1µs1μs1us", Some(3000)),
            ("0.3333333333333333333h", Some(1_200_000_000_000)),
            ("1.0000000009s", Some(1_000_000_000)),
            ("000000000000000000001s", Some(1_000_000_000)),
            ("-9223372036854775808ns", Some(i64::MIN)),
            ("9223372036854775808ns", None),
        ] {
            assert_eq!(parse_nanoseconds(text), expected, "{text}");
        }
        for text in ["", "1", "1d", "1S", "1 s", ".s", "1e3s", "1h-1m", "0.0"] {
            assert_eq!(parse_nanoseconds(text), None, "{text}");
        }
    }
}
