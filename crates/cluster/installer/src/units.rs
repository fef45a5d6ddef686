//! The systemd units of a role: the service, one that stops the pods at a shutdown, and one that retries after a missing disk.
//!
//! Skiff keeps a marked block at the top of two sections of the service current. Everything else in that file is written once, so
//! an administrator's edits stay and, coming later, override the blocks. Drop-ins are never touched.

use std::ffi::OsStr;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use offload::PathExt;

use crate::processes::{DATA_DIR, data_dir_of};
use crate::service::{ROLES, UNIT_DIRECTORY, installed_path, is_systemd_running, systemctl, unit_name};
use crate::{environment, migrations, oom};

const BLOCK_START: &str = "# Skiff rewrites this block. Override it with `systemctl edit`.";
const BLOCK_END: &str = "# End of Skiff's block.";

/// The service and its two companions.
pub(crate) fn all_names(role: &str) -> [String; 3] {
    [unit_name(role), shutdown_unit_name(role), retry_unit_name(role)]
}

fn shutdown_unit_name(role: &str) -> String {
    format!("skiff-{role}-shutdown.service")
}

fn retry_unit_name(role: &str) -> String {
    format!("skiff-{role}-retry.service")
}

/// The service without its blocks. `KillMode=process` lets containers outlive Skiff, and `Delegate=yes` lets it manage their cgroups.
pub(crate) fn render(role: &str, binary: &Path, command: &[String]) -> String {
    let what = if role == "server" { "Kubernetes control plane and node" } else { "Kubernetes node" };
    let binary = quote_argument(binary);
    let arguments = command.iter().map(quote_argument).collect::<Vec<_>>().join(" ");
    let variables = environment::file(role);
    let variables = variables.display();

    format!(
        "[Unit]\n\
         Description=Skiff: {what}\n\
         Wants=network-online.target\n\
         After=network-online.target\n\
         \n\
         [Service]\n\
         EnvironmentFile=-/{variables}\n\
         ExecStart={binary} {arguments}\n\
         KillMode=process\n\
         Delegate=yes\n\
         Restart=always\n\
         RestartSec=1s\n\
         LimitNOFILE=1048576\n\
         LimitNPROC=infinity\n\
         LimitCORE=infinity\n\
         TasksMax=infinity\n\
         \n\
         [Install]\n\
         WantedBy=multi-user.target\n"
    )
}

/// What the units of one role depend on.
pub(crate) struct Units<'a> {
    pub root: &'a Path,
    pub role: &'a str,
    pub binary: &'a Path,
    pub data_dir: &'a Path,
}

impl Units<'_> {
    /// Writes `service` with current blocks, and its companions. Returns whether a file has changed.
    pub fn write(&self, service: &str) -> Result<bool> {
        let texts = [self.with_blocks(service), self.render_shutdown(), self.render_retry()];
        let mut has_changed = false;
        for (name, text) in all_names(self.role).iter().zip(texts).rev() {
            has_changed |= write_if_changed(&self.root.join(UNIT_DIRECTORY).join(name), &text)?;
        }
        Ok(has_changed)
    }

    /// Updates an installed service, which may be running.
    async fn refresh(&self, service: &str) -> Result<()> {
        if self.write(service)? && is_systemd_running() {
            systemctl(&["daemon-reload"]).await?;
            systemctl(&["start", "--no-block", &shutdown_unit_name(self.role)]).await?;
        }
        Ok(())
    }

    fn with_blocks(&self, service: &str) -> String {
        let shutdown = shutdown_unit_name(self.role);
        let mounts = self.render_mounts();
        let unit_section = format!(
            "[Unit]\n{BLOCK_START}\n\
             StartLimitIntervalSec=0\n\
             After=time-sync.target\n\
             Wants={shutdown}\n\
             {mounts}{BLOCK_END}\n"
        );

        // SIGKILL leaves no core file, which would hold Secrets.
        let score = oom::SCORE;
        let service_section = format!(
            "[Service]\n{BLOCK_START}\n\
             Type=notify\n\
             NotifyAccess=all\n\
             TimeoutStartSec=infinity\n\
             WatchdogSec=120s\n\
             WatchdogSignal=SIGKILL\n\
             OOMScoreAdjust={score}\n\
             {BLOCK_END}\n"
        );

        let text = without_blocks(service).replacen("[Unit]\n", &unit_section, 1);
        text.replacen("[Service]\n", &service_section, 1)
    }

    /// A unit of its own, because pods also run while the service is stopped. Units stop in the reverse order of `After`.
    fn render_shutdown(&self) -> String {
        let name = unit_name(self.role);
        let retry = retry_unit_name(self.role);
        let mounts = self.render_mounts();
        let binary = quote_argument(self.binary);
        let data_dir = quote_argument(self.data_dir);

        format!(
            "# Skiff rewrites this file. Override it with `systemctl edit`.\n\
             [Unit]\n\
             Description=Skiff: graceful stop of pods at shutdown\n\
             After={name} network-online.target remote-fs.target dbus.service\n\
             After=containerd.service crio.service cri-docker.service docker.service\n\
             {mounts}OnFailure={retry}\n\
             \n\
             [Service]\n\
             Type=oneshot\n\
             RemainAfterExit=yes\n\
             ExecStop=-{binary} service shutdown {data_dir}\n\
             TimeoutStopSec=180s\n"
        )
    }

    /// `Restart=` does not cover a mount that fails. The shutdown unit fails for no other reason, so it is what triggers this one.
    fn render_retry(&self) -> String {
        let name = unit_name(self.role);
        format!(
            "# Skiff rewrites this file. Override it with `systemctl edit`.\n\
             [Unit]\n\
             Description=Skiff: another start after its disk was missing\n\
             StartLimitIntervalSec=0\n\
             \n\
             [Service]\n\
             ExecStart=/bin/sh -c 'until sleep 10 && systemctl start {name}; do :; done'\n"
        )
    }

    fn render_mounts(&self) -> String {
        let mut paths = vec![self.data_dir.to_owned()];
        // systemd follows no symlink, and the directories below may be disks of their own.
        for name in ROLES {
            let path = self.data_dir.join(name);
            paths.push(if self.root == Path::new("/") { follow_links(path) } else { path });
        }

        let mut lines = String::new();
        for path in paths {
            let quoted = quote_argument(&path).replace("$$", "$");
            let is_plain = !quoted.contains(|letter: char| letter.is_whitespace() || "\\'".contains(letter));
            let value = if is_plain { quoted.trim_matches('"') } else { &quoted };
            lines += &format!("RequiresMountsFor={value}\n");
        }
        lines
    }
}

