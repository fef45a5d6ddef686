//! The runtime's directory, and the record of each sandbox and container in it: a line with the format, then protobuf.
//!
//! The last field is a checksum.
//!
//! Stored data: the records of an earlier release lack it.
//!
//! A pod's start syncs one record, its container's, without which a container that must run only once could run again after a power
//! cut. That needs its sandbox too, so it carries a copy of the sandbox's record.

use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use cri::messages::{
    ContainerConfig, LinuxContainerUser, LinuxSandboxSecurityContext, NamespaceMode, NamespaceOption,
    PodSandboxConfig, UserNamespace,
};
use host::files::damage::{self, Damage, FileError, spare};
use host::process::Identity;
use offload::fs::File;

const RECORD_FILE: &str = "record";
/// The name that `write_atomic` uses too.
const UNFINISHED_FILE: &str = ".record.new";
const HEADER: &[u8] = b"skiff runtime record 1\n";
/// The header without its number.
const HEADER_START: &[u8] = b"skiff runtime record ";
/// The key of field 1000 as a `fixed32`.
const CHECKSUM_KEY: &[u8] = &[0xc5, 0x3e];

/// Names in a sandbox's directory.
pub const NETWORK_NAMESPACE: &str = "netns";
pub const IPC_NAMESPACE: &str = "ipcns";
pub const UTS_NAMESPACE: &str = "utsns";
pub const USER_NAMESPACE: &str = "userns";
pub const SHARED_MEMORY: &str = "shm";

pub struct Layout {
    root: PathBuf,
}

impl Layout {
    pub fn new(root: PathBuf) -> Self {
        Self { root }
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    pub fn images(&self) -> PathBuf {
        self.root.join("images")
    }

    pub fn sandboxes(&self) -> PathBuf {
        self.root.join("sandboxes")
    }

    pub fn containers(&self) -> PathBuf {
        self.root.join("containers")
    }

    pub fn programs(&self) -> PathBuf {
        self.root.join("bin")
    }

    pub fn monitor(&self) -> PathBuf {
        self.programs().join("skiff-monitor")
    }

    pub fn pause_root(&self) -> PathBuf {
        self.programs().join("pause-root")
    }

    /// A tmpfs for the files of execs that are starting.
    pub fn execs(&self) -> PathBuf {
        self.root.join("execs")
    }

    /// The state of external OCI runtimes.
    pub fn oci_state(&self) -> PathBuf {
        self.root.join("oci")
    }
}

/// What an OCI runtime needs to know of a sandbox or container. It is recorded, because flags may change while it runs.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Instance {
    #[prost(string, tag = "1")]
    pub id: String,
    /// The external OCI runtime; none for the built-in one.
    #[prost(string, optional, tag = "2")]
    pub program: Option<String>,
    /// None on a node without cgroups of its own.
    #[prost(string, optional, tag = "3")]
    pub cgroup: Option<String>,
    #[prost(int64, tag = "4")]
    pub created_at: i64,
    /// PIDs and mounts are meaningless after a reboot.
    #[prost(string, tag = "5")]
    pub boot_id: String,
    #[prost(bool, tag = "6")]
    pub has_poststop_hooks: bool,
}

impl Instance {
    pub fn is_systemd_scope(&self) -> bool {
        self.cgroup.as_ref().is_some_and(|cgroup| cgroup.ends_with(".scope"))
    }
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct SandboxRecord {
    #[prost(message, required, tag = "1")]
    pub instance: Instance,
    #[prost(message, required, tag = "2")]
    pub config: PodSandboxConfig,
    #[prost(string, tag = "3")]
    pub handler: String,
    /// The pause process; empty until the sandbox is complete, and if it is held.
    #[prost(string, tag = "4")]
    pub process: String,
    #[prost(string, repeated, tag = "5")]
    pub ips: Vec<String>,
    /// The sandbox is complete, and only the mounts in its directory hold its namespaces.
    #[prost(bool, tag = "6")]
    pub is_held: bool,
}

impl SandboxRecord {
    pub fn pause(&self) -> Option<Identity> {
        self.process.parse().ok()
    }

    pub fn security_context(&self) -> Option<&LinuxSandboxSecurityContext> {
        self.config.linux.as_ref()?.security_context.as_ref()
    }

    pub fn namespaces(&self) -> NamespaceOption {
        self.security_context().and_then(|context| context.namespace_options.clone()).unwrap_or_default()
    }

