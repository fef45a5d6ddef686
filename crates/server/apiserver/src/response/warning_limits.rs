//! Which warnings fit in the headers of a response. The limits on their length are upstream's.

use crate::call::decode::MAX_WARNINGS;

/// If all warnings together have more characters than this, each is truncated and the last ones are dropped.
const MAX_TOTAL_CHARS: usize = 4096;
const TRUNCATED_CHARS: usize = 256;

/// The warnings to send: each once, in order.
pub fn select(warnings: &[String]) -> Vec<&str> {
    let mut unique: Vec<&str> = Vec::new();
    for warning in warnings {
        if unique.len() < MAX_WARNINGS && !unique.contains(&warning.as_str()) {
            unique.push(warning);
        }
    }
    if unique.iter().map(|text| text.chars().count()).sum::<usize>() <= MAX_TOTAL_CHARS {
        return unique;
    }

    let mut written = 0;
    unique.retain_mut(|text| {
        if let Some((end, _)) = text.char_indices().nth(TRUNCATED_CHARS) {
            *text = &text[..end];
        }
        let fits = written < MAX_TOTAL_CHARS;
        written += text.chars().count();
        fits
    });
    unique
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_are_unique_and_truncated_only_if_too_long_together() {
        let long = "é".repeat(1000);
        assert_eq!(select(&["a".to_owned(), long.clone(), "a".to_owned()]), ["a", long.as_str()]);
        let many: Vec<String> = (0..20).map(|number| format!("{number}{long}")).collect();
        let lengths: Vec<usize> = select(&many).iter().map(|text| text.chars().count()).collect();
        assert_eq!(lengths, [256; 16]);
    }
}
