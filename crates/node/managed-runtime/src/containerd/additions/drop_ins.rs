//! Drop-in files for containerd's configuration: reading them, and refusing what would break the node.

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use host::process::{Command, LinuxRunner, ProcessError, Runner as _};
use image_store::registries::read_text;
use offload::PathExt;
use small_code::CollectBTree;

use super::toml_text::{self, CRI, Document, Key, dotted_key};

/// Where k3s has them, below the data directory.
const PARENT: &str = "agent/etc/containerd";
const DIRECTORIES: [&str; 2] = ["config.toml.d", "config-v3.toml.d"];
const TEMPLATES: [&str; 2] = ["config.toml.tmpl", "config-v3.toml.tmpl"];
const MAX_SETTINGS: usize = 1000;

pub(super) const SYSTEMD_CGROUP: &str = "SystemdCgroup";
const RUNC_SHIM: &str = "\"io.containerd.runc.v2\"";

/// Settings that Skiff depends on, at the top level and in the CRI plugin.
const RESERVED: [&[&str]; 5] =
    [&["root"], &["state"], &["imports"], &["disabled_plugins"], &["grpc", "address"]];
const RESERVED_IN_CRI: [&[&str]; 10] = [
    &["sandbox_image"],
    &["netns_mounts_under_state_dir"],
    &["stream_server_address"],
    &["stream_server_port"],
    &["enable_tls_streaming"],
    &["systemd_cgroup"],
    &["containerd", "snapshotter"],
    &["cni", "bin_dir"],
    &["cni", "bin_dirs"],
    &["cni", "conf_dir"],
];

/// One setting of a drop-in. It is displayed as its location and key.
#[derive(Clone)]
pub(super) struct DropInSetting {
    file: PathBuf,
    line: usize,
    pub key: Key,
    pub value: String,
}

impl fmt::Display for DropInSetting {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}: line {}: {}", self.file.display(), self.line, dotted_key(&self.key))
    }
}

impl DropInSetting {
    /// Whether this is the CRI plugin's setting `path`.
    pub fn is_cri(&self, path: &[&str]) -> bool {
        in_cri(&self.key).is_some_and(|rest| rest == path)
    }
}

impl super::ContainerdAdditions {
    /// Whether a drop-in defines this handler.
    pub fn defines_runtime(&self, name: &str) -> bool {
        let key = runtime_key(name, &["runtime_type"]);
        self.drop_ins.iter().any(|setting| setting.key == key)
    }

    /// Whether a drop-in chooses the handler of pods without a RuntimeClass.
    pub fn sets_default_runtime(&self) -> bool {
        self.drop_ins.iter().any(|setting| setting.is_cri(&["containerd", "default_runtime_name"]))
    }
}

/// The rest of a key in the CRI plugin's section.
fn in_cri(key: &[String]) -> Option<Vec<&str>> {
    let key: Vec<&str> = key.iter().map(String::as_str).collect();
    key.strip_prefix(&["plugins", CRI]).map(<[_]>::to_vec)
}

pub(super) fn runtime_key(runtime: &str, rest: &[&str]) -> Key {
    let table = ["plugins", CRI, "containerd", "runtimes", runtime];
    table.iter().chain(rest).map(|part| (*part).to_owned()).collect()
}

/// The `SystemdCgroup` option of each runtime that sets it or uses the runc shim.
pub(super) fn cgroup_driver_keys(document: &Document) -> BTreeSet<Key> {
    let mut keys = BTreeSet::new();
    for (key, value) in document {
        let runtime = match in_cri(key).unwrap_or_default()[..] {
            ["containerd", "runtimes", name, "options", SYSTEMD_CGROUP] => name,
            ["containerd", "runtimes", name, "runtime_type"] if value == RUNC_SHIM => name,
            _ => continue,
        };
        keys.insert(runtime_key(runtime, &["options", SYSTEMD_CGROUP]));
    }
    keys
}

fn list_drop_in_files(data_dir: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for directory in DIRECTORIES.map(|name| data_dir.join(PARENT).join(name)) {
        for path in node_files::files::list(&directory).with_context(|| directory.display().to_string())? {
            let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
            if name.ends_with(".toml") && !name.starts_with('.') {
                files.push(path);
            }
        }
    }
    Ok(files)
}

/// The settings of all drop-ins, in the names of configuration version 2.
pub(super) fn read(data_dir: &Path) -> Result<Vec<DropInSetting>> {
    let parent = data_dir.join(PARENT);
    if let Some(template) = TEMPLATES.map(|name| parent.join(name)).into_iter().find(|path| path.is_present())
    {
        let directory = parent.join(DIRECTORIES[0]);
        bail!(
            "{}: templates are not supported; put the added settings in {}",
            template.display(),
            directory.display()
        );
    }

    let mut settings = Vec::new();
    for file in list_drop_in_files(data_dir)? {
        let parsed = read_text(&file).and_then(|text| toml_text::parse(&text));
        for setting in parsed.with_context(|| file.display().to_string())? {
            let mut setting = DropInSetting {
                file: file.clone(),
                line: setting.line,
                key: setting.key,
                value: setting.value,
            };

            if setting.key == ["version"] {
                ensure!(["2", "3"].contains(&setting.value.as_str()), "{setting}: must be 2 or 3");
                continue;
            }
            if setting.key.len() > 2 && setting.key[..2] == ["plugins", "io.containerd.cri.v1.runtime"] {
                setting.key[1] = CRI.to_owned();
            }

            if let Some(reason) = why_forbidden(&setting.key) {
                bail!("{setting}: {reason}");
            }
            settings.push(setting);
            ensure!(settings.len() <= MAX_SETTINGS, "{}: more than {MAX_SETTINGS} settings", file.display());
        }
    }

    check_consistency(&settings)?;
    Ok(settings)
}

