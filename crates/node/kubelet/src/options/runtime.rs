//! The flags that choose and configure the container runtime that a node runs.

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;

use crate::config::{Config, RuntimeHandler, RuntimeKind};
use crate::managed_runtime::choice;

/// The container runtime flags of a node.
#[derive(Args, Clone, Debug)]
pub struct RuntimeFlags {
    /// Container runtime to run, which the node remembers; a new node defaults to containerd if that is installed with
    /// runc and the CNI plugins, and otherwise to builtin
    #[arg(long, value_enum, env = "SKIFF_CONTAINER_RUNTIME", value_name = "RUNTIME")]
    pub container_runtime: Option<RuntimeKind>,
    /// OCI runtime, such as runc or crun, with which the built-in runtime starts pods that have no RuntimeClass
    #[arg(long, value_name = "PROGRAM", value_parser = parse_program)]
    pub oci_runtime: Option<String>,
    /// OCI runtime for a RuntimeClass handler of the built-in runtime; runc, crun and runsc are found in PATH without it
    #[arg(long, value_name = "NAME=PROGRAM", value_parser = parse_handler)]
    pub runtime_handler: Vec<RuntimeHandler>,
}

impl RuntimeFlags {
    /// The runtime that the node would run. `config` must have its data directory and pod network.
    pub fn choose(&self, config: &Config) -> Result<RuntimeKind> {
        match self.container_runtime {
            Some(kind) => Ok(kind),
            None => Ok(choice::default_runtime(config)?),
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
        Ok(())
    }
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

    use super::*;
    use crate::containerd_config::ContainerdAdditions;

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
            let error = apply(line, &mut config.clone()).expect_err(line).to_string();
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

        let drop_ins = data.path().join("agent/etc/containerd/config.toml.d");
        std::fs::create_dir_all(&drop_ins).expect("a directory");
        std::fs::write(drop_ins.join("a.toml"), "oom_score = 1\n").expect("a file");
        config.containerd_additions = ContainerdAdditions::read(None, false, data.path()).expect("valid");
        assert_refused(&config, "--container-runtime builtin", "a.toml: line 1");
        config.runtime_endpoint = Some("/r.sock".into());
        assert_refused(&config, "--container-runtime containerd", "only one of them");
    }
}
