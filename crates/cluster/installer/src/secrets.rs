//! Keeps secrets out of systemd units. Every user can read a unit, `systemctl show` and the service's command line, so the join
//! token goes into a file that only root can read.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use settings::command_line::CommandLine;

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
    let range = find_token(&words).unwrap_or(words.len()..words.len());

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

/// Refuses the URLs of notifications, with which anybody could send messages in the cluster's name.
pub fn refuse_secret_urls(command: &[String]) -> Result<()> {
    for flag in ["notify-url", "heartbeat-url"] {
        let is_flag = |word: &String| {
            word.starts_with('-') && word.trim_start_matches('-').split('=').next() == Some(flag)
        };
        ensure!(
            !command.iter().any(is_flag),
            "--{flag} cannot be installed, since every user can read a unit; set {flag} in config.yaml (mode 0600)"
        );
    }
    Ok(())
}

fn is_credentials_file(word: &std::ffi::OsString) -> bool {
    word.to_string_lossy().starts_with("--etcd-s3-credentials-file")
}

/// The words that give the token, in any of the flag's spellings.
fn find_token(words: &[&str]) -> Option<std::ops::Range<usize>> {
    words.iter().enumerate().find_map(|(index, word)| match *word {
        "--token" | "-t" if index + 1 < words.len() => Some(index..index + 2),
        word if word.starts_with("--token=") || word.starts_with("-t") => Some(index..index + 1),
        _ => None,
    })
}

fn write_token(root: &Path, role: &str, token: &str) -> Result<()> {
    let path = root.join(token_file(role));
    let failed = || format!("cannot write {}", path.display());
    offload::fs::create_dir_all(path.parent().unwrap_or(root)).with_context(failed)?;
    host::files::write_atomic(&path, format!("{}\n", token.trim()).as_bytes(), 0o600).with_context(failed)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use offload::PathExt;

    use super::*;

    #[test]
    fn the_token_leaves_the_command_in_every_spelling() {
        for flag in ["--token ", "--token=", "-t ", "-t=", "-t"] {
            let root = tempfile::tempdir().expect("a directory");
            let command: Vec<String> =
                format!("agent {flag}id.secret -d /a").split(' ').map(str::to_owned).collect();

            let moved = move_token(root.path(), "agent", &command, "id.secret").expect("moved");
            assert_eq!(moved.join(" "), "agent --token-file /etc/skiff-agent.token -d /a");

            let token = root.path().join(TOKEN_FILE);
            assert_eq!(std::fs::read_to_string(&token).expect("a token"), "id.secret\n");
            assert_eq!(token.stat().expect("metadata").mode() & 0o777, 0o600);
        }
    }
}
