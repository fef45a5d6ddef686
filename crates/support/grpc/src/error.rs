//! Call errors, distinguished as far as callers handle them differently.

use std::time::Duration;

use tonic::{Code, Status};

/// A failed call, formatted as grpc-go does.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// The server is down or restarting.
    #[error("rpc error: code = Unavailable desc = {0}")]
    Unavailable(String),
    /// The requested object does not exist.
    #[error("rpc error: code = NotFound desc = {0}")]
    NotFound(String),
    /// The server does not implement the method.
    #[error("rpc error: code = Unimplemented desc = {0}")]
    Unimplemented(String),
    /// The deadline passed; the server may still be working on the call.
    #[error("rpc error: code = DeadlineExceeded desc = no response within {0:?}")]
    Deadline(Duration),
    /// Any other status.
    #[error("rpc error: code = {code} desc = {message}")]
    Failed {
        /// gRPC's name of the code.
        code: &'static str,
        /// The server's message.
        message: String,
    },
}

impl Error {
    /// Whether the requested object does not exist.
    #[must_use]
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::NotFound(_))
    }

    /// Whether the server could not be reached.
    #[must_use]
    pub fn is_unavailable(&self) -> bool {
        matches!(self, Self::Unavailable(_))
    }

    /// Whether the server does not implement the method.
    #[must_use]
    pub fn is_unimplemented(&self) -> bool {
        matches!(self, Self::Unimplemented(_))
    }

    /// The server's message without the code, as container statuses show it.
    #[must_use]
    pub fn message(&self) -> String {
        match self {
            Self::Unavailable(message)
            | Self::NotFound(message)
            | Self::Unimplemented(message)
            | Self::Failed { message, .. } => message.clone(),
            Self::Deadline(deadline) => format!("no response within {deadline:?}"),
        }
    }

    pub(crate) fn from_status(status: &Status, deadline: Duration) -> Self {
        let message = status.message().to_owned();
        match status.code() {
            Code::Unavailable => Self::Unavailable(message),
            // A connection that breaks under a call surfaces as Unknown with a transport source.
            Code::Unknown if std::error::Error::source(status).is_some() => Self::Unavailable(message),
            Code::NotFound => Self::NotFound(message),
            Code::Unimplemented => Self::Unimplemented(message),
            Code::DeadlineExceeded => Self::Deadline(deadline),
            Code::Cancelled if message == "Timeout expired" => Self::Deadline(deadline),
            code => Self::Failed { code: code_name(code), message },
        }
    }
}

fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "Canceled",
        Code::Unknown => "Unknown",
        Code::InvalidArgument => "InvalidArgument",
        Code::DeadlineExceeded => "DeadlineExceeded",
        Code::NotFound => "NotFound",
        Code::AlreadyExists => "AlreadyExists",
        Code::PermissionDenied => "PermissionDenied",
        Code::ResourceExhausted => "ResourceExhausted",
        Code::FailedPrecondition => "FailedPrecondition",
        Code::Aborted => "Aborted",
        Code::OutOfRange => "OutOfRange",
        Code::Unimplemented => "Unimplemented",
        Code::Internal => "Internal",
        Code::Unavailable => "Unavailable",
        Code::DataLoss => "DataLoss",
        Code::Unauthenticated => "Unauthenticated",
    }
}
