//! `$(NAME)` in commands, arguments and environment values.

use super::ConfigError;

/// More than the 6 MiB that Linux accepts for a process's arguments and environment together.
const MAX_BYTES: usize = 16 << 20;

/// Limits the text that references produce. Forty variables that each repeat the previous one twice would otherwise take all
/// of the node's memory, outside the pod's cgroup.
#[derive(Default)]
pub struct SizeBudget {
    used: usize,
}

impl SizeBudget {
    /// Accounts for more text, and fails beyond the limit.
    pub fn charge(&mut self, bytes: usize) -> Result<(), ConfigError> {
        self.used += bytes;
        if self.used > MAX_BYTES {
            return Err(ConfigError::new(format!(
                "the container's variables expand to more than {} MiB",
                MAX_BYTES >> 20
            )));
        }
        Ok(())
    }
}

/// Expands each word of a command.
pub fn expand_all(
    words: Option<&[String]>,
    lookup: &dyn Fn(&str) -> Option<String>,
) -> Result<Vec<String>, ConfigError> {
    let mut budget = SizeBudget::default();
    words.into_iter().flatten().map(|word| expand(word, &mut budget, lookup)).collect()
}

/// Replaces `$(NAME)` by what `lookup` gives; `$$` is one dollar; what is unknown or unfinished stays as it is.
pub fn expand(
    text: &str,
    budget: &mut SizeBudget,
    lookup: impl Fn(&str) -> Option<String>,
) -> Result<String, ConfigError> {
    let mut result = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find('$') {
        result.push_str(&rest[..at]);
        let tail = &rest[at + 1..];

        if let Some(after) = tail.strip_prefix('$') {
            result.push('$');
            rest = after;
        } else if let Some((name, after)) = tail.strip_prefix('(').and_then(|tail| tail.split_once(')')) {
            match lookup(name) {
                Some(value) => {
                    budget.charge(value.len())?;
                    result.push_str(&value);
                }
                None => {
                    result.push_str("$(");
                    result.push_str(name);
                    result.push(')');
                }
            }
            rest = after;
        } else {
            result.push('$');
            rest = tail;
        }
    }

    result.push_str(rest);
    Ok(result)
}
