//! Where a snapshot's entries come from: a store, the files of the embedded store, or a running server.

use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use api_client::deadline::Streaming;
use apiserver::dump::DUMP_PATH;
use bytes::Bytes;
use data_dir::checks;
use data_dir::layout::{ADMIN_KUBECONFIG, CA, EMBEDDED_STORE};
use datastore::{Datastore, DatastoreFlags};
use http_body_util::BodyExt as _;
use managed_etcd::member_copy::MemberCopy;
use store::files::StoreFiles;
use store::scan::{Scan, is_cluster_key};
use store::{EmbeddedStore, FileDisk, ListOptions, Packed, Revision, Store};

use crate::archive::{Reader, Writer};
use crate::support::{as_store_error, block_on};

/// The keys of one page from etcd. An object may have megabytes.
const ETCD_PAGE_KEYS: usize = 32;
/// How long a server may send nothing.
const SERVER_TIMEOUT: Duration = Duration::from_secs(60);

/// An open store.
#[derive(Clone)]
pub(crate) enum OpenStore {
    Embedded(Arc<EmbeddedStore>),
    Shared(Arc<dyn Store>),
}

impl OpenStore {
    pub(crate) fn new(datastore: &Datastore) -> OpenStore {
        match datastore {
            Datastore::Embedded(embedded) => OpenStore::Embedded(embedded.clone()),
            Datastore::Etcd(_) => OpenStore::Shared(datastore.store()),
        }
    }

    pub(crate) fn as_store(&self) -> &dyn Store {
        match self {
            OpenStore::Embedded(store) => &**store,
            OpenStore::Shared(store) => &**store,
        }
    }
}

/// The entries of a cluster at one revision.
pub(crate) enum Source {
    /// Shares its values with the embedded store, so no compaction can interrupt it.
    Memory {
        revision: Revision,
        entries: Vec<(Arc<str>, Packed)>,
    },
    Store {
        store: Arc<dyn Store>,
        revision: Revision,
    },
    Files(Box<StoreFiles>),
    Server(Box<Reader<'static>>),
    /// A temporary etcd on a copy of the member's files.
    MemberFiles(Box<Source>, TemporaryEtcd),
}

/// Removes the etcd when dropped.
pub(crate) struct TemporaryEtcd(MemberCopy);

impl Drop for TemporaryEtcd {
    fn drop(&mut self) {
        if let Err(error) = block_on(self.0.remove()) {
            tracing::warn!(error = format!("{error:#}"), "failed to remove the temporary etcd");
        }
    }
}

impl Source {
    pub(crate) fn from_store(store: &OpenStore) -> Result<Source> {
        match store {
            OpenStore::Embedded(store) => {
                let (revision, entries) = store.entries();
                Ok(Source::Memory { revision, entries })
            }
            OpenStore::Shared(store) => {
                Ok(Source::Store { store: store.clone(), revision: block_on(store.newest_revision())? })
            }
        }
    }

    /// Reads the embedded store's files, whether or not a server runs.
    pub(crate) fn from_files(data_dir: &Path) -> Result<Source> {
        ensure!(checks::has_embedded_store(data_dir)?, "{} has no embedded store", data_dir.display());

        let disk = FileDisk::for_reading(data_dir.join(EMBEDDED_STORE));
        let encryption = datastore::load_encryption_keys(data_dir)?;
        Ok(Source::Files(Box::new(StoreFiles::open(&disk, &encryption)?)))
    }

    /// Connects to the etcd of the flags, or to this server's member.
    pub(crate) fn from_etcd(data_dir: &Path, flags: &DatastoreFlags) -> Result<Source> {
        let flags = managed_etcd::command::datastore(data_dir)?.unwrap_or_else(|| flags.clone());
        if block_on(managed_etcd::command::lacks_quorum(data_dir))? {
            tracing::warn!(
                "etcd has no quorum; the snapshot has what this server's member holds, which may lack the newest writes"
            );
            return Source::from_one_member(data_dir, &flags);
        }

        ensure!(!flags.datastore_endpoint.is_empty(), "pass the server's --datastore-* flags");
        let ca =
            offload::fs::read_to_string(data_dir.join(CA)).with_context(|| format!("cannot read {CA}"))?;
        let datastore = block_on(flags.open(Some(data_dir), &ca))?;
        Source::from_store(&OpenStore::new(&datastore))
    }

