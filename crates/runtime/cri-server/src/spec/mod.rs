//! Translates the CRI's configuration into an OCI spec, with the results of containerd 2.

pub mod app_armor;
mod capabilities;
mod cdi;
pub mod container;
mod devices;
pub mod inputs;
mod mounts;
pub mod resources;
pub mod sandbox;
mod seccomp;
pub mod users;

use std::collections::HashMap;
use std::io::Read;
use std::path::{Component, Path, PathBuf};

use anyhow::{Context, Result, ensure};
use cri::messages::{ContainerConfig, IdMapping, LinuxContainerSecurityContext, SeLinuxOption};
use host::files::damage::{Damage, FileError, spare};
use oci_runtime::SPEC_FILE;
use oci_spec::runtime::{
    Linux, LinuxIdMapping, LinuxIdMappingBuilder, LinuxNamespace, LinuxNamespaceType, Process, Root, Spec,
};
use offload::PathExt;
use offload::fs::File;

use crate::node::Node;
use crate::records::{Instance, SandboxRecord, USER_NAMESPACE};

/// The limit on a seccomp profile, a CDI spec, and an image's /etc/passwd and /etc/group.
const MAX_FILE_BYTES: u64 = 10 << 20;
const DEFAULT_PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Replaces the spec of a bundle. It is not synced, because no container starts from it after a reboot.
pub fn write(bundle: &Path, spec: &Spec) -> Result<()> {
    let path = bundle.join(SPEC_FILE);
    let unfinished = path.with_extension("new");
    let bytes = serde_json::to_vec(spec)?;
    offload::fs::write(&unfinished, &bytes)
        .and_then(|()| offload::fs::rename(&unfinished, &path))
        .map_err(FileError::access(&path))?;
    spare::update(&path, &bytes);
    Ok(())
}

/// Also mends the file.
pub fn read(bundle: &Path) -> Result<Spec> {
    let path = bundle.join(SPEC_FILE);
    let decode = |path: &Path, bytes: &[u8]| {
        serde_json::from_slice(bytes).map_err(|error| Damage::Json(error).at(path))
    };
    spare::read_and_mend(&path, &decode, bundle)?.with_context(|| format!("{} is missing", path.display()))
}

pub fn linux_mut(spec: &mut Spec) -> &mut Linux {
    spec.linux_mut().get_or_insert_default()
}

fn process_mut(spec: &mut Spec) -> &mut Process {
    spec.process_mut().get_or_insert_default()
}

pub fn security_context(config: &ContainerConfig) -> LinuxContainerSecurityContext {
    config.linux.as_ref().and_then(|linux| linux.security_context.clone()).unwrap_or_default()
}

pub fn hostname(sandbox: &SandboxRecord) -> String {
    match sandbox.config.hostname.as_str() {
        "" => rustix::system::uname().nodename().to_string_lossy().into_owned(),
        name => name.to_owned(),
    }
}

/// A path in a container, made absolute and without `.` or `..`.
pub fn container_path(path: &str) -> PathBuf {
    let mut cleaned = PathBuf::from("/");
    for component in Path::new(path).components() {
        if component == Component::ParentDir {
            cleaned.pop();
        } else if let Component::Normal(name) = component {
            cleaned.push(name);
        }
    }
    cleaned
}

pub fn path_text(path: &Path) -> Result<String> {
    Ok(path.to_str().with_context(|| format!("the path {path:?} is not UTF-8"))?.to_owned())
}

fn read_limited(path: &Path) -> Result<Vec<u8>> {
    // Checked first, because opening a device can have effects of its own.
    ensure!(path.stat()?.is_file(), "it is not a regular file");
    let file = File::options()
        .read(true)
        .custom_flags(rustix::fs::OFlags::NONBLOCK.bits().cast_signed())
        .open(path)?;

    let mut bytes = Vec::new();
    file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)?;
    ensure!(bytes.len() as u64 <= MAX_FILE_BYTES, "it is larger than {MAX_FILE_BYTES} bytes");
    Ok(bytes)
}

