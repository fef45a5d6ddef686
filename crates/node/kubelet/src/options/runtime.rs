//! The flags that choose and configure the container runtime that a node runs.

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use host::containers::installed;
use managed_runtime::choice;

use crate::config::{Config, RuntimeHandler, RuntimeKind};

/// The container runtime flags of a node.
#[derive(Args, Clone, Debug)]
pub struct RuntimeFlags {
    /// Container runtime to run, which the node remembers; a new node defaults to builtin, unless it has containerd drop-ins
    #[arg(long, value_enum, env = "SKIFF_CONTAINER_RUNTIME", value_name = "RUNTIME")]
    pub container_runtime: Option<RuntimeKind>,
    /// OCI runtime, such as runc or crun, with which the built-in runtime starts pods that have no RuntimeClass
    #[arg(long, value_name = "PROGRAM", value_parser = parse_program)]
    pub oci_runtime: Option<String>,
    /// OCI runtime for a RuntimeClass handler of the built-in runtime; runc, crun, runsc and NVIDIA's are found without it
    #[arg(long, value_name = "NAME=PROGRAM", value_parser = parse_handler)]
    pub runtime_handler: Vec<RuntimeHandler>,
    /// Handler for pods that have no RuntimeClass, such as nvidia or crun; runc stands for the runtime's own default
    #[arg(long, value_name = "NAME")]
    pub default_runtime: Option<String>,
    /// Give the devices of device plugins, and raw block volumes, to a container's runAsUser and runAsGroup
    #[arg(long)]
    pub nonroot_devices: bool,
    /// Name that container IDs and the Node's runtime version begin with; by default the built-in runtime's are containerd
    /// and skiff
    #[arg(long, value_name = "NAME", value_parser = parse_runtime_name)]
    pub reported_runtime_name: Option<String>,
}

impl RuntimeFlags {
    /// The runtime that the node would run. `config` must have its data directory.
    pub fn choose(&self, config: &Config) -> Result<RuntimeKind> {
        match self.container_runtime {
            Some(kind) => Ok(kind),
            None => Ok(choice::default_runtime(&config.runtime_config())?),
        }
    }

    /// The external OCI runtimes that the flags name.
    pub fn oci_programs(&self) -> Vec<String> {
        let handlers = self.runtime_handler.iter().map(|handler| &handler.program);
        self.oci_runtime.iter().chain(handlers).cloned().collect()
    }

    /// Applies the flags to an otherwise complete configuration, and refuses settings that the runtime would ignore.
    pub fn apply(&self, config: &mut Config) -> Result<()> {
        ensure!(
            self.container_runtime.is_none() || config.runtime_endpoint.is_none(),
            "--container-runtime chooses a runtime that Skiff runs, and --container-runtime-endpoint an external one; \
             set only one of them"
        );

        config.reported_runtime_name = self.reported_runtime_name.clone();
        config.runtime_kind = self.choose(config)?;
        if !config.runs_builtin_runtime() {
            ensure!(
                self.oci_programs().is_empty(),
                "--oci-runtime and --runtime-handler only apply to --container-runtime builtin; other runtimes define \
                 their handlers in their own configuration"
            );
        } else if let Some(setting) = config.containerd_additions.first_drop_in() {
            bail!(
                "{setting}: containerd drop-ins do not apply to the built-in runtime; remove them, or install containerd \
                 and pass --container-runtime containerd"
            );
        }

        for (index, handler) in self.runtime_handler.iter().enumerate() {
            let is_repeated =
                self.runtime_handler[..index].iter().any(|earlier| earlier.name == handler.name);
            ensure!(!is_repeated, "--runtime-handler: {} is defined twice", handler.name);
        }

        config.builtin.oci_runtime = self.oci_runtime.clone();
        config.builtin.handlers = self.runtime_handler.clone();

        let default_handler = self.default_runtime.as_deref().filter(|name| !matches!(*name, "" | "runc"));
        if config.runtime_endpoint.is_some() {
            ensure!(
                default_handler.is_none() && !self.nonroot_devices,
                "--default-runtime and --nonroot-devices do not apply to --container-runtime-endpoint; set their \
                 equivalents in that runtime's own configuration"
            );
            return Ok(());
        }

        config.managed.nonroot_devices = self.nonroot_devices;
        config.managed.found = if config.runs_builtin_runtime() {
            installed::all_runtimes()
        } else {
            installed::nvidia_runtimes()
        };
        match default_handler {
            Some(name) => {
                set_default_handler(config, name).with_context(|| format!("--default-runtime {name}"))
            }
            None => Ok(()),
        }
    }
}

