//! The flags and variables with which a service is installed, whether or not it runs.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use settings::command_line::Origin;
use settings::config_file;

use crate::environment::{self, EnvironmentFile};
use crate::processes::{data_dir_of, path_flag_value};
use crate::service::{ParseService, ROLES, Service, UNIT_DIRECTORY, unit_name};
use crate::{openrc, units};

/// What the files of systemd or OpenRC say about a role.
pub(crate) struct Installed {
    /// Without the program's name. `None` if the role is not installed.
    pub command: Option<Vec<String>>,
    pub environment: EnvironmentFile,
}

impl Installed {
    pub fn read(root: &Path, role: &str) -> Result<Installed> {
        if openrc::manages(root) {
            let script = read_if_present(&root.join(openrc::script_file(role)))?;
            let environment = EnvironmentFile::read(root.join(openrc::environment_file(role)))?;
            return Ok(Installed { command: script.as_deref().map(openrc::read_arguments), environment });
        }

        let unit = read_if_present(&root.join(UNIT_DIRECTORY).join(unit_name(role)))?;
        let command = unit.as_deref().and_then(units::read_command);
        let command = command.map(|words| words.into_iter().skip(1).collect());
        Ok(Installed { command, environment: EnvironmentFile::read(root.join(environment::file(role)))? })
    }

    /// The command, with the `--data-dir` and `--cgroup-root` that its variables or a configuration file of its own give it.
    ///
    /// Fails if only that file could name the data directory and cannot be read, since the default may be another installation's.
    fn command_with_locations(&self, is_data_dir_given: bool) -> Result<Option<Vec<String>>> {
        let Some(mut command) = self.command.clone() else { return Ok(None) };
        if data_dir_of(&command).is_none() {
            command.extend(self.variable("SKIFF_DATA_DIR").map(|value| format!("--data-dir={value}")));
        }

        let file = path_flag_value(&command, &["--config", "-c"]);
        let file = file.or_else(|| self.variable(config_file::VARIABLE).map(PathBuf::from));
        let Some(file) = file else { return Ok(Some(command)) };
        let knows_data_dir = is_data_dir_given || data_dir_of(&command).is_some();

        // Of several words for one flag, the first is taken.
        for key in ["data-dir", "cgroup-root"] {
            match config_file::value(Some(&file), key) {
                Ok(value) => command.extend(value.map(|value| format!("--{key}={value}"))),
                Err(error) if knows_data_dir => tracing::warn!("cannot read the service's {key}: {error:#}"),
                Err(error) => {
                    return Err(error.context("cannot find the service's data directory; pass --data-dir"));
                }
            }
        }
        Ok(Some(command))
    }

    /// The settings with which the service would start. `None` if the role is not installed.
    pub fn parse(&self, parse: ParseService) -> Result<Option<Service>> {
        let mut origin = Origin { environment: Default::default(), directory: "/".into(), root: "/".into() };
        self.add_variables_to(&mut origin);
        self.command.as_ref().map(|command| parse(command, &origin)).transpose()
    }

    fn variable(&self, name: &str) -> Option<String> {
        let (_, value) = self.environment.variables().filter(|(other, _)| *other == name).last()?;
        (!value.is_empty()).then_some(value)
    }

    /// Adds the service's variables that `origin` lacks. A token is left out, since it would be taken for a new one.
    pub fn add_variables_to(&self, origin: &mut Origin) {
        let own = std::mem::take(&mut origin.environment);
        for (name, value) in self.environment.variables() {
            if settings::supervised::is_setting(name) && name != "SKIFF_TOKEN" {
                origin.environment.insert(name.into(), value.into());
            }
        }
        origin.environment.extend(own);
    }
}

/// The data directory of the installed service, unless that is the default or is set in config.yaml.
pub fn installed_data_dir() -> Result<Option<PathBuf>> {
    Ok(data_dir_of(&installed_arguments(false)?.unwrap_or_default()))
}

/// Gives the server's service the variables that it lacks. `skiff install` keeps them.
pub fn add_server_variables(variables: &BTreeMap<String, String>) -> Result<()> {
    let mut environment = Installed::read(Path::new("/"), "server")?.environment;
    for (name, value) in variables {
        if !environment.variables().any(|(other, _)| other == name) {
            environment.set(name, value);
        }
    }
    environment.write()
}

/// The arguments of the one installed service. `None` if there is none, or one of each role.
pub(crate) fn installed_arguments(is_data_dir_given: bool) -> Result<Option<Vec<String>>> {
    let mut roles = Vec::new();
    for role in ROLES {
        if units::read_installed(role)?.is_some() || openrc::has_script(Path::new("/"), role) {
            roles.push(role);
        }
    }

    let [role] = roles.as_slice() else { return Ok(None) };
    let installed = Installed::read(Path::new("/"), role);
    match installed.and_then(|installed| installed.command_with_locations(is_data_dir_given)) {
        // Only root can read the service's variables, or its data.
        Err(error) if config_file::is_forbidden(&error) => Ok(None),
        command => command,
    }
}

fn read_if_present(path: &Path) -> Result<Option<String>> {
    match offload::fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        read => read.map(Some).with_context(|| format!("cannot read {}", path.display())),
    }
}
