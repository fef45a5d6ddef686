//! Container Device Interface: the edits that a vendor's spec file prescribes for a device such as `nvidia.com/gpu=0`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use cri::messages::ContainerConfig;
use oci_spec::runtime::{Hook, LinuxDevice, LinuxDeviceType, Spec};
use offload::PathExt;
use serde::Deserialize;
use small_code::StableSort;

use super::{container_path, devices, linux_mut, mounts, process_mut};

/// The first one that has a device defines it.
const SPEC_DIRECTORIES: [&str; 2] = ["/var/run/cdi", "/etc/cdi"];
const ANNOTATION_PREFIX: &str = "cdi.k8s.io/";

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SpecFile {
    #[serde(skip)]
    path: PathBuf,
    kind: String,
    devices: Vec<Device>,
    container_edits: Option<Edits>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Device {
    name: String,
    container_edits: Edits,
}

/// An edit that is not listed here, such as `intelRdt`, makes the file invalid.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Edits {
    env: Option<Vec<String>>,
    device_nodes: Option<Vec<DeviceNode>>,
    mounts: Option<Vec<Mount>>,
    hooks: Option<Vec<NamedHook>>,
    additional_gids: Option<Vec<u32>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct DeviceNode {
    path: String,
    host_path: Option<String>,
    r#type: Option<LinuxDeviceType>,
    major: Option<i64>,
    minor: Option<i64>,
    file_mode: Option<u32>,
    permissions: Option<String>,
    uid: Option<u32>,
    gid: Option<u32>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Mount {
    host_path: String,
    container_path: String,
    r#type: Option<String>,
    options: Option<Vec<String>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct NamedHook {
    hook_name: String,
    path: PathBuf,
    args: Option<Vec<String>>,
    env: Option<Vec<String>>,
    timeout: Option<i64>,
}

pub fn inject(spec: &mut Spec, config: &ContainerConfig) -> Result<()> {
    let annotated = config.annotations.iter().filter(|(key, _)| key.starts_with(ANNOTATION_PREFIX));
    let mut names: Vec<&str> = config.cdi_devices.iter().map(|device| device.name.as_str()).collect();
    names.extend(annotated.flat_map(|(_, list)| list.split(',')));
    let mut seen = BTreeSet::new();
    names.retain(|name| seen.insert(*name));
    if names.is_empty() {
        return Ok(());
    }

    // One vendor's invalid file must not affect the devices of others.
    let mut problems = String::new();
    let files = read_files(&mut problems)?;

    let mut applied_files = BTreeSet::new();
    for name in names {
        let (file, device) = find_device(&files, name)?
            .with_context(|| format!("unresolvable CDI devices {name}{problems}"))?;
        let describe_failure = || format!("failed to apply {:?}", file.path);

        // A file's own edits apply once, however many of its devices are requested.
        if let Some(common) = &file.container_edits
            && applied_files.insert(&file.path)
        {
            apply(spec, common).with_context(describe_failure)?;
        }
        apply(spec, &device.container_edits).with_context(describe_failure)?;
    }
    Ok(())
}

/// Fails if two files of one directory define the device, since neither takes precedence.
fn find_device<'a>(files: &'a [SpecFile], name: &str) -> Result<Option<(&'a SpecFile, &'a Device)>> {
    let mut found = files.iter().filter_map(|file| {
        let local_name = name.strip_prefix(&file.kind)?.strip_prefix('=')?;
        Some((file, file.devices.iter().find(|device| device.name == local_name)?))
    });
    let Some((file, device)) = found.next() else { return Ok(None) };

    if let Some((other, _)) = found.next()
        && other.path.parent() == file.path.parent()
    {
        bail!("both {:?} and {:?} define {name}", file.path, other.path);
    }
    Ok(Some((file, device)))
}

fn read_files(problems: &mut String) -> Result<Vec<SpecFile>> {
    let mut files = Vec::new();
    for directory in SPEC_DIRECTORIES.map(Path::new).into_iter().filter(|directory| directory.is_present()) {
        for entry in directory.entries()? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "json" || extension == "yaml") {
                match read_file(&path) {
                    Ok(file) => files.push(SpecFile { path, ..file }),
                    Err(error) => problems.push_str(&format!("; {path:?} is invalid: {error:#}")),
                }
            }
        }
    }
    Ok(files)
}

