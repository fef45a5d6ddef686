//! Reads what the API does not show: the files of k3s and of Skiff on this machine.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Read as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use offload::{PathExt, fs};
use settings::config_file::{self, Dialect};

use crate::arguments::Argument;

pub const K3S_DATA_DIR: &str = "/var/lib/rancher/k3s";
pub const K3S_REGISTRIES: &str = "etc/rancher/k3s/registries.yaml";
pub const SKIFF_REGISTRIES: &str = "etc/skiff/registries.yaml";

/// The files from which k3s's unit or OpenRC script takes its environment.
const K3S_ENVIRONMENT: [&str; 4] =
    ["etc/default/k3s", "etc/sysconfig/k3s", "etc/systemd/system/k3s.service.env", "etc/rancher/k3s/k3s.env"];
const SKIFF_ENVIRONMENT: &str = "etc/systemd/system/skiff-server.service.env";
const MAX_ENVIRONMENT_BYTES: u64 = 1 << 20;
const MAX_DIRECTORY_ENTRIES: usize = 1000;

/// k3s has these profiles in the kubelet's directory, which the move puts aside.
const SECCOMP: &str = "agent/seccomp";

/// The directories of k3s's data directory into which users put files, each with the prefixes of k3s's own files there.
const USER_DIRECTORIES: [(&str, &str); 8] = [
    (SECCOMP, ""),
    (
        "server/manifests",
        "ccm.yaml coredns.yaml gateway-api-crd.yaml local-storage.yaml metrics-server rolebindings.yaml runtimes.yaml traefik.yaml",
    ),
    ("server/static", "charts"),
    ("server/static/charts", "gateway-api-crd- traefik-"),
    ("agent/images", "k3s-airgap-images"),
    ("agent/pod-manifests", ""),
    ("agent/etc/kubelet.conf.d", "00-k3s-defaults.conf 10-cli-config.conf 20-cli-config-dir"),
    ("agent/etc/containerd", "certs.d"),
];

/// The values of a `config.yaml`, by key.
pub type Settings = BTreeMap<String, Vec<String>>;

/// Where the files are.
pub struct Locations<'a> {
    pub root: &'a Path,
    pub k3s_data_dir: &'a Path,
    pub skiff_data_dir: &'a Path,
    pub skiff_config: &'a Path,
}

/// A user's files in one directory of k3s that Skiff's lacks.
pub struct UncopiedFiles {
    /// Below the data directories.
    pub directory: &'static str,
    pub paths: Vec<String>,
}

/// What was found on this machine.
#[derive(Default)]
pub struct Machine {
    pub has_k3s: bool,
    /// False if k3s has recorded that the first server is another machine.
    pub is_first_server: bool,
    /// From k3s's `config.yaml` and environment files.
    pub k3s_arguments: Vec<Argument>,
    /// `TZ` in k3s's environment files.
    pub k3s_time_zone: Option<String>,
    pub skiff_config: PathBuf,
    pub skiff_settings: Settings,
    /// If so, nothing is known about what the file lacks.
    pub is_skiff_config_unreadable: bool,
    /// The names of k3s's proxy and S3 variables that Skiff's service would lack. Their values may be secret.
    pub missing_variables: Vec<String>,
    pub lacks_registries: bool,
    pub uncopied: Vec<UncopiedFiles>,
    /// The errors of files that exist and cannot be read.
    pub unreadable: Vec<String>,
}

impl Machine {
    pub fn read(locations: &Locations<'_>) -> Machine {
        let root = locations.root;
        let mut machine = Machine {
            has_k3s: locations.k3s_data_dir.is_present() || root.join("etc/rancher/k3s").is_present(),
            skiff_config: locations.skiff_config.to_owned(),
            lacks_registries: may_exist(&root.join(K3S_REGISTRIES))
                && !may_exist(&root.join(SKIFF_REGISTRIES)),
            ..Machine::default()
        };

        for step in [
            Self::read_environment,
            Self::read_skiff_settings,
            Self::read_k3s_settings,
            Self::find_uncopied_files,
        ] {
            if let Err(error) = step(&mut machine, locations) {
                machine.unreadable.push(format!("{error:#}"));
            }
        }
        machine
    }

