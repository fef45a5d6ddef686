//! What the launcher is to do for one container or exec. `oci-runtime` derives it from the OCI spec. The monitor program compiles
//! this file too, so it uses only `std`.
//!
//! A plan is never stored, and a runtime installs its own launcher, so the encoding can change freely.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;

/// The monitor program's first argument, to start the process of a [`Plan`].
pub const LAUNCH: &str = "launch";
/// The same, to run the poststop hooks of the [`Hooks`] on its standard input.
pub const POSTSTOP: &str = "poststop";
/// The same, to keep a systemd scope from being empty until its standard input ends.
pub const HOLD_SCOPE: &str = "hold-scope";
/// Identifies the container's first process, in the bundle: its PID and its start time.
pub const INIT_FILE: &str = "init";
/// Where the launcher collects the sources of mounts, on a tmpfs that only it sees.
pub const STAGING_DIRECTORY: &str = "/tmp";

/// One start. Its descriptor is the launcher's first. Further ones follow in the order of the fields that announce them.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// A descriptor follows: a mount namespace with only /proc, /sys, /dev and [`STAGING_DIRECTORY`]. The container's is to start
    /// as a copy of that, and not of the host's.
    pub has_empty_namespace: bool,
    /// A descriptor follows: the standard input of the process that holds the container's scope.
    pub has_scope_holder: bool,
    /// The directory of the cgroup in each hierarchy.
    pub cgroups: Vec<PathBuf>,
    /// The namespaces to enter.
    pub namespaces: Namespaces,
    /// What runs in them.
    pub process: Process,
    /// An exec has none.
    pub hooks: Hooks,
    /// A container's, which also gets a new mount namespace. An exec has none.
    pub file_system: Option<FileSystem>,
    /// For an exec, the container's first process: its PID and its start time.
    pub init: Option<(i32, u64)>,
}

/// Each kind is a `CLONE_NEW` flag.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Namespaces {
    /// Joined first, so that it owns all that are created afterwards.
    pub user: Option<PathBuf>,
    /// The others to join, with their kinds.
    pub joined: Vec<(PathBuf, i32)>,
    /// The kinds to create then, apart from the mount namespace.
    pub created: i32,
    /// For a new UTS namespace.
    pub hostname: Option<String>,
}

/// The command, and its privileges.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Process {
    /// They begin with the program.
    pub args: Vec<String>,
    /// Each is `NAME=value`.
    pub env: Vec<String>,
    /// Its working directory.
    pub directory: PathBuf,
    /// Its user.
    pub uid: u32,
    /// That user outside the pod's user namespace.
    pub host_uid: u32,
    /// Its primary group.
    pub gid: u32,
    /// Its supplementary groups.
    pub groups: Vec<u32>,
    /// Without one, it inherits the monitor's.
    pub oom_score: Option<i32>,
    /// Sets `no_new_privs`.
    pub has_no_new_privileges: bool,
    /// The name of a loaded profile.
    pub app_armor_profile: Option<String>,
    /// Loaded while it still has all capabilities.
    pub early_filters: Vec<Filter>,
    /// A bit for each that is bounding, permitted and effective. None is inheritable or ambient.
    pub capabilities: u64,
    /// Loaded last.
    pub late_filters: Vec<Filter>,
}

/// A seccomp filter.
#[derive(Debug, PartialEq, Eq)]
pub struct Filter {
    /// Each has the bytes of a `struct sock_filter`.
    pub instructions: Vec<u64>,
    /// `SECCOMP_FILTER_FLAG` bits.
    pub flags: u32,
}

