//! Gives the machine of a restore the settings that it lacks. Its own stay as they are.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use offload::PathExt;
use settings::config_file::{self, DEFAULT_FILE};

use super::adapt::{Adapted, Target, adapt};
use super::files::{Placement, keep_given, write_private};
use super::{
    CONFIG_DIRECTORY, CREDENTIALS_FILE, ENDPOINT_CA, FlagValues, MAX_BYTES, MAX_FILE_BYTES, PASSPHRASE_FILE,
    ServerSettings,
};
use crate::support::{block_on, read_limited};

/// The first line of the file that a restore writes.
const HEADING: &str = "# Written by `skiff snapshot restore`.";
const REHEARSAL_HEADING: &str =
    "# Written by `skiff snapshot restore` without --take-over, which would replace this file.";
/// Its name if the machine has a config.yaml. All other drop-ins take precedence.
const DROP_IN: &str = "00-restored.yaml";

/// This machine's service of `skiff server`. The binary provides this, since it knows the installer and all flags.
#[derive(Clone, Copy)]
pub struct ServerService {
    /// Finds its `--data-dir`.
    pub data_dir: fn() -> Result<Option<PathBuf>>,
    /// Gives it those of these variables that it lacks, even before it is installed.
    pub add_variables: fn(&BTreeMap<String, String>) -> Result<()>,
    /// The long names of all flags that it could have.
    pub flag_names: fn() -> Vec<String>,
}

/// Where a restore writes settings.
pub(crate) struct Destination {
    /// The server's `--config`.
    pub config: PathBuf,
    /// The restore's flags that the server needs too.
    pub given: FlagValues,
    pub service: ServerService,
}

/// A restore, as far as it concerns the settings.
pub(crate) struct Recovery<'a> {
    /// Empty if the snapshot has none.
    pub carried: &'a ServerSettings,
    /// The node on which the snapshot was taken, and all of its Nodes.
    pub former_node: &'a str,
    pub nodes: &'a BTreeSet<String>,
    /// The name that this machine's node would have.
    pub own_node: &'a str,
    pub passphrase: Option<&'a [u8]>,
    pub is_rehearsal: bool,
    /// Whether the machine has been a server of this cluster, and so has its settings.
    pub is_in_place: bool,
}

impl Recovery<'_> {
    /// Volumes are bound to the names of nodes. A machine that is named like any Node takes that one's place, or the next
    /// server to join would find its name in use.
    fn node_name(&self, given: &FlagValues) -> &str {
        if given.contains_key("node-name") || self.nodes.contains(self.own_node) {
            self.own_node
        } else {
            self.former_node
        }
    }
}

fn starts_with(path: &Path, heading: &str) -> bool {
    read_limited(path, MAX_BYTES as u64).is_ok_and(|text| text.starts_with(heading.as_bytes()))
}

