//! Keeps secrets out of systemd units. Every user can read a unit, `systemctl show` and the service's command line, so the join
//! token goes into a file that only root can read.

use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use settings::command_line::CommandLine;

use crate::service::{BINARY, UNIT_DIRECTORY, is_systemd_running, systemctl, unit_name};

/// The join token of the installed agent, below the root directory.
pub const TOKEN_FILE: &str = "etc/skiff-agent.token";

/// The file with the token of a role's service, below the root directory.
pub fn token_file(role: &str) -> &'static str {
    if role == "server" { "etc/skiff-server.token" } else { TOKEN_FILE }
}

/// Stores the token, which came from `command` or the environment, and returns the command that reads it from its file.
pub fn move_token(root: &Path, role: &str, command: &[String], token: &str) -> Result<Vec<String>> {
    write_token(root, role, token)?;

    let words: Vec<&str> = command.iter().map(String::as_str).collect();
    let range = match find_token(&words) {
        Some((range, _)) => range,
        None => words.len()..words.len(),
    };

    let mut command = command.to_vec();
    command.splice(range, ["--token-file".to_owned(), format!("/{}", token_file(role))]);
    Ok(command)
}

/// Refuses S3 secrets that would be written into the unit, or that the service would not get from its environment.
pub fn refuse_s3_secrets(line: &CommandLine, uses_s3: bool) -> Result<()> {
    for (flag, variable) in
        [("etcd-s3-secret-key", "AWS_SECRET_ACCESS_KEY"), ("etcd-s3-session-token", "AWS_SESSION_TOKEN")]
    {
        let is_inherited = line.variables.contains_key(std::ffi::OsStr::new(variable));
        let is_unused = is_inherited && (!uses_s3 || line.words().iter().any(is_credentials_file));
        ensure!(
            line.given(flag).is_none() || is_unused,
            "--{flag} and {variable} cannot be installed, since every user can read a unit; set the S3 credentials in \
             config.yaml (mode 0600), or use --etcd-s3-credentials-file"
        );
    }
    Ok(())
}

fn is_credentials_file(word: &std::ffi::OsString) -> bool {
    word.to_string_lossy().starts_with("--etcd-s3-credentials-file")
}

/// The words that give the token, in any of the flag's spellings, and the token.
fn find_token<'a>(words: &[&'a str]) -> Option<(std::ops::Range<usize>, &'a str)> {
    words.iter().enumerate().find_map(|(index, word)| match *word {
        "--token" | "-t" => Some((index..index + 2, *words.get(index + 1)?)),
        word => {
            let token = ["--token=", "-t=", "-t"].iter().find_map(|flag| word.strip_prefix(flag))?;
            Some((index..index + 1, token))
        }
    })
}

fn write_token(root: &Path, role: &str, token: &str) -> Result<()> {
    let path = root.join(token_file(role));
    let failed = || format!("cannot write {}", path.display());
    offload::fs::create_dir_all(path.parent().unwrap_or(root)).with_context(failed)?;
    host::files::write_atomic(&path, format!("{}\n", token.trim()).as_bytes(), 0o600).with_context(failed)
}

/// Moves the token out of a unit that an older version wrote. That version understands the result, so a rollback works.
pub async fn migrate_unit(root: &Path) -> Result<()> {
    let path = root.join(UNIT_DIRECTORY).join(unit_name("agent"));
    let unit = match offload::fs::read_to_string(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        read => read.with_context(|| format!("cannot read {}", path.display()))?,
    };

    let Some(line) = quoted_command_line(&unit) else { return Ok(()) };
    let words: Vec<&str> = line.split("\" \"").collect();
    let Some((_, token)) = find_token(&words) else { return Ok(()) };
    if token.contains(['$', '%', '"']) {
        return Ok(());
    }

    let command: Vec<String> = words.iter().map(|word| (*word).to_owned()).collect();
    let command = move_token(root, "agent", &command, &token.replace("\\n", ""))?;
    host::files::write_atomic(&path, unit.replace(line, &command.join("\" \"")).as_bytes(), 0o644)
        .with_context(|| format!("cannot write {}", path.display()))?;
    tracing::warn!(
        "moved the join token from {} to /{TOKEN_FILE}; local users could read it, so consider `skiff token delete`",
        path.display()
    );

    if root == Path::new("/") && is_systemd_running() {
        systemctl(&["daemon-reload"]).await?;
    }
    Ok(())
}

/// The unit's `ExecStart` between its first and last quotes. `skiff install` quotes every word, so a line in another form is
/// the administrator's own.
fn quoted_command_line(unit: &str) -> Option<&str> {
    let rest = unit.lines().find_map(|line| line.strip_prefix("ExecStart=\""))?;
    let (line, _) = rest.rsplit_once('"')?;
    Some(line)
}

/// Migrates the unit if this is the installed binary, which an older `skiff upgrade` or the administrator may have replaced.
pub async fn migrate_own_unit() {
    let root = Path::new("/");
    if std::env::current_exe().is_ok_and(|own| own == root.join(BINARY))
        && let Err(error) = migrate_unit(root).await
    {
        tracing::error!(
            error = format!("{error:#}"),
            "failed to move the join token out of the systemd unit"
        );
    }
}

#[cfg(test)]
mod tests {
    use offload::PathExt;

    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[tokio::test]
    async fn older_units_lose_their_token_in_every_spelling() {
        let unit = |flag: &str| {
            format!("[Service]\nExecStart=\"/skiff\" \"agent\" \"{flag}\" \"-d\" \"/a b\"\nNice=1\n")
        };
        for flag in ["--token\" \"", "--token=", "-t\" \"", "-t=", "-t"] {
            let root = tempfile::tempdir().expect("a directory");
            let units = root.path().join(UNIT_DIRECTORY);
            let token = root.path().join(TOKEN_FILE);
            std::fs::create_dir_all(&units).expect("created");
            let path = units.join(unit_name("agent"));
            std::fs::write(&path, unit(&format!("{flag}id.secret"))).expect("written");
            for _ in 0..2 {
                migrate_unit(root.path()).await.expect("migrated");
                let migrated = std::fs::read_to_string(&path).expect("a unit");
                assert_eq!(migrated, unit("--token-file\" \"/etc/skiff-agent.token"));
                assert_eq!(std::fs::read_to_string(&token).expect("a token"), "id.secret\n");
                assert_eq!(token.stat().expect("metadata").mode() & 0o777, 0o600);
            }
        }
    }
}
