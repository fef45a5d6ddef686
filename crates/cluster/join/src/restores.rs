//! Keeps a node from going back to servers that a restore left behind. They still have the cluster's keys and may have a
//! quorum among themselves, and the node would stop every pod that they do not know.
//!
//! A restore gives all objects a far higher resourceVersion. So the node remembers that of the Service `kubernetes`, and
//! refuses a server that shows a lower one. This works with servers of any version.

use std::error::Error;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use api_client::failover::ServerCheck;
use bytes::Bytes;
use http::{Response, StatusCode};
use offload::IoMutex;
use offload::PathExt;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Below the data directory.
const FILE: &str = "agent/last-restore.json";
const FORMAT: u32 = 1;
/// A list, because kube-proxy lacks the `get` permission. It is served from the cache, so it needs no quorum.
const SERVICE_PATH: &str =
    "/api/v1/namespaces/default/services?fieldSelector=metadata.name%3Dkubernetes&resourceVersion=0";
/// A restore advances the revision by at least this much.
const MIN_RESTORED_REVISION: u64 = 1_000_000_000;
/// A smaller difference is an ordinary update. Restores set the revision to the time in microseconds, so they are further apart.
const TOLERANCE: u64 = 1_000_000;

type BoxError = Box<dyn Error + Send + Sync>;

/// The state of the cluster that a server shows.
#[derive(Debug, Serialize, Deserialize)]
struct Position {
    format: u32,
    /// The Service's UID, which a restore keeps.
    cluster: String,
    revision: u64,
}

impl Position {
    fn from_list(list: &[u8]) -> Option<Position> {
        let list: Value = serde_json::from_slice(list).ok()?;
        let metadata = &list["items"][0]["metadata"];
        let revision = metadata["resourceVersion"].as_str()?.parse().ok()?;
        Some(Position { format: FORMAT, cluster: metadata["uid"].as_str()?.to_owned(), revision })
    }

    fn read(path: &Path) -> Result<Option<Position>> {
        if !path.try_is_present()? {
            return Ok(None);
        }

        let position: Position = serde_json::from_slice(&offload::fs::read(path)?)?;
        ensure!(position.format == FORMAT, "it has the unknown format {}", position.format);
        Ok(Some(position))
    }

    fn write(&self, path: &Path) -> Result<()> {
        // A changed digit in the revision would make every server seem to be from before the restore.
        let text = String::from_utf8(host::files::damage::with_checksum(serde_json::to_vec(self)?))?;
        Ok(pki::write_if_changed(path, &text)?)
    }
}

/// The newest restore that this node has followed.
#[derive(Debug)]
pub(crate) struct LastRestore {
    path: PathBuf,
    state: IoMutex<State>,
}

#[derive(Debug)]
struct State {
    known: Option<Position>,
    has_warned: bool,
}

impl LastRestore {
    pub(crate) fn load(data_dir: &Path) -> LastRestore {
        let path = data_dir.join(FILE);
        let known = Position::read(&path).unwrap_or_else(|error| {
            tracing::warn!(%error, path = %path.display(), "ignoring the record of the last restore");
            None
        });
        LastRestore { path, state: IoMutex::new(State { known, has_warned: false }) }
    }

    /// Notes the state of the client's current server, whose connection may be older than the checks.
    pub(crate) async fn follow(&self, client: &kube::Client) -> Result<()> {
        let list = client.request_text(http::Request::get(SERVICE_PATH).body(Vec::new())?).await?;
        self.compare(Position::from_list(list.as_bytes()))
    }

    /// Fails if a server is behind the last restore, or does not show whether it is. Records a newer restore.
    fn compare(&self, found: Option<Position>) -> Result<()> {
        let mut state = self.state.lock();
        if found.is_none() && state.known.is_none() {
            return Ok(());
        }
        let found = found.context("the server does not show the Service default/kubernetes yet")?;

        // A data directory may be used again for a new cluster.
        let known = state.known.as_ref().filter(|known| known.cluster == found.cluster);
        let known_revision = known.map_or(0, |known| known.revision);
        if known_revision.saturating_sub(found.revision) > TOLERANCE {
            let error = anyhow::anyhow!(
                "refusing a server that has the cluster's state from before a restore; stop that server, or to go back to \
                 its state, remove {} and restart this agent",
                self.path.display()
            );
            if !state.has_warned {
                state.has_warned = true;
                tracing::error!("{error}");
            }
            return Err(error);
        }

        if found.revision >= MIN_RESTORED_REVISION
            && found.revision.saturating_sub(known_revision) > TOLERANCE
        {
            if let Err(error) = found.write(&self.path) {
                tracing::warn!(%error, "failed to record that the cluster was restored");
            }
            *state = State { known: Some(found), has_warned: false };
        }
        Ok(())
    }
}

impl ServerCheck for LastRestore {
    fn path(&self) -> &'static str {
        SERVICE_PATH
    }

    fn check(&self, response: Response<Bytes>) -> Result<(), BoxError> {
        // Such a connection can read nothing, and its user must see the 401 to renew its certificate.
        if response.status() == StatusCode::UNAUTHORIZED {
            return Ok(());
        }
        Ok(self.compare(Position::from_list(response.body()))?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RESTORED: u64 = 1_790_000_000_000_000;

    /// Whether a newly started agent accepts the server.
    fn accepts(data_dir: &Path, cluster: &str, revision: u64) -> bool {
        let list = serde_json::json!({"items": [{"metadata": {"uid": cluster, "resourceVersion": revision.to_string()}}]});
        LastRestore::load(data_dir).check(Response::new(list.to_string().into())).is_ok()
    }

    #[test]
    fn only_servers_from_before_a_restore_are_refused() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path();
        assert!(accepts(path, "a", 5_000_000) && accepts(path, "a", 7), "there was no restore");

        assert!(accepts(path, "a", RESTORED));
        let fixture = include_str!("../../../testing/e2e/fixtures/node-state/last-restore.json");
        let written = std::fs::read(path.join(FILE)).expect("a record");
        assert_eq!(written, host::files::damage::with_checksum(fixture.trim_end().into()));
        std::fs::write(path.join(FILE), fixture).expect("an earlier release's record");
        assert!(!accepts(path, "a", 5_000_000));
        assert!(accepts(path, "a", RESTORED + 9) && accepts(path, "a", RESTORED), "a cache may lag");

        assert!(accepts(path, "a", RESTORED + 60_000_000));
        assert!(!accepts(path, "a", RESTORED), "it was restored again");
        assert!(accepts(path, "another cluster", 7));
    }

    #[test]
    fn a_server_that_shows_nothing_is_refused_only_after_a_restore() {
        let directory = tempfile::tempdir().expect("a directory");
        let check = |status| {
            let response = Response::builder().status(status).body(Bytes::new()).expect("valid");
            LastRestore::load(directory.path()).check(response).is_ok()
        };
        assert!(check(429));

        assert!(accepts(directory.path(), "a", RESTORED));
        assert!(!check(429));
        assert!(check(401));
    }
}
