//! Requests from a command to the running server, as files in `DATA_DIR/server/rotation`.
//!
//! Only a user who can replace the keys can write there, and a request works while the API does not accept its client.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use offload::PathExt;
use offload::fs::{File, TryLockError};
use serde::{Deserialize, Serialize};

use crate::steps::{KeyKind, Step};

const DIRECTORY: &str = "server/rotation";
const REQUEST: &str = "request.json";
const RESPONSE: &str = "response.json";
/// A server that has not taken a request within this time ignores it.
const PICKUP_SECONDS: i64 = 60;
/// The time for a request that was taken, which may have to encrypt all Secrets again.
const RESPONSE_SECONDS: i64 = 1800;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum Action {
    /// Report what blocks the next step.
    Status(KeyKind),
    /// Put the certificates on disk into effect.
    Reload,
    Advance {
        kind: KeyKind,
        step: Step,
        force: bool,
    },
}

#[derive(Serialize, Deserialize)]
pub struct Request {
    pub id: String,
    pub expires: i64,
    pub action: Action,
}

/// A reason not to take a step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blocker {
    pub message: String,
    /// Whether it usually goes away within a minute.
    pub is_transient: bool,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Response {
    pub id: String,
    pub error: Option<String>,
    /// Unless the step was forced, it was not taken if there are any.
    pub blockers: Vec<Blocker>,
    /// Whether the server has `--encryption-provider-config`.
    pub has_providers: bool,
}

/// Removes and returns the pending request.
pub fn take(data_dir: &Path, clock: &Clock) -> Result<Option<Request>> {
    let path = data_dir.join(DIRECTORY).join(REQUEST);
    let text = match offload::fs::read_to_string(&path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        read => read.with_context(|| format!("cannot read {}", path.display()))?,
    };
    offload::fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))?;

    let request: Request =
        serde_json::from_str(&text).with_context(|| format!("{} is invalid", path.display()))?;
    if clock.now().as_second() > request.expires {
        return Ok(None);
    }
    Ok(Some(request))
}

pub fn respond(data_dir: &Path, response: &Response) -> Result<()> {
    Ok(pki::write_private(&data_dir.join(DIRECTORY).join(RESPONSE), &serde_json::to_vec(response)?)?)
}

fn read_response(directory: &Path) -> Option<Response> {
    let bytes = offload::fs::read(directory.join(RESPONSE)).ok()?;
    serde_json::from_slice(&bytes).ok()
}

/// Locks a directory; `None` if another process has done so.
pub fn try_lock(path: &Path) -> Result<Option<File>> {
    let directory = File::open(path).with_context(|| format!("cannot open {}", path.display()))?;
    match directory.try_lock() {
        Ok(()) => Ok(Some(directory)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => {
            Err(error).with_context(|| format!("cannot lock {}", path.display()))
        }
    }
}

/// A command's exclusive access to a server's keys.
pub struct Session {
    data_dir: PathBuf,
    /// The server's own lock, if it is stopped. It cannot start meanwhile.
    stopped: Option<File>,
    _commands: File,
}

impl Session {
    pub fn open(data_dir: &Path) -> Result<Session> {
        let directory = data_dir.join(DIRECTORY);
        host::files::create_dir_if_missing(&directory, 0o700)
            .with_context(|| format!("cannot create {}", directory.display()))?;

        let commands = try_lock(&directory)?.context("another command is rotating this server's keys")?;
        Ok(Session {
            data_dir: data_dir.to_owned(),
            stopped: try_lock(&data_dir.join("server"))?,
            _commands: commands,
        })
    }

    pub fn is_running(&self) -> bool {
        self.stopped.is_none()
    }

    /// Sends a request and waits until the server has handled it.
    pub async fn call(&self, action: Action) -> Result<Response> {
        let clock = Clock::system();
        let directory = self.data_dir.join(DIRECTORY);
        let expires = clock.now().as_second() + PICKUP_SECONDS;
        let request = Request { id: Entropy::from_os().uuid(), expires, action };
        pki::write_private(&directory.join(REQUEST), &serde_json::to_vec(&request)?)?;

        let mut response_deadline = None;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            if let Some(response) = read_response(&directory)
                && response.id == request.id
            {
                if let Some(error) = &response.error {
                    bail!("{}", api_machinery::terminal::escape(error));
                }
                return Ok(response);
            }

            ensure!(
                try_lock(&self.data_dir.join("server"))?.is_none(),
                "the server has stopped; run this command again"
            );

            // The server removes a request when it begins to work on it.
            let now = clock.now().as_second();
            if !directory.join(REQUEST).is_present() {
                response_deadline.get_or_insert(now + RESPONSE_SECONDS);
            }
            ensure!(
                now <= response_deadline.unwrap_or(expires),
                "the server does not respond; it may still be starting. See its log"
            );
        }
    }
}