    pub fn has_own_network(&self) -> bool {
        self.namespaces().network() != NamespaceMode::Node
    }

    pub fn has_own_ipc(&self) -> bool {
        self.namespaces().ipc() != NamespaceMode::Node
    }

    /// A PID namespace ends with its first process. Only a process with one thread can enter a user namespace, to create the others in
    /// it. An external OCI runtime may build the whole pod around its sandbox container.
    pub fn needs_pause(&self) -> bool {
        let shares_pids = !matches!(self.namespaces().pid(), NamespaceMode::Container | NamespaceMode::Node);
        shares_pids || self.user_namespace().is_some() || self.instance.program.is_some()
    }

    pub fn user_namespace(&self) -> Option<UserNamespace> {
        self.namespaces().userns_options.filter(|options| options.mode() == NamespaceMode::Pod)
    }

    pub fn cgroup_parent(&self) -> &str {
        self.config.linux.as_ref().map_or("", |linux| &linux.cgroup_parent)
    }

    /// What must be unique among sandboxes.
    pub fn name(&self) -> String {
        let metadata = self.config.metadata.clone().unwrap_or_default();
        format!("{}_{}_{}_{}", metadata.name, metadata.namespace, metadata.uid, metadata.attempt)
    }
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct ContainerRecord {
    #[prost(message, required, tag = "1")]
    pub instance: Instance,
    /// Without its environment, with an absolute log path, and with the effective stop signal and resources.
    #[prost(message, required, tag = "2")]
    pub config: ContainerConfig,
    #[prost(string, tag = "3")]
    pub sandbox_id: String,
    #[prost(string, tag = "4")]
    pub image_id: String,
    #[prost(string, tag = "5")]
    pub image_name: String,
    #[prost(string, tag = "6")]
    pub image_reference: String,
    /// Of its image and its image volumes.
    #[prost(string, repeated, tag = "7")]
    pub layers: Vec<String>,
    #[prost(message, optional, tag = "8")]
    pub user: Option<LinuxContainerUser>,
    /// Only on disk. Stored data: 0.5 synced the sandbox's own record instead.
    #[prost(message, optional, boxed, tag = "9")]
    pub sandbox: Option<Box<SandboxRecord>>,
}

impl ContainerRecord {
    /// What must be unique among containers.
    pub fn name(&self) -> String {
        let metadata = self.config.metadata.clone().unwrap_or_default();
        format!("{}_{}_{}", metadata.name, self.sandbox_id, metadata.attempt)
    }

    /// The container whose PID namespace this one joins.
    pub fn target_id(&self) -> Option<&str> {
        let namespaces = self.config.linux.as_ref()?.security_context.as_ref()?.namespace_options.as_ref()?;
        (namespaces.pid() == NamespaceMode::Target).then_some(&namespaces.target_id)
    }
}

/// The record of a sandbox or a container.
pub trait Record: prost::Message + Default {
    fn id(&self) -> &str;
}

impl Record for SandboxRecord {
    fn id(&self) -> &str {
        &self.instance.id
    }
}

impl Record for ContainerRecord {
    fn id(&self) -> &str {
        &self.instance.id
    }
}

pub fn write(directory: &Path, record: &impl prost::Message) -> Result<()> {
    let path = directory.join(RECORD_FILE);
    spare::write(&path, &frame(&record.encode_to_vec()))
        .with_context(|| format!("failed to write {}", path.display()))
}

/// Writes a container's record durably, together with that of its sandbox.
pub fn write_container(directory: &Path, record: &ContainerRecord, sandbox: &SandboxRecord) -> Result<()> {
    write(directory, &ContainerRecord { sandbox: Some(Box::new(sandbox.clone())), ..record.clone() })
}

/// The record outlasts a killed runtime, but perhaps not a power cut.
pub fn write_unsynced(directory: &Path, record: &SandboxRecord) -> Result<()> {
    let path = directory.join(RECORD_FILE);
    let unfinished = directory.join(UNFINISHED_FILE);
    let bytes = frame(&prost::Message::encode_to_vec(record));

    let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&unfinished);
    file.and_then(|mut file| file.write_all(&bytes))
        .and_then(|()| offload::fs::rename(&unfinished, &path))
        .with_context(|| format!("failed to write {}", path.display()))?;
    spare::update(&path, &bytes);
    Ok(())
}

fn frame(message: &[u8]) -> Vec<u8> {
    [HEADER, message, CHECKSUM_KEY, &damage::checksum(message).to_le_bytes()].concat()
}

/// `None` if the record is lost, or the directory's creation or removal was interrupted.
pub fn read<R: Record>(layout: &Layout, directory: &Path) -> Result<Option<R>, FileError> {
    let read = spare::read_and_mend(&directory.join(RECORD_FILE), &decode::<R>, &layout.root);
    damage::or_set_aside(read, &layout.root)
}

/// Whether a sandbox's record is missing, or damaged in both copies.
pub fn is_lost(directory: &Path) -> bool {
    let read = spare::read(&directory.join(RECORD_FILE), &decode::<SandboxRecord>);
    matches!(read, Ok(None) | Err(FileError::Damaged { .. }))
}

fn decode<R: Record>(path: &Path, bytes: &[u8]) -> Result<R, FileError> {
    let record = R::decode(unframe(path, bytes)?).map_err(|error| FileError::invalid(path, error))?;
    if !record.id().is_empty() && path.parent().is_some_and(|directory| directory.ends_with(record.id())) {
        Ok(record)
    } else {
        Err(FileError::invalid(path, "it has another ID than its directory"))
    }
}

fn unframe<'a>(path: &Path, bytes: &'a [u8]) -> Result<&'a [u8], FileError> {
    let Some(message) = bytes.strip_prefix(HEADER) else {
        return Err(match format_in_header(bytes) {
            Some(found @ 2..) => FileError::NewerFormat { path: path.to_owned(), found },
            _ => FileError::invalid(path, "it has no header"),
        });
    };

    if let Some((rest, checksum)) = message.split_last_chunk()
        && let Some(covered) = rest.strip_suffix(CHECKSUM_KEY)
        && damage::checksum(covered) != u32::from_le_bytes(*checksum)
    {
        return Err(Damage::Checksum.at(path));
    }
    Ok(message)
}