/// A container's root, and what is in it.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct FileSystem {
    /// The root on the host.
    pub root: PathBuf,
    /// Only the root's own mount.
    pub is_read_only: bool,
    /// Mounts can propagate to the host.
    pub is_shared: bool,
    /// In this order.
    pub mounts: Vec<Mount>,
    /// Symbolic links with their targets, such as from `/sys/fs/cgroup/cpu` to `cpu,cpuacct`.
    pub links: Vec<(PathBuf, PathBuf)>,
    /// In addition to the standard ones.
    pub devices: Vec<Device>,
    /// Files below /proc, with their new values.
    pub sysctls: Vec<(PathBuf, String)>,
    /// Those that do not exist are skipped.
    pub read_only_paths: Vec<PathBuf>,
    /// Those that do not exist are skipped.
    pub masked_paths: Vec<PathBuf>,
}

/// A mount whose options are parsed.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Mount {
    /// The type of a new file system.
    pub kind: String,
    /// For a bind mount, a path.
    pub source: PathBuf,
    /// In the container.
    pub destination: PathBuf,
    /// `MS` bits.
    pub flags: u64,
    /// The options of a new file system.
    pub data: String,
    /// Changes of its propagation, in `MS` bits.
    pub propagation: Vec<u64>,
    /// `MOUNT_ATTR` bits to set on it and on all mounts below it.
    pub tree_attributes: u64,
    /// Those to clear first.
    pub cleared_tree_attributes: u64,
    /// A tmpfs is filled with the files that it covers.
    pub copies_up: bool,
    /// Its files have the same owners in the pod's user namespace as on disk.
    pub is_id_mapped: bool,
}

/// A device node or a FIFO.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Device {
    /// In the container.
    pub path: PathBuf,
    /// Its `S_IF` bits.
    pub kind: u32,
    /// Its major and minor number, as a `dev_t`.
    pub number: u64,
    /// Its permissions.
    pub mode: u32,
    /// Without one, it belongs to the container's root.
    pub uid: Option<u32>,
    /// Likewise.
    pub gid: Option<u32>,
}

/// A container's OCI hooks. Those of a stage run in order.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Hooks {
    /// The container's directory.
    pub bundle: PathBuf,
    /// The members of the JSON object that each gets, without `status` and `pid`.
    pub state: String,
    /// On the host, once the mounts exist.
    pub prestart: Vec<Hook>,
    /// Likewise, after those.
    pub create_runtime: Vec<Hook>,
    /// In the container's namespaces, before its root is changed.
    pub create_container: Vec<Hook>,
    /// In the container, just before its command.
    pub start_container: Vec<Hook>,
    /// On the host, once the command is executing.
    pub poststart: Vec<Hook>,
    /// On the host, after the exit.
    pub poststop: Vec<Hook>,
}

/// A program that gets the container's state as its input.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Hook {
    /// The program.
    pub path: PathBuf,
    /// They begin with the program's name.
    pub args: Vec<String>,
    /// All of its variables, as `NAME=value`.
    pub env: Vec<String>,
    /// It is killed after this time.
    pub timeout_seconds: Option<u64>,
}

/// A part of a plan, as bytes.
pub trait Encoding: Sized {
    /// Appends it.
    fn encode(&self, bytes: &mut Vec<u8>);
    /// Takes it from the start of `bytes`.
    fn decode(bytes: &mut &[u8]) -> Option<Self>;
}

macro_rules! encode_numbers {
    ($($number:ty),*) => {$(
        impl Encoding for $number {
            fn encode(&self, bytes: &mut Vec<u8>) {
                bytes.extend(self.to_ne_bytes());
            }

            fn decode(bytes: &mut &[u8]) -> Option<Self> {
                Some(Self::from_ne_bytes(bytes.split_off(..size_of::<Self>())?.try_into().ok()?))
            }
        }
    )*};
}

/// A field that is not listed does not compile.
macro_rules! encode_fields {
    ($name:ident: $($field:ident)*) => {
        impl Encoding for $name {
            fn encode(&self, bytes: &mut Vec<u8>) {
                $(self.$field.encode(bytes);)*
            }

            fn decode(bytes: &mut &[u8]) -> Option<Self> {
                Some(Self { $($field: Encoding::decode(bytes)?),* })
            }
        }
    };
}