fn set_default_handler(config: &mut Config, name: &str) -> Result<()> {
    let installed = installed::all_runtimes().into_iter().find(|runtime| runtime.handler == name);

    if config.runs_builtin_runtime() {
        ensure!(config.builtin.oci_runtime.is_none(), "cannot be combined with --oci-runtime");
        let configured = config.builtin.handlers.iter().find(|handler| handler.name == name);
        config.builtin.oci_runtime = Some(match (configured, installed) {
            (Some(handler), _) => handler.program.clone(),
            (None, Some(runtime)) => runtime.program.to_string_lossy().into_owned(),
            (None, None) => {
                bail!("no such runtime is installed; install it, or name it with --runtime-handler")
            }
        });
        return Ok(());
    }

    ensure!(
        !config.containerd_additions.sets_default_runtime(),
        "cannot be combined with default_runtime_name in a containerd drop-in"
    );
    if !config.containerd_additions.defines_runtime(name) {
        // gVisor needs a shim of its own.
        let runtime = installed.filter(|runtime| runtime.handler != "runsc");
        let runtime = runtime
            .context("no such runtime is installed; install it, or define it in a containerd drop-in")?;
        if !config.managed.found.contains(&runtime) {
            config.managed.found.push(runtime);
        }
    }
    config.managed.default_handler = Some(name.to_owned());
    Ok(())
}

fn parse_runtime_name(text: &str) -> Result<String> {
    ensure!(
        api_machinery::names::is_dns1123_label(text).is_empty(),
        "must be a name such as containerd or cri-o"
    );
    Ok(text.to_owned())
}

fn parse_program(text: &str) -> Result<String> {
    // The runtime has another working directory.
    let is_name = !text.is_empty() && !text.contains('/') && !text.starts_with('-');
    ensure!(is_name || text.starts_with('/'), "the program must be a name in PATH or an absolute path");
    Ok(text.to_owned())
}

fn parse_handler(text: &str) -> Result<RuntimeHandler> {
    let (name, program) = text.split_once('=').context("must be of the form NAME=PROGRAM")?;
    ensure!(
        api_machinery::names::is_dns1123_label(name).is_empty(),
        "the name must be a lowercase DNS label, as the handler of a RuntimeClass is"
    );
    Ok(RuntimeHandler { name: name.to_owned(), program: parse_program(program)? })
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches as _;
    use managed_runtime::containerd::additions::ContainerdAdditions;

    use super::*;

    fn apply(line: &str, config: &mut Config) -> Result<()> {
        let command = RuntimeFlags::augment_args(clap::Command::new("skiff").no_binary_name(true));
        RuntimeFlags::from_arg_matches(&command.try_get_matches_from(line.split(' '))?)?.apply(config)
    }

    #[test]
    fn settings_that_the_runtime_would_ignore_are_refused() {
        let data = tempfile::tempdir().expect("a directory");
        let mut config = Config::new("node-1", data.path());
        apply("--container-runtime builtin --runtime-handler a=/opt/a", &mut config).expect("valid");
        assert_eq!(config.builtin.handlers[0].program, "/opt/a");
        let assert_refused = |config: &Config, line: &str, expected: &str| {
            let error = format!("{:#}", apply(line, &mut config.clone()).expect_err(line));
            assert!(error.contains(expected), "{line}: {error}");
        };
        assert_refused(&config, "--container-runtime containerd --oci-runtime crun", "only apply to");
        assert_refused(&config, "--oci-runtime bin/crun", "absolute path");
        assert_refused(&config, "--runtime-handler crun", "of the form");
        assert_refused(&config, "--runtime-handler A=crun", "DNS label");
        assert_refused(
            &config,
            "--container-runtime builtin --runtime-handler a=b --runtime-handler a=c",
            "twice",
        );

        assert_refused(&config, "--container-runtime builtin --default-runtime b", "no such runtime");
        assert_refused(&config, "--container-runtime containerd --default-runtime b", "no such runtime");
        assert_refused(
            &config,
            "--container-runtime builtin --default-runtime b --oci-runtime c",
            "combined",
        );

        let drop_ins = data.path().join("agent/etc/containerd/config.toml.d");
        std::fs::create_dir_all(&drop_ins).expect("a directory");
        std::fs::write(drop_ins.join("a.toml"), "oom_score = 1\n").expect("a file");
        config.containerd_additions = ContainerdAdditions::read(None, false, data.path()).expect("valid");
        assert_refused(&config, "--container-runtime builtin", "a.toml: line 1");
        config.runtime_endpoint = Some("/r.sock".into());
        assert_refused(&config, "--container-runtime containerd", "only one of them");
        assert_refused(&config, "--nonroot-devices", "own configuration");
    }

    #[test]
    fn the_default_runtime_is_a_handler_and_runc_changes_nothing() {
        let data = tempfile::tempdir().expect("a directory");
        for (name, program) in [("a", Some("/opt/a")), ("runc", None)] {
            let mut config = Config::new("node-1", data.path());
            let line =
                format!("--container-runtime builtin --runtime-handler a=/opt/a --default-runtime {name}");
            apply(&line, &mut config).expect("valid");
            assert_eq!(config.builtin.oci_runtime.as_deref(), program);
        }
    }
}
