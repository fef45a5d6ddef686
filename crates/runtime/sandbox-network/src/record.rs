//! `network.json` in a sandbox's directory: what must be undone, whatever the configuration has become since. It is written
//! before anything else is changed, and removed last.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use host::files::damage::{self, Format, spare};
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
        let decode =
            |path: &Path, bytes: &[u8]| damage::decode_json(path, bytes, Some(Format("format", FORMAT)));
        let envelope: Option<Envelope<Self>> =
            spare::read_and_mend(&directory.join(FILE), &decode, directory)?;
        Ok(envelope.map(|envelope| envelope.attachment))
    }

    pub fn write(&self, directory: &Path) -> Result<(), Error> {
        let path = directory.join(FILE);
        let envelope = Envelope { format: FORMAT, attachment: self };
        let bytes = damage::with_checksum(serde_json::to_vec(&envelope).map_err(Error::malformed(&path))?);

        let written = match self {
            // No sync: a power cut undoes everything but the allocation, which `ipam` reclaims without a record.
            Self::Bridge(_) => offload::fs::write(&path, &bytes),
            // Plugins may hold resources outside this machine, and credentials in their configuration.
            Self::Plugins { .. } => host::files::write_atomic(&path, &bytes, 0o600),
        };
        written.map_err(Error::file(&path))?;
        spare::update(&path, &bytes);
        Ok(())
    }

    pub fn remove(directory: &Path) -> Result<(), Error> {
        let path = directory.join(FILE);
        if_present(offload::fs::remove_file(&path)).map_err(Error::file(&path))?;
        spare::remove(&path).map_err(Error::file(&path))
    }
}