fn format_in_header(bytes: &[u8]) -> Option<u64> {
    let number = bytes.strip_prefix(HEADER_START)?.split(|byte| *byte == b'\n').next()?;
    str::from_utf8(number).ok()?.parse().ok()
}

/// Removes the directory of a sandbox or container, with its mounts. The record goes first, so that what an interrupted
/// removal leaves is not taken for a container that has yet to start.
pub fn remove_directory(directory: &Path) -> Result<()> {
    host::files::remove::remove_tree(&directory.join(RECORD_FILE))
        .and_then(|()| host::mount::unmount_under(&host::mount::LinuxMounts, directory))
        .and_then(|()| host::files::remove::remove_tree(directory))
        .with_context(|| format!("failed to remove {}", directory.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_checksum_is_verified_and_the_spare_copy_takes_over() {
        const INTACT: &[u8] = include_bytes!("../../../testing/e2e/fixtures/node-state/runtime-record");
        let root = tempfile::tempdir().expect("a directory");
        let layout = Layout::new(root.path().to_owned());
        let directory = root.path().join("b1ca3736f17ae0fb6dd4589131bb09ad9a165fb60d417703ee10b872fc2adc22");
        std::fs::create_dir(&directory).expect("a directory");

        // Still valid protobuf, so only the checksum can tell.
        let mut changed = INTACT.to_vec();
        changed[INTACT.windows(4).position(|bytes| bytes == b"main").expect("the name")] = b'r';
        std::fs::write(directory.join(RECORD_FILE), changed).expect("written");
        std::fs::write(directory.join(".record.spare"), INTACT).expect("written");

        let record: ContainerRecord = read(&layout, &directory).expect("mended").expect("a record");
        assert_eq!(record.config.metadata.expect("metadata").name, "main");
        assert_eq!(record.image_name, "skiff.local/busybox:1.35");
    }

    #[test]
    fn a_newer_record_is_refused_and_not_replaced_by_its_copy() {
        let root = tempfile::tempdir().expect("a directory");
        let layout = Layout::new(root.path().to_owned());
        let directory = root.path().join("a");
        let instance = Instance { id: "a".to_owned(), ..Instance::default() };
        let record = SandboxRecord { instance, ..SandboxRecord::default() };
        std::fs::create_dir(&directory).expect("a directory");
        write(&directory, &record).expect("written");
        assert_eq!(read(&layout, &directory).expect("intact"), Some(record));

        std::fs::write(directory.join(RECORD_FILE), "skiff runtime record 2\n").expect("written");
        assert!(matches!(
            read::<SandboxRecord>(&layout, &directory),
            Err(FileError::NewerFormat { found: 2, .. })
        ));
    }
}