/// What the specs of a sandbox and its containers have in common: a process without privileges, in the pod's user namespace.
fn base(instance: &Instance, sandbox: &SandboxRecord, sandbox_directory: &Path) -> Result<Spec> {
    let mut spec = Spec::default();
    spec.set_version("1.0.2".to_owned())
        .set_hostname(None)
        .set_annotations(Some(annotations(instance, sandbox)));

    let process = process_mut(&mut spec);
    process.set_rlimits(None).set_env(Some(vec![DEFAULT_PATH.to_owned()]));
    process.set_capabilities(Some(capabilities::to_sets(Default::default())));

    linux_mut(&mut spec).set_cgroups_path(cgroups_path(instance)).set_namespaces(None);
    add_namespace(&mut spec, LinuxNamespaceType::Mount, None);
    if let Some(users) = sandbox.user_namespace() {
        add_namespace(&mut spec, LinuxNamespaceType::User, Some(sandbox_directory.join(USER_NAMESPACE)));
        linux_mut(&mut spec)
            .set_uid_mappings(id_mappings(&users.uids)?)
            .set_gid_mappings(id_mappings(&users.gids)?);
    }
    Ok(spec)
}

/// containerd's annotations. gVisor tells from them which containers share a sandbox.
fn annotations(instance: &Instance, sandbox: &SandboxRecord) -> HashMap<String, String> {
    let metadata = sandbox.config.metadata.clone().unwrap_or_default();
    let values = [
        ("container-type", if instance.id == sandbox.instance.id { "sandbox" } else { "container" }),
        ("sandbox-id", &sandbox.instance.id),
        ("sandbox-name", &metadata.name),
        ("sandbox-namespace", &metadata.namespace),
        ("sandbox-uid", &metadata.uid),
    ];
    values.into_iter().map(|(key, value)| (format!("io.kubernetes.cri.{key}"), value.to_owned())).collect()
}

/// External runtimes take a scope as `SLICE:PREFIX:ID`.
fn cgroups_path(instance: &Instance) -> Option<PathBuf> {
    let cgroup = instance.cgroup.as_ref()?;
    if instance.program.is_some() && instance.is_systemd_scope() {
        return Some(format!("{}:cri-containerd:{}", cgroup.rsplit('/').nth(1)?, instance.id).into());
    }
    Some(cgroup.into())
}

fn set_root(spec: &mut Spec, path: PathBuf, read_only: bool) {
    let mut root = Root::default();
    root.set_path(path).set_readonly(Some(read_only));
    spec.set_root(Some(root));
}

/// Without a path, the namespace is new.
fn add_namespace(spec: &mut Spec, kind: LinuxNamespaceType, path: Option<PathBuf>) {
    let mut namespace = LinuxNamespace::default();
    namespace.set_typ(kind).set_path(path);
    linux_mut(spec).namespaces_mut().get_or_insert_default().push(namespace);
}

fn id_mappings(ranges: &[IdMapping]) -> Result<Option<Vec<LinuxIdMapping>>> {
    let mut mappings = Vec::new();
    for range in ranges {
        let builder =
            LinuxIdMappingBuilder::default().container_id(range.container_id).host_id(range.host_id);
        mappings.push(builder.size(range.length).build()?);
    }
    Ok(if mappings.is_empty() { None } else { Some(mappings) })
}

/// Sets variables given as `NAME=value`. One that exists keeps its position, and a name alone removes it.
fn set_variables(process: &mut Process, variables: impl IntoIterator<Item = String>) {
    let mut env: Vec<String> = Vec::new();
    let mut positions = HashMap::new();
    for variable in process.env_mut().take().into_iter().flatten().chain(variables) {
        let name = variable.split('=').next().unwrap_or_default();
        let position = *positions.entry(name.to_owned()).or_insert(env.len());
        match env.get_mut(position) {
            Some(earlier) => *earlier = variable,
            None => env.push(variable),
        }
    }

    env.retain(|variable| variable.contains('='));
    process.set_env(Some(env));
}

/// Cilium and storage drivers name these types to be unconfined, as all containers of this runtime are.
fn asks_for_confinement(options: &SeLinuxOption) -> bool {
    *options != SeLinuxOption::default() && !matches!(options.r#type.as_str(), "spc_t" | "unconfined_t")
}

/// Without SELinux the options mean nothing on any runtime.
fn refuse_selinux_labels(node: &Node, options: Option<&SeLinuxOption>) -> Result<()> {
    let is_requested = options.is_some_and(asks_for_confinement);
    ensure!(!(is_requested && node.has_selinux), "seLinuxOptions need --container-runtime containerd");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unconfined_selinux_types_need_no_labels() {
        let of_type = |name: &str| SeLinuxOption {
            r#type: name.to_owned(),
            level: "s0".to_owned(),
            ..Default::default()
        };
        assert_eq!(
            ["spc_t", "container_t", ""].map(|name| asks_for_confinement(&of_type(name))),
            [false, true, true]
        );
    }
}
