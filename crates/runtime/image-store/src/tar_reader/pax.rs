//! PAX extended headers: records of the form `LENGTH KEY=VALUE\n`, whose values may hold any byte.

use std::io;

use rustix::fs::Timespec;

use crate::error::invalid_data;

struct Record {
    key: Vec<u8>,
    value: Vec<u8>,
}

/// In their order, since keys may repeat.
#[derive(Default)]
pub struct Records(Vec<Record>);

impl Records {
    pub fn parse(mut bytes: &[u8]) -> io::Result<Records> {
        let mut records = Vec::new();
        while !bytes.is_empty() {
            records.push(take_record(&mut bytes).ok_or_else(|| invalid_data("invalid PAX record"))?);
        }
        Ok(Records(records))
    }

    /// An empty value is unset.
    pub fn get(&self, key: &str) -> Option<&[u8]> {
        let record = self.0.iter().rfind(|record| record.key == key.as_bytes())?;
        if record.value.is_empty() { None } else { Some(&record.value) }
    }

    pub fn number(&self, key: &str) -> Option<io::Result<u64>> {
        self.get(key).map(parse_decimal)
    }

    /// The rest of each key that has the prefix, and its value.
    pub fn with_prefix(&self, prefix: &'static str) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.0.iter().filter_map(move |record| {
            Some((record.key.strip_prefix(prefix.as_bytes())?, record.value.as_slice()))
        })
    }
}

fn take_record(bytes: &mut &[u8]) -> Option<Record> {
    let (digits, _) = split_at_byte(bytes, b' ')?;
    let length = usize::try_from(parse_decimal(digits).ok()?).ok()?;
    let pair = bytes.get(digits.len() + 1..length)?.strip_suffix(b"\n")?;
    let (key, value) = split_at_byte(pair, b'=')?;
    *bytes = &bytes[length..];
    Some(Record { key: key.to_vec(), value: value.to_vec() })
}

fn split_at_byte(bytes: &[u8], separator: u8) -> Option<(&[u8], &[u8])> {
    let index = bytes.iter().position(|byte| *byte == separator)?;
    Some((&bytes[..index], &bytes[index + 1..]))
}

pub fn parse_decimal(digits: &[u8]) -> io::Result<u64> {
    let number = str::from_utf8(digits).ok().and_then(|text| text.parse().ok());
    number.ok_or_else(|| invalid_data("invalid number in an extended header"))
}

/// Seconds with an optional fraction. A time out of range becomes 1970.
pub fn parse_time(text: &[u8]) -> io::Result<Timespec> {
    if text.starts_with(b"-") {
        return Ok(Timespec::default());
    }

    let (seconds, fraction) = split_at_byte(text, b'.').unwrap_or((text, b""));
    let mut nanoseconds = fraction.to_vec();
    nanoseconds.resize(9, b'0');
    Ok(Timespec {
        tv_sec: parse_decimal(seconds)?.try_into().unwrap_or(0),
        tv_nsec: parse_decimal(&nanoseconds)?.try_into().unwrap_or(0),
    })
}
