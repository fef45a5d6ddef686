//! What is wrong with a YAML text, and where.

use std::fmt::{self, Display};

use crate::decode::DecodeError;

/// Invalid YAML, or a value that does not fit the type that is read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct YamlError {
    /// The line within the document, counted from 1.
    pub line: Option<usize>,
    /// The key of the innermost mapping.
    pub key: Option<String>,
    /// It may quote the text.
    pub message: String,
}

impl YamlError {
    /// An error about the whole text.
    pub fn new(message: impl Display) -> Self {
        Self { line: None, key: None, message: message.to_string() }
    }

    /// The error without its line.
    pub fn problem(&self) -> String {
        match &self.key {
            Some(key) => format!("{key}: {}", self.message),
            None => self.message.clone(),
        }
    }
}

impl Display for YamlError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            Some(line) => write!(out, "yaml: line {line}: {}", self.problem()),
            None => write!(out, "yaml: {}", self.problem()),
        }
    }
}

impl serde::de::Error for YamlError {
    fn custom<T: Display>(message: T) -> Self {
        Self::new(message)
    }
}

pub(super) fn invalid(message: impl Display) -> DecodeError {
    YamlError::new(message).into()
}

pub(super) fn invalid_line(line: usize, message: impl Display) -> DecodeError {
    YamlError { line: Some(line), ..YamlError::new(message) }.into()
}
