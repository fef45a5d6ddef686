//! Prepares a start: what the launcher needs is handed to a monitor as descriptors, so the start completes even if the runtime dies.

use std::fs::File;
use std::io::Write;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use host::containers::plan::{Encoding, INIT_FILE, POSTSTOP, Plan};
use host::mount::bind_mounts::{Change, change_mount};
use host::process::{Command, Identity};
use oci_spec::runtime::Spec;
use rustix::fs::MemfdFlags;

use crate::cgroup::Cgroup;
use crate::mount_trees::clone_tree;
use crate::plan::{self, Inputs};
use crate::{empty_namespace, seccomp};

/// The installed monitor program, in its role as the launcher.
pub struct Launcher {
    program: PathBuf,
    empty_namespace: Option<File>,
    is_in_user_namespace: bool,
}

impl Launcher {
    /// Fails if the kernel is too old.
    pub fn new(program: PathBuf, is_in_user_namespace: bool) -> Result<Self> {
        read_only_mount(&program)?;

        // A host on which this fails may still run pods, if only with an external OCI runtime.
        let empty_namespace = empty_namespace::create().inspect_err(|error| {
            tracing::warn!(
                error = format!("{error:#}"),
                "failed to create an empty mount namespace, so each container's start copies the host's"
            );
        });
        Ok(Self { program, empty_namespace: empty_namespace.ok(), is_in_user_namespace })
    }

    /// Creates the cgroup of a container or pause process. Returns the descriptors for its monitor.
    pub fn prepare_container(&self, id: &str, bundle: &Path, spec: &Spec) -> Result<Vec<OwnedFd>> {
        let cgroup = Cgroup::of(spec)?;
        let filters = seccomp::filters_of(spec, bundle)?;
        let mut plan = plan::of_container(id, bundle, Inputs { spec, cgroup: cgroup.as_ref(), filters })?;

        let mut further = Vec::new();
        match &self.empty_namespace {
            Some(namespace) if plan.has_empty_namespace => further.push(namespace.try_clone()?.into()),
            _ => plan.has_empty_namespace = false,
        }
        if let Some(cgroup) = &cgroup {
            let created = cgroup.create(spec, &self.program, self.is_in_user_namespace);
            let scope_holder = created.context("failed to set up the cgroup")?;
            plan.has_scope_holder = scope_holder.is_some();
            further.extend(scope_holder.map(OwnedFd::from));
        }
        self.descriptors(&plan, further)
    }

    /// The descriptors for the monitor of an exec. `spec` is the container's, with the exec's process.
    pub fn prepare_exec(&self, bundle: &Path, spec: &Spec) -> Result<Vec<OwnedFd>> {
        let init = Identity::read(&bundle.join(INIT_FILE)).context("the container is not running")?;
        let cgroup = Cgroup::of(spec)?;
        let filters = seccomp::filters_of(spec, bundle)?;
        let plan = plan::of_exec(init, Inputs { spec, cgroup: cgroup.as_ref(), filters })?;
        self.descriptors(&plan, Vec::new())
    }

    /// The command that runs a container's poststop hooks.
    pub fn poststop_command(&self, id: &str, bundle: &Path, spec: &Spec) -> Result<Command> {
        Ok(Command::new(&self.program).args([POSTSTOP]).stdin(encode(&plan::hooks(id, bundle, spec)?)))
    }

    fn descriptors(&self, plan: &Plan, further: Vec<OwnedFd>) -> Result<Vec<OwnedFd>> {
        let mut file = File::from(rustix::fs::memfd_create("plan", MemfdFlags::CLOEXEC)?);
        file.write_all(&encode(plan))?;

        let mut descriptors = vec![read_only_mount(&self.program)?, file.into()];
        descriptors.extend(further);
        Ok(descriptors)
    }
}

fn encode(value: &impl Encoding) -> Vec<u8> {
    let mut bytes = Vec::new();
    value.encode(&mut bytes);
    bytes
}

/// Each run of the launcher gets one, against CVE-2019-5736. Once it is closed, nobody can remount it.
fn read_only_mount(program: &Path) -> Result<OwnedFd> {
    let mount = clone_tree(program)?;
    change_mount(&mount, Change::ReadOnly)
        .context("failed to make a mount read-only; the built-in runtime needs Linux 5.12 or later")?;
    Ok(mount)
}