fn why_forbidden(key: &[String]) -> Option<String> {
    let parts: Vec<&str> = key.iter().map(String::as_str).collect();
    let cri = in_cri(key).unwrap_or_default();
    let overlaps = |key: &[&str], reserved: &[&str]| {
        !key.is_empty() && (key.starts_with(reserved) || reserved.starts_with(key))
    };
    if RESERVED.iter().any(|reserved| overlaps(&parts, reserved))
        || RESERVED_IN_CRI.iter().any(|reserved| overlaps(&cri, reserved))
    {
        return Some("Skiff manages this setting; remove it".to_owned());
    }

    match (&parts[..], &cri[..]) {
        (_, ["registry", "mirrors" | "configs" | "auths", ..]) => {
            Some("set this in registries.yaml".to_owned())
        }
        (["version", ..] | ["plugins"] | ["plugins", _], _)
        | (_, ["registry"] | ["containerd", "runtimes"] | ["containerd", "runtimes", _])
        | (_, ["containerd", "runtimes", _, "options"]) => Some("invalid type".to_owned()),
        (["plugins", "io.containerd.cri.v1.images", ..], _) => {
            Some(format!("write this setting as in configuration version 2, below plugins.{CRI:?}"))
        }
        (["plugins", name, ..], _) if !name.contains('.') => {
            Some(format!("use the plugin's full name, such as {CRI:?}"))
        }
        _ => None,
    }
}

/// Checks what containerd would only refuse once the running one has been stopped.
fn check_consistency(settings: &[DropInSetting]) -> Result<()> {
    let is_defined = |name: &str| {
        let key = runtime_key(name, &["runtime_type"]);
        name == "runc" || settings.iter().any(|setting| setting.key == key)
    };

    for setting in settings {
        let is_below =
            |other: &&DropInSetting| other.key != setting.key && other.key.starts_with(&setting.key);
        if let Some(other) = settings.iter().find(is_below) {
            bail!("{setting}: conflicts with the table of {other}");
        }

        match in_cri(&setting.key).unwrap_or_default()[..] {
            ["containerd", "runtimes", name, ..] => {
                ensure!(is_defined(name), "{setting}: runtime {name:?} has no runtime_type");
            }
            ["containerd", "default_runtime_name"] => {
                let name = setting.value.trim_matches('"');
                ensure!(is_defined(name), "{setting}: no drop-in defines the runtime {name:?}");
            }
            _ => {}
        }
    }
    Ok(())
}

/// Has containerd decode the settings. Returns a warning for each one that it does not know.
pub(super) async fn verify(settings: &[DropInSetting], program: &Path) -> Result<Vec<String>> {
    if settings.is_empty() {
        return Ok(Vec::new());
    }

    let known = match dump_config(settings, program).await? {
        ConfigDump::Accepted(text) => {
            toml_text::parse(&text).map_err(|error| anyhow!("containerd config dump: {error}"))?
        }
        ConfigDump::Rejected { message } => {
            // Its messages do not name the setting.
            for setting in settings {
                if let ConfigDump::Rejected { message } =
                    dump_config(std::slice::from_ref(setting), program).await?
                {
                    bail!("{setting}: {message}");
                }
            }
            bail!("invalid containerd drop-ins: {message}");
        }
    };

    // containerd 2 moves settings to other plugins, so only their last names are comparable.
    let known: BTreeSet<_> = known.iter().filter_map(|setting| setting.key.last()).collect_btree();
    let unknown =
        settings.iter().filter(|setting| !setting.key.last().is_some_and(|name| known.contains(name)));
    Ok(unknown.map(|setting| format!("{setting}: this version of containerd ignores the setting")).collect())
}

enum ConfigDump {
    /// The configuration as containerd understands it.
    Accepted(String),
    Rejected {
        message: String,
    },
}

/// Runs `containerd config dump` on a file with only these settings.
async fn dump_config(settings: &[DropInSetting], program: &Path) -> Result<ConfigDump> {
    let mut document: Document =
        settings.iter().map(|setting| (setting.key.clone(), setting.value.clone())).collect_btree();
    document.insert(vec!["version".to_owned()], "2".to_owned());

    // A file, because containerd 2 reads it twice.
    let file = settings[0].file.with_file_name(format!(".verify-{}", std::process::id()));
    host::files::write_atomic(&file, toml_text::render(&document).as_bytes(), 0o600)
        .with_context(|| format!("cannot write {}", file.display()))?;

    let command = Command::new(program).args(["--config"]).args([&file]).args(["config", "dump"]);
    let output = LinuxRunner.run(&command).await;
    node_files::files::remove_file(&file).with_context(|| format!("cannot remove {}", file.display()))?;

    match output {
        Ok(output) => Ok(ConfigDump::Accepted(String::from_utf8_lossy(&output.stdout).into_owned())),
        Err(ProcessError::Failed { stderr, .. }) => {
            Ok(ConfigDump::Rejected { message: stderr.lines().last().unwrap_or_default().to_owned() })
        }
        Err(error) => Err(error).context("cannot check the containerd drop-ins"),
    }
}