/// Resolves the symlinks in a path, also those to a disk that is not mounted.
fn follow_links(mut path: PathBuf) -> PathBuf {
    const MAX_LINKS: usize = 40;
    for _ in 0..MAX_LINKS {
        let followed = path.ancestors().find_map(|link| {
            let target = link.parent()?.join(link.link_target().ok()?);
            Some(target.join(path.strip_prefix(link).ok()?))
        });
        let Some(followed) = followed else { break };
        path = followed;
    }
    host::files::paths::resolve(&path).unwrap_or(path)
}

fn without_blocks(service: &str) -> String {
    if !service.contains(BLOCK_START) {
        return migrations::remove_service_type(service);
    }

    let mut text = service.to_owned();
    while let Some((before, rest)) = text.split_once(BLOCK_START)
        && let Some((_, after)) = rest.split_once(&format!("{BLOCK_END}\n"))
    {
        text = format!("{before}{after}");
    }
    text
}

fn write_if_changed(path: &Path, text: &str) -> Result<bool> {
    if offload::fs::read_to_string(path).is_ok_and(|found| found == text) {
        return Ok(false);
    }

    // An administrator who has added a secret may have made the file private.
    let mode = match path.stat() {
        Ok(existing) if existing.is_file() => existing.mode() & 0o777,
        _ => 0o644,
    };
    host::files::write_atomic(path, text.as_bytes(), mode)
        .with_context(|| format!("cannot write {}", path.display()))?;
    Ok(true)
}

/// The service's text, if `skiff install` wrote it, which quotes the program. Any other unit is the administrator's own.
pub(crate) fn read_installed(role: &str) -> Result<Option<String>> {
    let path = installed_path(&unit_name(role));
    let text = match offload::fs::read_to_string(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        read => read.with_context(|| format!("cannot read {}", path.display()))?,
    };

    if !text.contains("\nExecStart=\"") || path.is_link() {
        return Ok(None);
    }
    Ok(Some(text))
}

/// The program and the arguments of a service. An administrator may have spread them over several lines.
pub(crate) fn read_command(service: &str) -> Option<Vec<String>> {
    let lines = Vec::from_iter(service.lines().map(str::trim).filter(|line| !line.starts_with(['#', ';'])));
    let text = lines.join("\n").replace("\\\n", " ");
    text.lines().rev().find_map(|line| line.strip_prefix("ExecStart=")).map(split_command)
}

/// The inverse of [`quote_argument`], for each word of a command. An administrator may have added words with other quotes or none.
fn split_command(command: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut quote = None;
    let mut letters = command.chars().peekable();
    while let Some(letter) = letters.next() {
        let meant = match letter {
            '"' | '\'' if quote.is_none_or(|open| open == letter) => {
                quote = quote.xor(Some(letter));
                word.get_or_insert_default();
                continue;
            }
            ' ' | '\t' if quote.is_none() => {
                words.extend(word.take());
                continue;
            }
            '\\' if letters.next_if_eq(&'n').is_some() => '\n',
            '\\' => letters.next().unwrap_or(letter),
            '%' | '$' => letters.next_if_eq(&letter).unwrap_or(letter),
            plain => plain,
        };
        word.get_or_insert_default().push(meant);
    }
    words.extend(word);
    words
}