    /// Reads the files of this server's member, which may be stopped or waiting for a quorum. They are copied, within the data
    /// directory or to `elsewhere`.
    pub(crate) fn from_member_files(data_dir: &Path, elsewhere: Option<&Path>) -> Result<Source> {
        let etcd = TemporaryEtcd(block_on(MemberCopy::reserve(data_dir, elsewhere))?);
        let source = Source::from_one_member(data_dir, &block_on(etcd.0.start())?)?;

        tracing::warn!("the snapshot has what this server's member holds, which may lack the newest writes");
        Ok(Source::MemberFiles(Box::new(source), etcd))
    }

    fn from_one_member(data_dir: &Path, flags: &DatastoreFlags) -> Result<Source> {
        let store = block_on(flags.open_member_copy(data_dir))?;
        let revision = block_on(store.list("", ListOptions { at: None, limit: 1, after: None }))?.revision;
        Ok(Source::Store { store, revision })
    }

    /// Requests the entries from the server of this data directory.
    pub(crate) fn from_server(data_dir: &Path) -> Result<Source> {
        let client = api_client::connect::from_kubeconfig(&data_dir.join(ADMIN_KUBECONFIG))?;
        let request = http::Request::get(DUMP_PATH).extension(Streaming).body(kube::client::Body::empty())?;
        let response = block_on(async { tokio::time::timeout(SERVER_TIMEOUT, client.send(request)).await });
        let response = response.context("no response")??;
        match response.status().as_u16() {
            200 => {}
            404 => bail!("it does not run as `skiff server`"),
            _ => bail!("it responded with {}", response.status()),
        }

        let mut body = BodyReader { body: response.into_body(), rest: Bytes::new(), _client: client };
        ensure!(body.fill()?, "it cannot read its store; see its log");
        Ok(Source::Server(Box::new(Reader::open(Box::new(body), None)?)))
    }

    pub(crate) fn revision(&self) -> Revision {
        match self {
            Source::Memory { revision, .. } | Source::Store { revision, .. } => *revision,
            Source::Files(files) => files.revision(),
            Source::Server(reader) => reader.header.revision,
            Source::MemberFiles(source, _) => source.revision(),
        }
    }

    /// Writes all entries.
    pub(crate) fn copy_to(self, writer: &mut Writer<'_>) -> Result<()> {
        match self {
            Source::Memory { entries, .. } => {
                for (key, value) in entries.into_iter().filter(|(key, _)| is_cluster_key(key)) {
                    writer.write_entry(&key, &value.bytes())?;
                }
            }
            Source::Store { store, revision } => {
                let mut scan = Scan::new(&*store, revision, ETCD_PAGE_KEYS);
                while let Some(items) = block_on(scan.next_page())? {
                    for item in items {
                        writer.write_entry(&item.key, &item.value)?;
                    }
                }
            }
            Source::Files(files) => files.for_each(&mut |key, value| {
                if is_cluster_key(key) {
                    writer.write_entry(key, value).map_err(as_store_error)
                } else {
                    Ok(())
                }
            })?,
            Source::MemberFiles(source, _etcd) => source.copy_to(writer)?,
            Source::Server(mut reader) => {
                while let Some((key, value)) =
                    reader.next_entry().context("the server's response broke off; see its log")?
                {
                    writer.write_entry(&key, &value)?;
                }
            }
        }
        Ok(())
    }
}

/// Reads a response body from a blocking thread.
struct BodyReader {
    body: kube::client::Body,
    rest: Bytes,
    _client: kube::Client,
}

impl BodyReader {
    /// Waits for data. Returns false at the end of the body.
    fn fill(&mut self) -> io::Result<bool> {
        while self.rest.is_empty() {
            let frame = block_on(async { tokio::time::timeout(SERVER_TIMEOUT, self.body.frame()).await })?;
            let Some(frame) = frame else { return Ok(false) };
            self.rest = frame.map_err(io::Error::other)?.into_data().unwrap_or_default();
        }
        Ok(true)
    }
}

impl Read for BodyReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.fill()?;
        let length = buffer.len().min(self.rest.len());
        buffer[..length].copy_from_slice(&self.rest.split_to(length));
        Ok(length)
    }
}
