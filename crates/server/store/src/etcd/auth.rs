//! Password authentication: the token for one etcd member, which is obtained again whenever etcd no longer accepts it.

use std::io::Read as _;
use std::path::PathBuf;
use std::time::Duration;

use offload::Mutex;
use tokio::time::Instant;
use tonic::Status;
use tonic::metadata::AsciiMetadataValue;

use super::failure::{Failure, classify};
use crate::error::StoreError;

const MAX_PASSWORD_BYTES: usize = 4096;
/// etcd spends about 100 ms of CPU on checking a password, so a rejected one is not sent with every request.
const REJECTION_BACKOFF: Duration = Duration::from_secs(1);

/// An etcd user.
#[derive(Clone, Debug)]
pub struct EtcdUser {
    /// Its name.
    pub name: String,
    /// The file with its password. It is read at each authentication, so a new password needs no restart.
    pub password_file: PathBuf,
}

impl EtcdUser {
    /// Checks that the password can be read.
    ///
    /// # Errors
    /// The file is unreadable, empty, too large, or not one line of text.
    pub fn check(&self) -> Result<(), StoreError> {
        self.password().map(drop)
    }

    fn password(&self) -> Result<String, StoreError> {
        let file_error = |why: &dyn std::fmt::Display| {
            StoreError::InvalidOptions(format!("etcd password file {}: {why}", self.password_file.display()))
        };

        let mut text = String::new();
        let file = offload::fs::File::open(&self.password_file).map_err(|error| file_error(&error))?;
        file.take(MAX_PASSWORD_BYTES as u64 + 1)
            .read_to_string(&mut text)
            .map_err(|error| file_error(&error))?;
        if text.len() > MAX_PASSWORD_BYTES {
            return Err(file_error(&format_args!("it is larger than {MAX_PASSWORD_BYTES} bytes")));
        }

        let password = text.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']);
        if password.is_empty() || password.contains('\n') {
            return Err(file_error(&"it must have one line, with the password"));
        }
        Ok(password.to_owned())
    }
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
#[prost(skip_debug)]
pub(crate) struct AuthenticateRequest {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    password: String,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
#[prost(skip_debug)]
pub(crate) struct AuthenticateResponse {
    #[prost(string, tag = "2")]
    token: String,
}

/// The value of the `token` header; `None` while etcd has authentication disabled.
pub(crate) type Token = Option<AsciiMetadataValue>;

/// A user's session with one member.
#[derive(Debug)]
pub(crate) struct Session {
    user: EtcdUser,
    /// Marked as sensitive, so that `Debug` hides it.
    token: Mutex<Option<Token>>,
    /// Held while authenticating. It has the last rejection.
    authenticating: tokio::sync::Mutex<Option<Rejection>>,
}

#[derive(Debug)]
struct Rejection {
    at: Instant,
    failure: Failure,
}

impl Session {
    pub(crate) fn new(user: EtcdUser) -> Session {
        Session { user, token: Mutex::default(), authenticating: tokio::sync::Mutex::default() }
    }

    pub(crate) fn token(&self) -> Option<Token> {
        self.token.lock().clone()
    }

    /// Discards a token that etcd no longer accepts, unless it has been replaced already.
    pub(crate) fn discard(&self, used: &Token) {
        self.token.lock().take_if(|token| token == used);
    }

    /// Obtains a token through `send`, once for all concurrent callers.
    pub(crate) async fn authenticate<F: Future<Output = Result<AuthenticateResponse, Status>>>(
        &self,
        send: impl FnOnce(AuthenticateRequest) -> F,
    ) -> Result<Token, Failure> {
        let mut rejection = self.authenticating.lock().await;
        if let Some(token) = self.token() {
            return Ok(token);
        }
        if let Some(last) = &*rejection
            && last.at.elapsed() < REJECTION_BACKOFF
        {
            return Err(last.failure.clone());
        }

        let name = self.user.name.clone();
        let password = self.user.password().map_err(Failure::Final)?;
        let token = match send(AuthenticateRequest { name, password }).await {
            Ok(response) => {
                let invalid = |_| Failure::Refused("etcd issued a token that is not ASCII".to_owned());
                let mut token: AsciiMetadataValue = response.token.parse().map_err(invalid)?;
                token.set_sensitive(true);
                Some(token)
            }
            Err(status) if status.message().contains("authentication is not enabled") => {
                tracing::warn!(
                    user = self.user.name,
                    "etcd has authentication disabled; the password is not used"
                );
                None
            }
            Err(status) if status.message().contains("authentication failed") => {
                let failure = Failure::Final(StoreError::Unsuitable(format!(
                    "etcd rejects the user {:?} with the password in {}: {}",
                    self.user.name,
                    self.user.password_file.display(),
                    status.message()
                )));
                *rejection = Some(Rejection { at: Instant::now(), failure: failure.clone() });
                return Err(failure);
            }
            // The call that needs the token has not been sent.
            Err(status) => return Err(Failure::Refused(classify(&status).message())),
        };

        *self.token.lock() = Some(token.clone());
        Ok(token)
    }
}

/// Whether etcd rejected a call because its token has expired, predates a change of users or roles, or is missing.
pub(crate) fn needs_new_token(status: &Status) -> bool {
    let reasons = [
        "invalid auth token",
        "revision of auth store is old",
        "revision in header is old",
        "user name is empty",
    ];
    reasons.iter().any(|reason| status.message().contains(reason))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_one_line_and_errors_do_not_quote_it() {
        let directory = tempfile::tempdir().expect("a directory");
        let user = EtcdUser { name: "skiff".to_owned(), password_file: directory.path().join("password") };
        let read = |bytes: &[u8]| {
            std::fs::write(&user.password_file, bytes).expect("written");
            user.password().map_err(|error| error.to_string())
        };
        for good in ["hunter 2 ", "hunter 2 \n", "\u{feff}hunter 2 \r\n"] {
            assert_eq!(read(good.as_bytes()).as_deref(), Ok("hunter 2 "));
        }
        for bad in [&b""[..], b"\n", b"hunter\nhunter\n", b"hunter\xff", "hunter".repeat(700).as_bytes()] {
            let error = read(bad).expect_err("invalid");
            assert!(error.contains("etcd password file") && !error.contains("hunter"), "{error}");
        }
    }
}
