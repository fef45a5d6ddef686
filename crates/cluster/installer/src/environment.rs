//! The environment file of an installed unit. Proxy URLs may hold passwords, so only root can read it.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use settings::supervised::is_setting;

use crate::service::{UNIT_DIRECTORY, unit_name};

/// The file of a role's unit, relative to the root directory.
pub fn file(role: &str) -> PathBuf {
    Path::new(UNIT_DIRECTORY).join(format!("{}.env", unit_name(role)))
}

/// The variables that the service gets. The token has a file of its own.
pub fn service_variables(all: &BTreeMap<OsString, OsString>) -> Result<BTreeMap<String, String>> {
    let mut kept = BTreeMap::new();
    for (name, value) in all {
        let Some(name) = name.to_str() else { continue };
        let is_valid_name = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
        if value.is_empty() || !is_valid_name || !is_setting(name) || name == "SKIFF_TOKEN" {
            continue;
        }

        let line = value.to_str().filter(|text| !text.contains(char::is_control));
        let line = line.with_context(|| format!("{name} must be a single line of UTF-8 text"))?;
        kept.insert(name.to_owned(), line.to_owned());
    }
    Ok(kept)
}

/// Writes the file. Without variables an existing one is left alone, since `sudo` drops them by default.
pub fn write(path: &Path, variables: &BTreeMap<String, String>) -> Result<()> {
    warn_of_unset_variables(path, variables);
    if variables.is_empty() {
        return Ok(());
    }

    let text: String =
        variables.iter().map(|(name, value)| format!("{name}={}\n", quote_value(value))).collect();
    host::files::write_atomic(path, text.as_bytes(), 0o600)
        .with_context(|| format!("cannot write {}", path.display()))?;
    println!("wrote {} with {}", path.display(), variables.keys().cloned().collect::<Vec<_>>().join(", "));
    Ok(())
}

/// Warns about each variable of the existing file that is not in `variables`.
fn warn_of_unset_variables(path: &Path, variables: &BTreeMap<String, String>) {
    let effect = if variables.is_empty() { "stays in" } else { "is not set now, and is removed from" };
    let existing = offload::fs::read_to_string(path).unwrap_or_default();

    for line in existing.lines().filter(|line| !line.starts_with('#')) {
        if let Some((name, _)) = line.split_once('=')
            && !variables.contains_key(name)
        {
            eprintln!("warning: {} {effect} {}", name.escape_debug(), path.display());
        }
    }
}

/// Quotes a value so that systemd and a shell read it as it is.
fn quote_value(value: &str) -> String {
    if value.chars().all(|letter| letter.is_ascii_alphanumeric() || "%+,-./:=@_".contains(letter)) {
        return value.to_owned();
    }

    let mut escaped = String::new();
    for letter in value.chars() {
        if "\"\\$`".contains(letter) {
            escaped.push('\\');
        }
        escaped.push(letter);
    }
    format!("\"{escaped}\"")
}

#[cfg(test)]
mod tests {
    use offload::PathExt;

    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn proxy_and_skiff_variables_go_into_a_private_file() {
        let root = tempfile::tempdir().expect("a directory");
        std::fs::create_dir_all(root.path().join(UNIT_DIRECTORY)).expect("created");
        let all = [
            ("HOME", "/root"),
            ("SKIFF_TOKEN", "secret"),
            ("SKIFF_URL", "https://a:6443"),
            ("https_proxy", "u:$\"@p"),
        ];
        let all = all.map(|(name, value)| (name.into(), value.into())).into();
        write(&root.path().join(file("agent")), &service_variables(&all).expect("valid")).expect("written");
        write(&root.path().join(file("agent")), &BTreeMap::new()).expect("left alone");
        let path = root.path().join(file("agent"));
        let text = std::fs::read_to_string(&path).expect("a file");
        assert_eq!(text, "SKIFF_URL=https://a:6443\nhttps_proxy=\"u:\\$\\\"@p\"\n");
        assert_eq!(path.stat().expect("metadata").mode() & 0o777, 0o600);
        assert!(service_variables(&[("NO_PROXY".into(), "a\nB=c".into())].into()).is_err());
    }
}