impl Destination {
    /// Returns what to tell the administrator. `None` if the machine keeps all of its settings.
    ///
    /// The flags are written last and at once, so an interrupted restore can be repeated.
    pub(crate) fn install(&self, recovery: &Recovery<'_>) -> Result<Option<Vec<String>>> {
        let drop_in = self.config.with_added_extension("d").join(DROP_IN);
        let places = [&self.config, &drop_in];

        let of_rehearsal = places.into_iter().find(|path| starts_with(path, REHEARSAL_HEADING));
        let of_take_over = places.into_iter().find(|path| starts_with(path, HEADING));
        // What a take-over has left on a machine that is a spare by now would give a rehearsal the original's addresses.
        let replaced =
            if recovery.is_rehearsal { of_take_over.filter(|_| !recovery.is_in_place) } else { of_rehearsal };
        let path = match (replaced, of_take_over.or(of_rehearsal)) {
            (Some(path), _) => path,
            _ if recovery.is_in_place => return Ok(None),
            (None, Some(path)) => {
                let path = path.display();
                return Ok(Some(vec![format!(
                    "kept the settings of an earlier restore in {path}; to get this snapshot's, remove that file and \
                     DATA_DIR/server, and restore again"
                )]));
            }
            (None, None) if self.config.lstat().is_err() => &self.config,
            (None, None) => &drop_in,
        };

        let mut own = config_file::values_except(&self.config, replaced.map(PathBuf::as_path))?;
        own.retain(|_, values| values.iter().any(|value| !value.is_empty()));
        let mut adapted = self.adapt(recovery, &own)?;
        let mut notes = self.write_files(recovery, &mut adapted.flags)?;
        notes.extend(self.add_variables(&recovery.carried.variables)?);

        if replaced.is_some() {
            let earlier = if recovery.is_rehearsal { "take-over" } else { "rehearsal" };
            let kept = path.with_added_extension(earlier);
            write_private(&kept, &read_limited(path, MAX_BYTES as u64)?)?;
            notes.push(format!("the settings of the earlier {earlier} are in {}", kept.display()));
        }
        if !adapted.flags.is_empty() || replaced.is_some() {
            anyhow::ensure!(replaced.is_some() || path.lstat().is_err(), "{} is in the way", path.display());
            write_private(path, render(&adapted, recovery.is_rehearsal)?.as_bytes())?;
            let names = Vec::from_iter(adapted.flags.keys().map(String::as_str));
            notes.push(format!("wrote {} with {}", path.display(), names.join(", ")));
        }

        if !self.has_default_config() {
            notes.push(format!("the server needs --config {}", self.config.display()));
        }
        notes.append(&mut adapted.notes);
        Ok(Some(notes))
    }

    fn adapt(&self, recovery: &Recovery<'_>, own: &FlagValues) -> Result<Adapted> {
        let mut given = self.given.clone();
        let node = recovery.node_name(&given);
        let hostname = host::system::machine().context("cannot read the hostname")?.hostname.to_lowercase();
        if node != hostname || node != recovery.own_node {
            given.insert("node-name".to_owned(), vec![node.to_owned()]);
        }

        let links = block_on(host::network::links::all()).context("cannot list the network interfaces")?;
        let target = Target {
            own,
            given: &given,
            is_rehearsal: recovery.is_rehearsal,
            is_same_node: node == recovery.former_node,
            known_flags: &(self.service.flag_names)(),
            interfaces: &Vec::from_iter(links.into_iter().map(|link| link.name)),
            has_address: &host::network::links::can_bind,
            // If that cannot be told, the start reports it.
            is_on_link: &|address| {
                !host::network::links::attached_to(address).is_ok_and(|links| links.is_empty())
            },
        };

        let mut adapted = adapt(&recovery.carried.flags, &target);
        if !own.contains_key("node-name") {
            adapted.notes.push(format!("this machine will be node {node}"));
        }
        Ok(adapted)
    }

    /// Writes the snapshot's files and the restore's secrets, and points the flags to them.
    fn write_files(&self, recovery: &Recovery<'_>, flags: &mut FlagValues) -> Result<Vec<String>> {
        // The parent of another file may be /etc, where a snapshot must not choose names.
        let directory = if self.has_default_config() {
            PathBuf::from(CONFIG_DIRECTORY)
        } else {
            self.config.with_added_extension("files")
        };
        let secrets = self.take_secrets(flags, recovery.passphrase, &directory)?;

        let carried = recovery.carried;
        let mut placement = Placement::new(&directory, &carried.files);
        for name in [CREDENTIALS_FILE, ENDPOINT_CA] {
            if flags.get(name) != carried.flags.get(name) {
                carried.flags.get(name).into_iter().flatten().for_each(|path| placement.forget(path));
            }
        }
        placement.relocate_flags(flags);
        placement.write()?;

        for Secret { flag, name, contents } in secrets {
            flags.insert(flag.to_owned(), vec![keep_given(&directory, name, &contents)?]);
        }

        let mut notes = placement.notes;
        let missing =
            Vec::from_iter(carried.left_out.iter().filter(|path| !Path::new(path).is_present()).cloned());
        if !missing.is_empty() {
            notes.push(format!(
                "put back these files, which the snapshot does not have: {}",
                missing.join(", ")
            ));
        }
        if self.given.contains_key("etcd-s3-session-token") {
            notes.push(
                "S3's credentials are temporary; replace them before they expire, or backups will fail"
                    .to_owned(),
            );
        }
        Ok(notes)
    }

