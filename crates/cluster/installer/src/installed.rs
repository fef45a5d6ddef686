//! The flags and variables with which a service is installed, whether or not it runs.

use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context as _, Result};
use settings::command_line::Origin;

use crate::environment::{self, EnvironmentFile};
use crate::service::{UNIT_DIRECTORY, unit_name};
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

fn read_if_present(path: &Path) -> Result<Option<String>> {
    match offload::fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        read => read.map(Some).with_context(|| format!("cannot read {}", path.display())),
    }
}
