//! Classifies a failed etcd call: whether it may have taken effect, and whether another member may succeed.

use std::error::Error;

use tonic::{Code, Status};

use crate::error::StoreError;

/// The remedy for a NOSPACE alarm.
pub(crate) const NOSPACE_ADVICE: &str =
    "delete objects, wait for a compaction, then defragment etcd and disarm its alarm";

/// A failed etcd call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// It had no effect, and can be retried.
    Refused(String),
    /// It may have taken effect.
    Unknown(String),
    /// The etcd user's roles do not allow it.
    Denied(String),
    Compacted,
    Future,
    /// A retry would not help.
    Final(StoreError),
}

impl Failure {
    pub(crate) fn message(&self) -> String {
        match self {
            Failure::Refused(message) | Failure::Unknown(message) | Failure::Denied(message) => {
                message.clone()
            }
            Failure::Compacted => "the revision has been compacted".to_owned(),
            Failure::Future => "the revision is in the future".to_owned(),
            Failure::Final(error) => error.to_string(),
        }
    }
}

/// Classifies a gRPC status from etcd or the transport.
pub(crate) fn classify(status: &Status) -> Failure {
    let message = message_with_causes(status);
    let contains_text = |text: &str| status.message().contains(text);

    match status.code() {
        Code::OutOfRange if contains_text("has been compacted") => Failure::Compacted,
        Code::OutOfRange if contains_text("future revision") => Failure::Future,
        _ if contains_text("user name is empty") => Failure::Final(StoreError::Unsuitable(format!(
            "etcd requires a user name and a password, or a client certificate for a user: {message}"
        ))),
        // etcd 3.4 passes some errors of its authentication store on without a code.
        _ if contains_text("permission denied") && status.source().is_none() => Failure::Denied(message),
        Code::InvalidArgument => Failure::Final(StoreError::BadTransaction(message)),
        // etcd rejects a slightly oversized request; gRPC rejects a much larger one first.
        Code::ResourceExhausted if contains_text("received message larger than max") => {
            Failure::Final(StoreError::BadTransaction(message))
        }
        Code::ResourceExhausted if contains_text("database space exceeded") => {
            Failure::Final(StoreError::DiskFull(format!("{message}; {NOSPACE_ADVICE}")))
        }
        Code::DataLoss => Failure::Final(StoreError::Unsuitable(format!(
            "etcd reports that a member's data is damaged ({message}); replace that member"
        ))),
        Code::PermissionDenied | Code::Unauthenticated | Code::FailedPrecondition => Failure::Final(
            StoreError::Unsuitable(format!("etcd refuses this server's credentials: {message}")),
        ),
        Code::Unimplemented => Failure::Final(StoreError::Unsuitable(format!(
            "the endpoint does not implement the etcd v3 API: {message}"
        ))),
        Code::Unavailable if contains_text("no leader") => Failure::Refused(message),
        Code::ResourceExhausted if contains_text("too many requests") => Failure::Refused(message),
        _ if never_connected(status) => Failure::Refused(message),
        _ => Failure::Unknown(message),
    }
}

/// Whether there was no connection on which the call could have been sent.
fn never_connected(status: &Status) -> bool {
    causes(status).any(|error| error.is::<tonic::ConnectError>())
}

fn causes(status: &Status) -> impl Iterator<Item = &(dyn Error + 'static)> {
    std::iter::successors(status.source(), |&error| error.source())
}

/// An error with its causes, since tonic's own message is only "transport error".
fn message_with_causes(status: &Status) -> String {
    let mut message = status.message().to_owned();
    for error in causes(status) {
        let cause = error.to_string();
        if !message.contains(&cause) {
            message.push_str(": ");
            message.push_str(&cause);
        }
    }
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_calls_without_effect_are_classified_as_refused() {
        let of = |code, message: &str| classify(&Status::new(code, message));
        assert!(matches!(of(Code::Unavailable, "etcdserver: no leader"), Failure::Refused(_)));
        assert!(matches!(of(Code::ResourceExhausted, "etcdserver: too many requests"), Failure::Refused(_)));
        for (code, message) in [
            (Code::Unavailable, "etcdserver: request timed out"),
            (Code::Unavailable, "etcdserver: leader changed"),
            (Code::Unavailable, "etcdserver: server stopped"),
            (Code::Unknown, "transport error"),
            (Code::Internal, "h2 protocol error"),
            (Code::Cancelled, "operation was canceled"),
            (Code::DeadlineExceeded, "context deadline exceeded"),
        ] {
            assert!(matches!(of(code, message), Failure::Unknown(_)), "{message}");
        }
        let compacted = "etcdserver: mvcc: required revision has been compacted";
        assert_eq!(of(Code::OutOfRange, compacted), Failure::Compacted);
        let full = of(Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded");
        assert!(matches!(full, Failure::Final(StoreError::DiskFull(_))));
        let large = of(Code::InvalidArgument, "etcdserver: request is too large");
        assert!(matches!(large, Failure::Final(StoreError::BadTransaction(_))));
        let damaged = of(Code::DataLoss, "etcdserver: corrupt cluster");
        assert!(matches!(damaged, Failure::Final(StoreError::Unsuitable(_))));
    }
}