encode_numbers!(u8, i32, u32, u64, usize);
encode_fields!(Plan: has_empty_namespace has_scope_holder cgroups namespaces process hooks file_system init);
encode_fields!(Namespaces: user joined created hostname);
encode_fields!(Process: args env directory uid host_uid gid groups oom_score has_no_new_privileges app_armor_profile
    early_filters capabilities late_filters);
encode_fields!(Filter: instructions flags);
encode_fields!(FileSystem: root is_read_only is_shared mounts links devices sysctls read_only_paths masked_paths);
encode_fields!(Mount: kind source destination flags data propagation tree_attributes
    cleared_tree_attributes copies_up is_id_mapped);
encode_fields!(Device: path kind number mode uid gid);
encode_fields!(Hooks: bundle state prestart create_runtime create_container start_container poststart poststop);
encode_fields!(Hook: path args env timeout_seconds);

impl Encoding for bool {
    fn encode(&self, bytes: &mut Vec<u8>) {
        bytes.push((*self).into());
    }

    fn decode(bytes: &mut &[u8]) -> Option<Self> {
        Some(u8::decode(bytes)? != 0)
    }
}

impl<T: Encoding> Encoding for Option<T> {
    fn encode(&self, bytes: &mut Vec<u8>) {
        self.is_some().encode(bytes);
        if let Some(value) = self {
            value.encode(bytes);
        }
    }

    fn decode(bytes: &mut &[u8]) -> Option<Self> {
        Some(if bool::decode(bytes)? { Some(T::decode(bytes)?) } else { None })
    }
}

impl<A: Encoding, B: Encoding> Encoding for (A, B) {
    fn encode(&self, bytes: &mut Vec<u8>) {
        self.0.encode(bytes);
        self.1.encode(bytes);
    }

    fn decode(bytes: &mut &[u8]) -> Option<Self> {
        Some((A::decode(bytes)?, B::decode(bytes)?))
    }
}

impl<T: Encoding> Encoding for Vec<T> {
    fn encode(&self, bytes: &mut Vec<u8>) {
        self.len().encode(bytes);
        self.iter().for_each(|item| item.encode(bytes));
    }

    fn decode(bytes: &mut &[u8]) -> Option<Self> {
        (0..usize::decode(bytes)?).map(|_| T::decode(bytes)).collect()
    }
}

impl Encoding for String {
    fn encode(&self, bytes: &mut Vec<u8>) {
        encode_text(self.as_bytes(), bytes);
    }

    fn decode(bytes: &mut &[u8]) -> Option<Self> {
        Self::from_utf8(decode_text(bytes)?).ok()
    }
}

impl Encoding for PathBuf {
    fn encode(&self, bytes: &mut Vec<u8>) {
        encode_text(self.as_os_str().as_bytes(), bytes);
    }

    fn decode(bytes: &mut &[u8]) -> Option<Self> {
        Some(OsString::from_vec(decode_text(bytes)?).into())
    }
}

fn encode_text(text: &[u8], bytes: &mut Vec<u8>) {
    text.len().encode(bytes);
    bytes.extend(text);
}

fn decode_text(bytes: &mut &[u8]) -> Option<Vec<u8>> {
    let length = usize::decode(bytes)?;
    Some(bytes.split_off(..length)?.to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_is_decoded_whole_or_not_at_all() {
        let filter = Filter { instructions: vec![6, u64::MAX], flags: 4 };
        let plan = Plan {
            cgroups: vec![OsString::from_vec(b"/not/\xff".to_vec()).into()],
            process: Process { args: vec!["a\0b".into()], late_filters: vec![filter], ..Process::default() },
            init: Some((7, 8)),
            ..Plan::default()
        };
        let mut bytes = Vec::new();
        plan.encode(&mut bytes);

        assert_eq!(Plan::decode(&mut bytes.as_slice()), Some(plan));
        for length in 0..bytes.len() {
            assert_eq!(Plan::decode(&mut &bytes[..length]), None);
        }
    }
}