    fn read_skiff_settings(&mut self, locations: &Locations<'_>) -> Result<()> {
        let settings = config_file::values(locations.skiff_config, Dialect::Skiff);
        self.is_skiff_config_unreadable = settings.is_err();
        self.skiff_settings = settings?;
        Ok(())
    }

    fn read_k3s_settings(&mut self, locations: &Locations<'_>) -> Result<()> {
        for (name, values) in
            config_file::values(&locations.root.join("etc/rancher/k3s/config.yaml"), Dialect::K3s)?
        {
            for value in values {
                self.k3s_arguments.push(Argument::new(&name, &value));
            }
        }
        Ok(())
    }

    fn read_environment(&mut self, locations: &Locations<'_>) -> Result<()> {
        let own = read_variables(&locations.root.join(SKIFF_ENVIRONMENT))?;

        for file in K3S_ENVIRONMENT {
            for (name, value) in read_variables(&locations.root.join(file))? {
                self.k3s_arguments.extend(Argument::from_variable(&name, &value));
                if name == "TZ" {
                    self.k3s_time_zone = Some(settings::time_zone::name_in(&value));
                }

                let is_needed = name.to_uppercase().ends_with("_PROXY") || name.starts_with("AWS_");
                if is_needed && !value.is_empty() && !own.contains_key(&name) {
                    self.missing_variables.push(name);
                }
            }
        }
        Ok(())
    }

    fn find_uncopied_files(&mut self, locations: &Locations<'_>) -> Result<()> {
        for (directory, packaged) in USER_DIRECTORIES {
            let source = match directory {
                SECCOMP => locations.root.join("var/lib/kubelet/seccomp"),
                _ => locations.k3s_data_dir.join(directory),
            };
            let failed = || format!("cannot read {}", source.display());
            let entries = match fs::read_dir(&source) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                entries => entries.with_context(failed)?,
            };

            let mut paths = Vec::new();
            for entry in entries.take(MAX_DIRECTORY_ENTRIES) {
                let name = entry.with_context(failed)?.file_name().to_string_lossy().into_owned();
                let is_generated = name.starts_with('.') || name == "config.toml";
                let is_packaged = packaged.split_whitespace().any(|prefix| name.starts_with(prefix));
                if !is_generated
                    && !is_packaged
                    && !locations.skiff_data_dir.join(directory).join(&name).is_present()
                {
                    paths.push(source.join(name).display().to_string());
                }
            }
            if !paths.is_empty() {
                self.uncopied.push(UncopiedFiles { directory, paths });
            }
        }
        Ok(())
    }
}

/// A file in a directory that this user may not enter is not known to be missing.
fn may_exist(path: &Path) -> bool {
    !path.lstat().is_err_and(|error| error.kind() == ErrorKind::NotFound)
}

/// The assignments of an environment file, which may be missing.
fn read_variables(path: &Path) -> Result<BTreeMap<String, String>> {
    let mut bytes = Vec::new();
    match fs::File::open(path).and_then(|file| file.take(MAX_ENVIRONMENT_BYTES).read_to_end(&mut bytes)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(BTreeMap::new()),
        read => read.with_context(|| format!("cannot read {}", path.display()))?,
    };

    let mut variables = BTreeMap::new();
    for line in String::from_utf8_lossy(&bytes).trim_start_matches('\u{feff}').lines() {
        let line = line.trim().trim_start_matches("export ");
        if let Some((name, value)) = line.split_once('=')
            && !line.starts_with(['#', ';'])
        {
            variables.insert(name.trim().to_owned(), value.trim().trim_matches(['"', '\'']).to_owned());
        }
    }
    Ok(variables)
}
