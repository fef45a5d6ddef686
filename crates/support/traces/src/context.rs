//! The [W3C trace context](https://www.w3.org/TR/trace-context/) of the `traceparent` header. Pure.

use std::fmt;

/// The identity of a span, and whether its trace is sampled. It is displayed as a `traceparent` value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceContext {
    pub(crate) trace_id: u128,
    pub(crate) span_id: u64,
    pub(crate) is_sampled: bool,
}

impl TraceContext {
    /// Parses a `traceparent` value. The standard says to ignore an invalid one.
    pub fn parse(header: &str) -> Option<TraceContext> {
        let mut fields = header.split('-');
        let version = parse_hex(fields.next()?, 2)?;
        let trace_id = parse_hex(fields.next()?, 32)?;
        let span_id = u64::try_from(parse_hex(fields.next()?, 16)?).ok()?;
        let flags = parse_hex(fields.next()?, 2)?;

        if version == 0xff || trace_id == 0 || span_id == 0 {
            return None;
        }
        // Only later versions may append fields.
        if version == 0 && fields.next().is_some() {
            return None;
        }
        Some(TraceContext { trace_id, span_id, is_sampled: flags & 1 == 1 })
    }
}

/// Parses exactly this many lower-case digits.
fn parse_hex(field: &str, digits: usize) -> Option<u128> {
    if field.len() != digits || !field.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f')) {
        return None;
    }
    u128::from_str_radix(field, 16).ok()
}

impl fmt::Display for TraceContext {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "00-{:032x}-{:016x}-{:02x}", self.trace_id, self.span_id, u8::from(self.is_sampled))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_headers_are_read() {
        let header = "00-0000000000000000000000000000abcd-00000000000000ef-01";
        let context = TraceContext::parse(header).expect("valid");
        assert_eq!(context, TraceContext { trace_id: 0xabcd, span_id: 0xef, is_sampled: true });
        assert_eq!(context.to_string(), header);
        assert_eq!(TraceContext::parse(&format!("01{}-more", &header[2..])), Some(context));
        for (valid, invalid) in [
            ("abcd", "0000"),
            ("ef", "00"),
            ("ef", "EF"),
            ("-01", "-+1"),
            ("-01", ""),
            ("-01", "-01-"),
            ("00-", "ff-"),
        ] {
            assert_eq!(TraceContext::parse(&header.replacen(valid, invalid, 1)), None, "{invalid}");
        }
    }
}
