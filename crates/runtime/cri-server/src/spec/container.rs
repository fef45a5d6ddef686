//! The spec of a container.

use anyhow::{Context, Result, ensure};
use cri::messages::{ContainerConfig, LinuxContainerSecurityContext, NamespaceMode};
use host::containers::seccomp::FIXED_ATTRIBUTES_ANNOTATION;
use image_store::manifest::ContainerDefaults;
use oci_runtime::namespaces::path_of_process;
use oci_spec::runtime::{LinuxNamespaceType, Process, Spec};

use super::inputs::Inputs;
use super::{
    add_namespace, capabilities, cdi, devices, linux_mut, mounts, process_mut, resources, seccomp,
    set_variables, users,
};
use crate::shared::{IPC, Kind, NETWORK, UTS};

const TERMINAL_VARIABLE: &str = "TERM=xterm";

pub fn build(inputs: &Inputs<'_>) -> Result<Spec> {
    let Inputs { node, sandbox, container, .. } = inputs;
    let config = &container.config;
    let context = super::security_context(config);
    super::refuse_selinux_labels(node, context.selinux_options.as_ref())?;

    let requested = config.linux.as_ref().and_then(|linux| linux.resources.clone()).unwrap_or_default();
    let capabilities = capabilities::of_container(&context, &node.capabilities)?;

    let mut spec = super::base(&container.instance, sandbox, inputs.sandbox_directory)?;
    super::set_root(&mut spec, inputs.root.to_owned(), context.readonly_rootfs);
    add_namespaces(&mut spec, inputs, &context)?;
    mounts::add_all(&mut spec, inputs, &context)?;

    let linux = linux_mut(&mut spec);
    linux.set_resources(Some(resources::build(node, &requested)?));
    let owner = if node.nonroot_devices { devices::Owner::of(&context)? } else { devices::Owner::default() };
    devices::add_all(linux, &config.devices, context.privileged, owner)?;
    if context.privileged {
        linux.set_masked_paths(None).set_readonly_paths(None);
    } else {
        linux
            .set_masked_paths(Some(context.masked_paths.clone()))
            .set_readonly_paths(Some(context.readonly_paths.clone()));
        linux.set_seccomp(seccomp::of_container(&context, &capabilities)?);
    }

    if !context.privileged
        && let Some((key, value)) = config.annotations.get_key_value(FIXED_ATTRIBUTES_ANNOTATION)
    {
        spec.annotations_mut().get_or_insert_default().insert(key.clone(), value.clone());
    }

    let process = process_mut(&mut spec);
    set_command(process, inputs)?;
    process.set_user(users::resolve(inputs.root, &context, &inputs.image.user)?);
    process.set_capabilities(Some(capabilities::to_sets(capabilities)));
    process.set_no_new_privileges(Some(context.no_new_privs));
    process.set_apparmor_profile(inputs.app_armor_profile.map(str::to_owned));
    process.set_oom_score_adj(Some(i32::try_from(requested.oom_score_adj)?.max(node.lowest_oom_score)));
    cdi::inject(&mut spec, config).context("CDI device injection failed")?;
    Ok(spec)
}

/// An exec differs from the container's first process only in its command and terminal.
pub fn turn_into_exec(spec: &mut Spec, command: Vec<String>, terminal: bool) {
    let process = process_mut(spec);
    process.set_args(Some(command)).set_terminal(Some(terminal));
    set_variables(process, terminal.then(|| TERMINAL_VARIABLE.to_owned()));
}

fn set_command(process: &mut Process, inputs: &Inputs<'_>) -> Result<()> {
    let config = &inputs.container.config;
    let image = inputs.image;
    let directory = match config.working_dir.as_str() {
        "" => image.working_dir.as_str(),
        directory => directory,
    };
    process.set_args(Some(arguments(config, image)?)).set_cwd(super::container_path(directory));
    process.set_terminal(Some(config.tty));

    let mut variables = Vec::new();
    if config.tty {
        variables.push(TERMINAL_VARIABLE.to_owned());
    }
    variables.push(format!("HOSTNAME={}", super::hostname(inputs.sandbox)));
    variables.extend(image.env.iter().cloned());
    variables.extend(config.envs.iter().map(|variable| format!("{}={}", variable.key, variable.value)));
    set_variables(process, variables);
    Ok(())
}

/// A command replaces both the image's entrypoint and its arguments.
fn arguments(config: &ContainerConfig, image: &ContainerDefaults) -> Result<Vec<String>> {
    let mut all = config.command.clone();
    if config.command.is_empty() {
        // `ENTRYPOINT [""]` is how an image removes that of its base.
        if image.entrypoint != [""] {
            all.clone_from(&image.entrypoint);
        }
        if config.args.is_empty() {
            all.extend(image.cmd.iter().cloned());
        }
    }

    all.extend(config.args.iter().cloned());
    ensure!(!all.is_empty(), "no command specified");
    Ok(all)
}

fn add_namespaces(
    spec: &mut Spec,
    inputs: &Inputs<'_>,
    context: &LinuxContainerSecurityContext,
) -> Result<()> {
    let own = context.namespace_options.clone().unwrap_or_default();
    let user_namespace = own.userns_options.clone().filter(|options| options.mode() == NamespaceMode::Pod);
    ensure!(
        user_namespace == inputs.sandbox.user_namespace(),
        "the container's user namespace differs from its sandbox's"
    );

    let of_pod = |kind: Kind| kind.path(inputs.sandbox_directory, inputs.pause_pid);
    let mut join = |kind, path| add_namespace(spec, kind, Some(path));
    if inputs.sandbox.has_own_network() {
        join(LinuxNamespaceType::Network, of_pod(NETWORK));
        join(LinuxNamespaceType::Uts, of_pod(UTS));
    }
    if inputs.sandbox.has_own_ipc() {
        join(LinuxNamespaceType::Ipc, of_pod(IPC));
    }

    if own.pid() == NamespaceMode::Container {
        add_namespace(spec, LinuxNamespaceType::Pid, None);
    } else if let Some(pid) = inputs.target_pid.or(inputs.pause_pid) {
        join(LinuxNamespaceType::Pid, path_of_process(pid, LinuxNamespaceType::Pid));
    } else {
        ensure!(
            inputs.sandbox.namespaces().pid() == NamespaceMode::Node,
            "the sandbox shares no PID namespace, so its containers need the PID mode CONTAINER or TARGET"
        );
    }

    // A privileged container sees the host's cgroups.
    if inputs.node.has_cgroup_v2() && !context.privileged {
        add_namespace(spec, LinuxNamespaceType::Cgroup, None);
    }
    Ok(())
}
