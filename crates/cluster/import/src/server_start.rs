//! Validates the first server's settings and files with the code of its start, while the old cluster still runs.

use std::path::Path;

use anyhow::Result;
use futures::future::LocalBoxFuture;

use crate::concerns::Concern;
use crate::configuration::Configuration;
use crate::machine::{K3S_REGISTRIES, Machine};
use crate::report::Report;

const PRIVATE_REGISTRY: &str = "private-registry";

/// The flags of `skiff server` to validate.
#[derive(Debug, PartialEq, Eq)]
pub enum Settings {
    /// Without this machine's `config.yaml`.
    Flags(Vec<String>),
    /// With the file that `--config` names.
    WithConfigFile(Vec<String>),
    /// Only the components' arguments, since the others depend on the machine's addresses.
    OfOtherMachine(Vec<String>),
}

/// What a start would say.
pub struct Verdict {
    /// Why it would fail.
    pub outcome: Result<()>,
    /// What it would log.
    pub warnings: Vec<String>,
}

/// Validates a server's flags, and the files that they name.
pub type CheckSettings = fn(Settings) -> LocalBoxFuture<'static, Verdict>;

/// Adds what would stop the start, and its warnings.
pub(crate) async fn check(report: &mut Report, machine: &Machine, data_dir: &Path, validate: CheckSettings) {
    let data_dir = std::path::absolute(data_dir).unwrap_or_else(|_| data_dir.to_owned());
    let mut errors = Vec::new();

    for settings in list_settings(&report.configurations[0], machine, &data_dir) {
        let source = match settings {
            Settings::WithConfigFile(_) => machine.skiff_config.display().to_string(),
            Settings::Flags(_) | Settings::OfOtherMachine(_) => "k3s's flags".to_owned(),
        };
        let Verdict { outcome, warnings } = validate(settings).await;
        for warning in warnings {
            if !report.start_warnings.contains(&warning) {
                report.start_warnings.push(warning);
            }
        }

        let Err(error) = outcome else { continue };
        let error = format!("{error:#}").replace('\n', "; ");
        if !errors.contains(&error) {
            report.concerns.push(Concern::new(
                format!("With {source}, a server would not start on this machine: {error}."),
                "Correct or remove that entry of the configuration, and run skiff check-config --before-import.",
            ));
            errors.push(error);
        }
    }
}

/// The server will start with Skiff's `config.yaml`. Until that has k3s's settings, those are what the user will put there.
fn list_settings(derived: &Configuration, machine: &Machine, data_dir: &Path) -> Vec<Settings> {
    let derived_flags = |is_wanted: fn(&str) -> bool| {
        let wanted = derived.settings.iter().filter(|(key, _)| is_wanted(key));
        Vec::from_iter(
            wanted.flat_map(|(key, values)| values.iter().map(move |value| format!("--{key}={value}"))),
        )
    };
    if !machine.is_first_server {
        return vec![Settings::OfOtherMachine(derived_flags(|key| key.ends_with("-arg")))];
    }

    let machine_flags = |settings: &crate::machine::Settings| {
        let mut flags = vec![format!("--data-dir={}", data_dir.display())];
        // `skiff import --files` will copy it.
        if machine.lacks_registries && !settings.contains_key(PRIVATE_REGISTRY) {
            flags.push(format!("--{PRIVATE_REGISTRY}=/{K3S_REGISTRIES}"));
        }
        flags
    };

    let mut all = Vec::new();
    let has_file = machine.is_skiff_config_unreadable || !machine.skiff_settings.is_empty();
    if has_file {
        let config =
            std::path::absolute(&machine.skiff_config).unwrap_or_else(|_| machine.skiff_config.clone());
        let mut flags = machine_flags(&machine.skiff_settings);
        flags.push(format!("--config={}", config.display()));
        all.push(Settings::WithConfigFile(flags));
    }
    if !has_file || !derived.keys_missing_from(&machine.skiff_settings).is_empty() {
        // S3 lacks its secret keys, which the user has yet to copy.
        let flags = derived_flags(|key| !key.starts_with("etcd-s3"));
        all.push(Settings::Flags([flags, machine_flags(&derived.settings)].concat()));
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_config_file_is_validated_and_so_are_the_flags_that_it_still_lacks() {
        let settings = |key: &str| [(key.to_owned(), vec!["/r".to_owned()])].into();
        let derived = Configuration { settings: settings(PRIVATE_REGISTRY), ..Configuration::default() };
        let list = |skiff_settings| {
            let machine = Machine {
                is_first_server: true,
                skiff_config: "/c".into(),
                skiff_settings,
                ..Machine::default()
            };
            list_settings(&derived, &machine, Path::new("/d"))
        };
        let flags = || Settings::Flags(vec!["--private-registry=/r".into(), "--data-dir=/d".into()]);
        let file = || Settings::WithConfigFile(vec!["--data-dir=/d".into(), "--config=/c".into()]);

        assert_eq!(list([].into()), [flags()]);
        assert_eq!(list(settings("resolv-conf")), [file(), flags()]);
        assert_eq!(list(settings(PRIVATE_REGISTRY)), [file()]);
    }
}
