//! A container's stop signal, as the CRI and images name it.

use anyhow::{Context, Result};

pub const KILL: u8 = 9;
const TERM: u8 = 15;
/// As the C library counts: it reserves the kernel's first two.
const FIRST_REAL_TIME: u8 = 34;
const LAST_REAL_TIME: u8 = 64;

/// In the order of the CRI's enum, which starts at 1 and goes on with the real-time signals.
#[rustfmt::skip]
const NAMED: [(&str, u8); 34] = [
    ("ABRT", 6), ("ALRM", 14), ("BUS", 7), ("CHLD", 17), ("CLD", 17), ("CONT", 18), ("FPE", 8), ("HUP", 1), ("ILL", 4),
    ("INT", 2), ("IO", 29), ("IOT", 6), ("KILL", 9), ("PIPE", 13), ("POLL", 29), ("PROF", 27), ("PWR", 30), ("QUIT", 3),
    ("SEGV", 11), ("STKFLT", 16), ("STOP", 19), ("SYS", 31), ("TERM", 15), ("TRAP", 5), ("TSTP", 20), ("TTIN", 21),
    ("TTOU", 22), ("URG", 23), ("USR1", 10), ("USR2", 12), ("VTALRM", 26), ("WINCH", 28), ("XCPU", 24), ("XFSZ", 25),
];

/// Each value of the CRI's enum with its signal.
fn enum_values() -> impl Iterator<Item = (i32, u8)> {
    (1..).zip(NAMED.iter().map(|(_, number)| *number).chain(FIRST_REAL_TIME..=LAST_REAL_TIME))
}

/// The signal for a value of the CRI's enum.
pub fn number(value: i32) -> Result<u8> {
    let found = enum_values().find(|(known, _)| *known == value);
    let (_, signal) = found.with_context(|| format!("invalid stop signal {value}"))?;
    Ok(signal)
}

/// The container's own stop signal, else the image's, as a value of the CRI's enum.
pub fn effective(requested: i32, of_image: &str) -> Result<i32> {
    if requested != 0 {
        return number(requested).map(|_| requested);
    }

    let signal = parse(&of_image.to_uppercase());
    let found = enum_values().find(|(_, number)| Some(*number) == signal);
    let (value, _) = found.with_context(|| format!("the image has the invalid stop signal {of_image:?}"))?;
    Ok(value)
}

fn parse(text: &str) -> Option<u8> {
    if text.is_empty() {
        return Some(TERM);
    }

    let name = text.strip_prefix("SIG").unwrap_or(text);
    for (prefix, base) in [("RTMIN", FIRST_REAL_TIME), ("RTMAX", LAST_REAL_TIME)] {
        if let Some(offset) = name.strip_prefix(prefix) {
            return base.checked_add_signed(if offset.is_empty() { 0 } else { offset.parse().ok()? });
        }
    }

    NAMED.iter().find(|(known, _)| *known == name).map(|(_, number)| *number).or(text.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_name_signals_in_many_ways_and_the_container_overrides_them() {
        for (text, expected) in
            [("", 15), ("SIGQUIT", 3), ("winch", 28), ("2", 2), ("SIGRTMIN+3", 37), ("RTMAX-1", 63)]
        {
            assert_eq!(number(effective(0, text).unwrap()).unwrap(), expected, "{text}");
        }
        assert_eq!(number(effective(29, "SIGQUIT").unwrap()).unwrap(), 10);
        assert!(effective(0, "SIGNOTHING").is_err());
        assert!(effective(66, "").is_err());
    }
}