fn read_file(path: &Path) -> Result<SpecFile> {
    use api_machinery::decode::yaml;
    Ok(yaml::from_str(&yaml::text(&super::read_limited(path)?)?)?)
}

fn apply(spec: &mut Spec, edits: &Edits) -> Result<()> {
    let process = process_mut(spec);
    super::set_variables(process, edits.env.clone().unwrap_or_default());
    let gids = process.user_mut().additional_gids_mut().get_or_insert_default();
    for gid in edits.additional_gids.iter().flatten() {
        // The CDI specification excludes root's group.
        if *gid != 0 && !gids.contains(gid) {
            gids.push(*gid);
        }
    }

    for node in edits.device_nodes.iter().flatten() {
        add_device(spec, node)?;
    }
    for hook in edits.hooks.iter().flatten() {
        add_hook(spec, hook)?;
    }

    let all = spec.mounts_mut().get_or_insert_default();
    for edit in edits.mounts.iter().flatten() {
        let kind = edit.r#type.as_deref().unwrap_or("bind");
        let mut mount = mounts::new(kind, &edit.host_path, &edit.container_path, "bind");
        mount.set_options(edit.options.clone());
        all.retain(|other| other.destination() != mount.destination());
        all.push(mount);
    }
    all.stable_sort_by_key(|mount| mount.destination().components().count());
    Ok(())
}

fn add_device(spec: &mut Spec, edit: &DeviceNode) -> Result<()> {
    let path = container_path(&edit.path);
    let mut node = LinuxDevice::default();
    match edit.r#type {
        Some(LinuxDeviceType::A) => bail!("the device {path:?} has an invalid type"),
        Some(kind) if edit.major.is_some() || kind == LinuxDeviceType::P => {
            node.set_path(path)
                .set_typ(kind)
                .set_major(edit.major.unwrap_or(0))
                .set_minor(edit.minor.unwrap_or(0));
        }
        _ => {
            let host_path = edit.host_path.as_ref().unwrap_or(&edit.path);
            let file = offload::fs::metadata(host_path)
                .with_context(|| format!("failed to read the device {host_path:?}"))?;
            node = devices::node_like(&file, path)
                .with_context(|| format!("{host_path:?} is not a device node"))?;
        }
    }

    // Unless the file says otherwise, it belongs to the container's user.
    let user = process_mut(spec).user();
    node.set_uid(edit.uid.or(Some(user.uid()))).set_gid(edit.gid.or(Some(user.gid())));
    node.set_file_mode(edit.file_mode.map(|mode| mode & 0o7777).or(node.file_mode()));

    let permissions = match edit.permissions.as_deref() {
        None | Some("") => "rwm",
        Some("none") => "",
        Some(permissions) => permissions,
    };
    devices::add(linux_mut(spec), node, permissions)
}

fn add_hook(spec: &mut Spec, edit: &NamedHook) -> Result<()> {
    let hooks = spec.hooks_mut().get_or_insert_default();
    let stage = match edit.hook_name.as_str() {
        "prestart" => hooks.prestart_mut(),
        "createRuntime" => hooks.create_runtime_mut(),
        "createContainer" => hooks.create_container_mut(),
        "startContainer" => hooks.start_container_mut(),
        "poststart" => hooks.poststart_mut(),
        "poststop" => hooks.poststop_mut(),
        name => bail!("unknown hook name {name:?}"),
    };

    let mut hook = Hook::default();
    hook.set_path(edit.path.clone())
        .set_args(edit.args.clone())
        .set_env(edit.env.clone())
        .set_timeout(edit.timeout);
    stage.get_or_insert_default().push(hook);
    Ok(())
}
