//! Sessions that wait for their client. Any local user can connect to the server, so a session's URL is its only protection:
//! it is random, short-lived and works once.

use std::collections::HashMap;
use std::time::Duration;

use api_machinery::entropy::Entropy;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use cri::messages::{AttachRequest, ExecRequest, PortForwardRequest};
use parking_lot::Mutex;
use tokio::time::Instant;

const TOKEN_LIFETIME: Duration = Duration::from_secs(60);
const MAX_PENDING: usize = 1000;

/// Why a session was not registered.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The request is incomplete or contradictory: `InvalidArgument` in gRPC.
    #[error("{0}")]
    Invalid(&'static str),
    /// Too many URLs are unused: `ResourceExhausted` in gRPC.
    #[error("maximum number of in-flight requests exceeded")]
    TooManyPending,
}

/// What a URL is for.
#[derive(Clone, Debug, PartialEq)]
pub enum Session {
    /// A new process in a container.
    Exec(ExecRequest),
    /// A container's main process.
    Attach(AttachRequest),
    /// TCP connections into a sandbox.
    PortForward(PortForwardRequest),
}

/// The streams that a client of exec or attach requested.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Stdio {
    pub stdin: bool,
    pub stdout: bool,
    pub stderr: bool,
    pub tty: bool,
}

impl Session {
    pub(crate) fn stdio(&self) -> Stdio {
        match *self {
            Self::Exec(ExecRequest { stdin, stdout, stderr, tty, .. })
            | Self::Attach(AttachRequest { stdin, stdout, stderr, tty, .. }) => {
                Stdio { stdin, stdout, stderr, tty }
            }
            Self::PortForward(_) => Stdio::default(),
        }
    }

    fn endpoint(&self) -> &'static str {
        match self {
            Self::Exec(_) => "exec",
            Self::Attach(_) => "attach",
            Self::PortForward(_) => "portforward",
        }
    }

    fn validate(&self) -> Result<(), Error> {
        let require = |holds: bool, message| if holds { Ok(()) } else { Err(Error::Invalid(message)) };
        match self {
            Self::Exec(ExecRequest { container_id, .. })
            | Self::Attach(AttachRequest { container_id, .. }) => {
                let Stdio { stdin, stdout, stderr, tty } = self.stdio();
                require(!container_id.is_empty(), "missing required container_id")?;
                require(!(tty && stderr), "tty and stderr cannot both be true")?;
                require(stdin || stdout || stderr, "one of stdin, stdout, or stderr must be set")
            }
            Self::PortForward(request) => {
                require(!request.pod_sandbox_id.is_empty(), "missing required pod_sandbox_id")?;
                let are_valid = request.port.iter().all(|port| (1..=65535).contains(port));
                require(are_valid, "ports must be between 1 and 65535")
            }
        }
    }
}

struct Pending {
    session: Session,
    expires: Instant,
}

/// The pending sessions by the path of their URL.
pub(crate) struct Tokens {
    entropy: Entropy,
    /// Hashed with a secret key, so the time of a lookup does not tell how close a guess was.
    pending: Mutex<HashMap<String, Pending>>,
}

impl Tokens {
    pub fn new(entropy: Entropy) -> Self {
        Self { entropy, pending: Mutex::default() }
    }

    /// Returns the path.
    pub fn issue(&self, session: Session) -> Result<String, Error> {
        session.validate()?;

        let now = Instant::now();
        let mut pending = self.pending.lock();
        pending.retain(|_, entry| entry.expires > now);
        if pending.len() >= MAX_PENDING {
            return Err(Error::TooManyPending);
        }

        let mut token = [0; 18];
        self.entropy.fill(&mut token);
        let path = format!("/{}/{}", session.endpoint(), URL_SAFE_NO_PAD.encode(token));
        pending.insert(path.clone(), Pending { session, expires: now + TOKEN_LIFETIME });
        Ok(path)
    }

    pub fn redeem(&self, path: &str) -> Option<Session> {
        let entry = self.pending.lock().remove(path)?;
        (entry.expires > Instant::now()).then_some(entry.session)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attach_request() -> AttachRequest {
        AttachRequest { container_id: "c".into(), stdout: true, ..AttachRequest::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn tokens_work_once_expire_and_are_bounded() {
        let tokens = Tokens::new(Entropy::seeded(1));
        let session = Session::Attach(attach_request());
        let paths: Vec<_> = (0..MAX_PENDING).map(|_| tokens.issue(session.clone()).unwrap()).collect();
        assert_eq!(tokens.issue(session.clone()), Err(Error::TooManyPending));
        assert_eq!(tokens.redeem(&paths[0].replace("attach", "exec")), None);
        assert_eq!(tokens.redeem(&paths[0]), Some(session.clone()));
        assert_eq!(tokens.redeem(&paths[0]), None);
        tokio::time::advance(TOKEN_LIFETIME).await;
        assert_eq!(tokens.redeem(&paths[1]), None);
        tokens.issue(session).unwrap();
        assert_eq!(tokens.pending.lock().len(), 1);
    }

    #[test]
    fn invalid_requests_get_no_token() {
        let forward = PortForwardRequest { pod_sandbox_id: "s".into(), port: vec![80, 65536] };
        for (session, expected) in [
            (Session::Exec(ExecRequest::default()), "container_id"),
            (
                Session::Attach(AttachRequest { tty: true, stderr: true, ..attach_request() }),
                "tty and stderr",
            ),
            (Session::Attach(AttachRequest { stdout: false, ..attach_request() }), "one of stdin"),
            (Session::PortForward(PortForwardRequest::default()), "pod_sandbox_id"),
            (Session::PortForward(forward), "65535"),
        ] {
            let error = Tokens::new(Entropy::seeded(1)).issue(session).unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}
