//! `network.json` in a sandbox's directory: what must be undone, whatever the configuration has become since. It is written
//! before anything else is changed, and removed last.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::config::ConfigList;
use crate::error::{Error, if_present};

const FILE: &str = "network.json";
const FORMAT: u32 = 1;

/// How a sandbox was attached.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Record {
    Bridge(BridgeRecord),
    /// There is no result until all plugins have succeeded.
    Plugins {
        config: ConfigList,
        result: Option<Value>,
    },
}

/// A sandbox on Skiff's own network.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct BridgeRecord {
    pub bridge: String,
    pub veth: String,
    pub allocations: PathBuf,
    pub addresses: Vec<PodAddress>,
}

/// An address and the prefix length of its subnet.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct PodAddress {
    pub ip: IpAddr,
    pub prefix: u8,
}

#[derive(Serialize, Deserialize)]
struct Envelope<T> {
    format: u32,
    attachment: T,
}

impl Record {
    pub fn read(directory: &Path) -> Result<Option<Self>, Error> {
        let path = directory.join(FILE);
        let bytes = if_present(offload::fs::read(&path)).map_err(Error::file(&path))?.unwrap_or_default();
        // A power cut leaves a file that was not synced empty, or full of zeros.
        if bytes.iter().all(|byte| *byte == 0) {
            return Ok(None);
        }

        let envelope: Envelope<Value> = serde_json::from_slice(&bytes).map_err(Error::malformed(&path))?;
        if envelope.format != FORMAT {
            return Err(Error::UnknownFormat(path, envelope.format));
        }
        Self::deserialize(&envelope.attachment).map(Some).map_err(Error::malformed(&path))
    }

    pub fn write(&self, directory: &Path) -> Result<(), Error> {
        let path = directory.join(FILE);
        let envelope = Envelope { format: FORMAT, attachment: self };
        let bytes = serde_json::to_vec(&envelope).map_err(Error::malformed(&path))?;

        let written = match self {
            // No sync: a power cut undoes everything but the allocation, which `ipam` reclaims without a record.
            Self::Bridge(_) => offload::fs::write(&path, bytes),
            // Plugins may hold resources outside this machine, and credentials in their configuration.
            Self::Plugins { .. } => host::files::write_atomic(&path, &bytes, 0o600),
        };
        written.map_err(Error::file(&path))
    }

    pub fn remove(directory: &Path) -> Result<(), Error> {
        let path = directory.join(FILE);
        if_present(offload::fs::remove_file(&path)).map_err(Error::file(&path))?;
        Ok(())
    }
}