    /// Takes the flags away whose given secrets need a lasting file.
    fn take_secrets(
        &self,
        flags: &mut FlagValues,
        passphrase: Option<&[u8]>,
        directory: &Path,
    ) -> Result<Vec<Secret>> {
        let mut secrets = Vec::new();
        for (flag, name) in [
            (PASSPHRASE_FILE, "snapshot-passphrase"),
            (CREDENTIALS_FILE, "s3-credentials"),
            (ENDPOINT_CA, "s3-ca.pem"),
        ] {
            let Some(path) = self.given.get(flag).and_then(|values| values.first()).map(Path::new) else {
                continue;
            };
            if path.starts_with(directory) || flags.remove(flag).is_none() {
                continue;
            }

            let contents = match passphrase {
                // A pipe can be read only once.
                Some(passphrase) if flag == PASSPHRASE_FILE => [passphrase, b"\n"].concat(),
                _ => read_limited(path, MAX_FILE_BYTES)?,
            };
            secrets.push(Secret { flag, name, contents });
        }

        // `skiff install` refuses keys in its environment unless a file takes precedence, and the shell may still have them.
        let mut profile = String::new();
        for (flag, key) in [
            ("etcd-s3-access-key", "aws_access_key_id"),
            ("etcd-s3-secret-key", "aws_secret_access_key"),
            ("etcd-s3-session-token", "aws_session_token"),
        ] {
            if let Some(values) = flags.remove(flag) {
                writeln!(profile, "{key} = {}", values.concat())?;
            }
        }
        let has_file = flags.contains_key(CREDENTIALS_FILE)
            || secrets.iter().any(|secret| secret.flag == CREDENTIALS_FILE);
        if !profile.is_empty() && !has_file {
            let contents = format!("[default]\n{profile}").into_bytes();
            secrets.push(Secret { flag: CREDENTIALS_FILE, name: "s3-credentials", contents });
        }
        Ok(secrets)
    }

    fn add_variables(&self, variables: &BTreeMap<String, String>) -> Result<Option<String>> {
        if variables.is_empty() {
            return Ok(None);
        }
        if self.has_default_config() {
            return (self.service.add_variables)(variables).map(|()| None);
        }

        let names = Vec::from_iter(variables.keys().map(String::as_str));
        Ok(Some(format!("the server also had the variables {}", names.join(", "))))
    }

    fn has_default_config(&self) -> bool {
        self.config == Path::new(DEFAULT_FILE)
    }
}

/// A file that the restore was given.
struct Secret {
    flag: &'static str,
    /// Its name among the settings.
    name: &'static str,
    contents: Vec<u8>,
}

/// The text of config.yaml.
pub(super) fn render(adapted: &Adapted, is_rehearsal: bool) -> Result<String> {
    let mut text = format!("{}\n", if is_rehearsal { REHEARSAL_HEADING } else { HEADING });
    for (name, values) in &adapted.flags {
        writeln!(text, "{name}: {}", render_values(values))?;
    }

    if !adapted.left_out.is_empty() {
        text += "\n# The snapshot's server also had:\n";
    }
    for (name, values) in &adapted.left_out {
        writeln!(text, "# {name}: {}", render_values(values))?;
    }
    Ok(text)
}

fn render_values(values: &[String]) -> String {
    match values {
        [only] if only == "true" || only == "false" => only.clone(),
        [only] => quote(only),
        _ => format!("[{}]", Vec::from_iter(values.iter().map(|value| quote(value))).join(", ")),
    }
}

fn quote(value: &str) -> String {
    api_machinery::yaml_writer::to_line(&value.into())
}
