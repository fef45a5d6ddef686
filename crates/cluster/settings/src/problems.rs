//! Collects the errors of independent checks, so that one start reports all that is wrong with its settings.

use std::fmt;

use anyhow::{Error, Result};

/// Errors, shown one to a line.
#[derive(Debug, Default)]
pub struct Problems(Vec<Error>);

impl Problems {
    /// The problems that an error stands for: those of a collection, or else the error itself.
    pub fn of(error: Error) -> Vec<Error> {
        // Context around a collection would be lost, so only the outermost error counts.
        if error.chain().next().is_some_and(|outermost| outermost.is::<Problems>()) {
            return error.downcast().map_or_else(|error| vec![error], |Problems(errors)| errors);
        }
        vec![error]
    }

    /// Records the error of a check. Several checks may read one file, so a repeated message is recorded once.
    pub fn check<T>(&mut self, result: Result<T>) -> Option<T> {
        let error = match result {
            Ok(value) => return Some(value),
            Err(error) => error,
        };

        for error in Self::of(error) {
            let message = format!("{error:#}");
            if !self.0.iter().any(|known| format!("{known:#}") == message) {
                self.0.push(error);
            }
        }
        None
    }

    /// Fails if any check has.
    pub fn into_result(self) -> Result<()> {
        if self.0.is_empty() { Ok(()) } else { Err(self.into_error()) }
    }

    /// The error, for a caller that knows that a check has failed. A single one stays as it is.
    pub fn into_error(mut self) -> Error {
        if self.0.len() == 1 { self.0.remove(0) } else { self.into() }
    }
}

impl fmt::Display for Problems {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lines: Vec<String> = self.0.iter().map(|error| format!("{error:#}")).collect();
        out.write_str(&lines.join("\n"))
    }
}

impl std::error::Error for Problems {}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    #[test]
    fn nested_collections_are_flattened_and_repetitions_dropped() {
        let mut inner = Problems::default();
        inner.check::<()>(Err(anyhow!("cause").context("a")));
        inner.check::<()>(Err(anyhow!("b")));

        let mut outer = Problems::default();
        assert_eq!(outer.check(Ok(1)), Some(1));
        outer.check(inner.into_result());
        outer.check::<()>(Err(anyhow!("b")));

        let error = outer.into_error();
        assert_eq!(error.to_string(), "a: cause\nb");
        assert_eq!(Problems::of(error).len(), 2);
    }
}
