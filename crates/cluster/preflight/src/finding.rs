//! The result of one check.

use std::fmt;

/// How a check ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    /// Nothing to do.
    Passed,
    /// The machine does not give the information.
    Unknown,
    /// Some features may not work.
    Warning,
    /// The server or its pods will not work.
    Failure,
}

/// What a check found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// How it ended.
    pub status: Status,
    /// The state of the machine.
    pub message: String,
    /// What to do. Every warning and failure has one.
    pub remedy: Option<String>,
}

impl Finding {
    /// Nothing to do.
    pub fn passed(message: impl Into<String>) -> Self {
        Self { status: Status::Passed, message: message.into(), remedy: None }
    }

    pub(crate) fn unknown(message: impl Into<String>) -> Self {
        Self { status: Status::Unknown, message: message.into(), remedy: None }
    }

    /// Some features may not work.
    pub fn warning(message: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { status: Status::Warning, message: message.into(), remedy: Some(remedy.into()) }
    }

    /// The server or its pods will not work.
    pub fn failure(message: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { status: Status::Failure, ..Self::warning(message, remedy) }
    }

    /// A failure if the feature is required, else a warning.
    pub(crate) fn problem(required: bool, message: impl Into<String>, remedy: impl Into<String>) -> Self {
        if required { Self::failure(message, remedy) } else { Self::warning(message, remedy) }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.remedy {
            Some(remedy) => write!(out, "{}. {remedy}", self.message),
            None => write!(out, "{}", self.message),
        }
    }
}

/// The findings, or one that passed if there are none.
pub(crate) fn or_passed(findings: Vec<Finding>, message: impl Into<String>) -> Vec<Finding> {
    if findings.is_empty() { vec![Finding::passed(message)] } else { findings }
}
