//! Turns an OCI spec into the launcher's plan. Nothing here looks at the machine.

mod file_system;
mod mount_options;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use host::containers::plan::{Filter, Hook, Hooks, Namespaces, Plan, Process};
use host::containers::seccomp::{FIXED_ATTRIBUTES_ANNOTATION, deny_attribute_changes};
use host::process::Identity;
use oci_spec::runtime::{self as oci, LinuxCapabilities, LinuxNamespace, LinuxNamespaceType, Spec};
use rustix::thread::CapabilitySet;

use crate::cgroup::Cgroup;
use crate::namespaces::path_of_process;

pub struct Inputs<'a> {
    pub spec: &'a Spec,
    pub cgroup: Option<&'a Cgroup<'a>>,
    /// Those of the spec's seccomp profile.
    pub filters: Vec<Filter>,
}

pub fn of_container(id: &str, bundle: &Path, inputs: Inputs<'_>) -> Result<Plan> {
    let Inputs { spec, cgroup, filters } = inputs;
    let file_system = file_system::plan(spec, bundle, cgroup)?;

    let mut namespaces = Namespaces::default();
    let mut has_own_mounts = false;
    for namespace in namespaces_of(spec) {
        match (namespace.typ(), namespace.path()) {
            (LinuxNamespaceType::Mount, None) => has_own_mounts = true,
            (kind, Some(path)) => join(&mut namespaces, kind, path.clone()),
            (kind, None) => namespaces.created |= kind as i32,
        }
    }
    ensure!(has_own_mounts, "the spec has no new mount namespace");
    ensure!(
        namespaces.created & LinuxNamespaceType::User as i32 == 0,
        "the spec's user namespace has no path"
    );

    if namespaces.created & LinuxNamespaceType::Uts as i32 != 0 {
        namespaces.hostname.clone_from(spec.hostname());
    }
    Ok(Plan {
        has_empty_namespace: !file_system::needs_host_mounts(spec, &file_system),
        has_scope_holder: false,
        cgroups: cgroup.map(Cgroup::directories).unwrap_or_default(),
        namespaces,
        process: process(spec, filters)?,
        hooks: hooks(id, bundle, spec)?,
        file_system: Some(file_system),
        init: None,
    })
}

/// An exec is confined by its container's whole spec: it gets the same seccomp profile, and joins the user namespace too.
pub fn of_exec(init: Identity, inputs: Inputs<'_>) -> Result<Plan> {
    let Inputs { spec, cgroup, filters } = inputs;
    let mut namespaces = Namespaces::default();
    for kind in namespaces_of(spec).map(LinuxNamespace::typ) {
        join(&mut namespaces, kind, path_of_process(init.pid, kind));
    }

    Ok(Plan {
        cgroups: cgroup.map(Cgroup::directories).unwrap_or_default(),
        namespaces,
        process: process(spec, filters)?,
        init: Some((init.pid, init.started)),
        ..Plan::default()
    })
}

fn namespaces_of(spec: &Spec) -> impl Iterator<Item = &LinuxNamespace> {
    spec.linux().iter().flat_map(|linux| linux.namespaces()).flatten()
}

/// The number of a kind is its `CLONE_NEW` flag.
fn join(namespaces: &mut Namespaces, kind: LinuxNamespaceType, path: PathBuf) {
    match kind {
        LinuxNamespaceType::User => namespaces.user = Some(path),
        _ => namespaces.joined.push((path, kind as i32)),
    }
}

fn process(spec: &Spec, filters: Vec<Filter>) -> Result<Process> {
    let process = spec.process().as_ref().context("the spec has no process")?;
    let user = process.user();
    let has_no_new_privileges = process.no_new_privileges() == Some(true);

    let mut early_filters = Vec::new();
    if spec.annotations().as_ref().is_some_and(|all| all.contains_key(FIXED_ATTRIBUTES_ANNOTATION)) {
        early_filters.push(deny_attribute_changes());
    }
    // Without no_new_privs, loading a filter needs CAP_SYS_ADMIN. With it, the profile comes last and needs to allow less.
    let mut late_filters = filters;
    if !has_no_new_privileges {
        early_filters.append(&mut late_filters);
    }

    Ok(Process {
        args: process.args().clone().unwrap_or_default(),
        env: process.env().clone().unwrap_or_default(),
        directory: process.cwd().clone(),
        uid: user.uid(),
        host_uid: host_uid(spec, user.uid()),
        gid: user.gid(),
        groups: user.additional_gids().clone().unwrap_or_default(),
        oom_score: process.oom_score_adj(),
        has_no_new_privileges,
        app_armor_profile: process.apparmor_profile().clone().filter(|name| !name.is_empty()),
        early_filters,
        capabilities: capability_bits(
            process.capabilities().as_ref().context("the spec has no capabilities")?,
        )?,
        late_filters,
    })
}

fn host_uid(spec: &Spec, uid: u32) -> u32 {
    let mut ranges = spec.linux().iter().flat_map(|linux| linux.uid_mappings()).flatten();
    let mapped = ranges.find_map(|range| {
        let offset = uid.checked_sub(range.container_id()).filter(|offset| *offset < range.size())?;
        range.host_id().checked_add(offset)
    });
    mapped.unwrap_or(uid)
}

fn capability_bits(sets: &LinuxCapabilities) -> Result<u64> {
    let kept = sets.bounding();
    let has_no_others = sets.inheritable().iter().chain(sets.ambient()).all(|set| set.is_empty());
    ensure!(
        sets.permitted() == kept && sets.effective() == kept && has_no_others,
        "the spec's bounding, permitted and effective capabilities differ, or it has others"
    );

    let mut bits = 0;
    for capability in kept.iter().flatten() {
        let flag = CapabilitySet::from_name(&capability.to_string());
        bits |= flag.with_context(|| format!("unknown capability {capability}"))?.bits();
    }
    Ok(bits)
}

pub fn hooks(id: &str, bundle: &Path, spec: &Spec) -> Result<Hooks> {
    let Some(hooks) = spec.hooks() else { return Ok(Hooks::default()) };
    let state = format!(
        r#""ociVersion":{},"id":{},"bundle":{},"annotations":{}"#,
        serde_json::to_string(spec.version())?,
        serde_json::to_string(id)?,
        serde_json::to_string(bundle)?,
        serde_json::to_string(spec.annotations())?,
    );

    let container_env = spec.process().as_ref().and_then(|process| process.env().as_deref());
    Ok(Hooks {
        bundle: bundle.to_owned(),
        state,
        prestart: stage(hooks.prestart(), &[]),
        create_runtime: stage(hooks.create_runtime(), &[]),
        create_container: stage(hooks.create_container(), &[]),
        start_container: stage(hooks.start_container(), container_env.unwrap_or_default()),
        poststart: stage(hooks.poststart(), &[]),
        poststop: stage(hooks.poststop(), &[]),
    })
}

/// `default_env` is for a hook that has no variables of its own.
fn stage(hooks: &Option<Vec<oci::Hook>>, default_env: &[String]) -> Vec<Hook> {
    let convert = |hook: &oci::Hook| Hook {
        path: hook.path().clone(),
        args: hook.args().clone().unwrap_or_default(),
        env: hook.env().as_deref().unwrap_or(default_env).to_vec(),
        timeout_seconds: hook.timeout().map(i64::cast_unsigned),
    };
    hooks.iter().flatten().map(convert).collect()
}