/// Updates the units that run this binary, before they are restarted.
pub(crate) async fn refresh_installed() -> Result<()> {
    let binary = std::env::current_exe().context("cannot find the running executable")?;
    let prefix = format!("ExecStart={} ", quote_argument(&binary));
    for role in ROLES {
        let Some(service) = read_installed(role)? else { continue };
        let Some(arguments) = service.lines().find_map(|line| line.strip_prefix(&prefix)) else { continue };

        // If the directory is set elsewhere, the service corrects this when it starts.
        let arguments: Vec<_> = arguments.split(' ').map(|word| word.trim_matches('"').to_owned()).collect();
        let data_dir = data_dir_of(&arguments).unwrap_or_else(|| DATA_DIR.into());
        Units { root: Path::new("/"), role, binary: &binary, data_dir: &data_dir }.refresh(&service).await?;
    }
    Ok(())
}

/// Updates the units if this process is the installed service. The binary may have been replaced by hand, and config.yaml may
/// name another data directory by now.
pub async fn refresh_own(role: &str, data_dir: &Path) -> Result<()> {
    let Some(service) = read_installed(role)? else { return Ok(()) };
    let command =
        host::process::hidden_arguments::own()?.into_iter().map(quote_argument).collect::<Vec<_>>().join(" ");
    let has_own_command = service.contains(&format!("\nExecStart={command}\n"));
    // A drop-in may have replaced the command.
    let cgroups =
        offload::fs::read_to_string("/proc/self/cgroup").context("cannot read /proc/self/cgroup")?;
    if !has_own_command && !cgroups.contains(&format!("/{}\n", unit_name(role))) {
        return Ok(());
    }

    let binary = std::env::current_exe().context("cannot find the running executable")?;
    Units { root: Path::new("/"), role, binary: &binary, data_dir }.refresh(&service).await
}

/// Stops the companions, which leaves the pods running.
pub(crate) async fn stop_companions(role: &str) -> Result<()> {
    let [_, companions @ ..] = all_names(role);
    for name in companions.iter().filter(|name| installed_path(name).is_present()) {
        systemctl(&["stop", name]).await?;
    }
    Ok(())
}

/// Quotes an argument so that systemd expands no specifier, variable or escape in it.
fn quote_argument(word: impl AsRef<OsStr>) -> String {
    let word = word.as_ref().to_string_lossy();
    let mut out = String::from("\"");
    for letter in word.chars() {
        match letter {
            '"' | '\\' => out.extend(['\\', letter]),
            '%' | '$' => out.extend([letter, letter]),
            '\n' => out.push_str("\\n"),
            plain => out.push(plain),
        }
    }
    out.push('"');
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn units(data_dir: &Path) -> Units<'_> {
        Units { root: Path::new("/"), role: "server", binary: Path::new("/usr/bin/skiff"), data_dir }
    }

    #[test]
    fn an_update_keeps_edits_and_replaces_only_its_blocks() {
        let edited = "[Unit]\nAfter=vpn.service\n\n[Service]\nType=exec\nOOMScoreAdjust=-500\n";
        let updated = units(Path::new("/first")).with_blocks(edited);
        assert!(updated.contains("\nType=notify\n") && !updated.contains("Type=exec"), "{updated}");
        assert!(
            updated.contains("\nAfter=vpn.service\n") && updated.ends_with("\nOOMScoreAdjust=-500\n"),
            "{updated}"
        );

        let moved = units(Path::new("/second"));
        assert_eq!(moved.with_blocks(&updated), moved.with_blocks(edited));
    }

    #[test]
    fn the_disk_behind_a_dangling_symlink_is_required() {
        let directory = tempfile::tempdir().expect("a directory");
        let link = directory.path().join("data");
        std::os::unix::fs::symlink("/no disk/100%", &link).expect("a symlink");

        let lines = units(&link).render_mounts();
        assert!(lines.contains("RequiresMountsFor=\"/no disk/100%%/server\"\n"), "{lines}");
    }

    #[test]
    fn a_command_is_read_back_as_it_was_written() {
        let words = ["server", "--data-dir=/a b/100%", "$x\\n\"\n"];
        let command = words.map(quote_argument).join(" ") + " -d /own";
        assert_eq!(split_command(&command), [&words[..], &["-d", "/own"]].concat());

        let edited = "[Service]\nExecStart=/skiff  server \\\n# --gone \\\n\t--node-label 'a=b c' \"it's\" \"\"\nKillMode=process";
        assert_eq!(
            read_command(edited).expect("a command"),
            ["/skiff", "server", "--node-label", "a=b c", "it's", ""]
        );
    }
}
