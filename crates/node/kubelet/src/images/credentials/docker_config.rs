//! Docker's credential files, in pull secrets and on the node. They are often written by hand, so they are read as leniently
//! as Go reads them.

use std::path::{Path, PathBuf};

use api_machinery::untrusted_json;
use base64::Engine;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use cri::messages::AuthConfig;
use k8s_openapi::api::core::v1::Secret;
use node_files::paths::UPSTREAM_ROOT;
use serde_json::Value;

use super::keyring::{matching_credentials, server_pattern};

const LENIENT_BASE64: GeneralPurpose = GeneralPurpose::new(
    &base64::alphabet::STANDARD,
    GeneralPurposeConfig::new()
        .with_decode_padding_mode(DecodePaddingMode::Indifferent)
        .with_decode_allow_trailing_bits(true),
);

#[derive(Debug, Clone, Copy)]
enum Format {
    /// `config.json`: the registries are under `auths`.
    ConfigJson,
    /// `.dockercfg`: the registries are at the top.
    Legacy,
}

/// A pull secret's credentials for a repository.
pub(crate) fn credentials_in_secret(secret: &Secret, repository: &str) -> Vec<AuthConfig> {
    let keys = [(".dockerconfigjson", Format::ConfigJson), (".dockercfg", Format::Legacy)];
    let found = keys.into_iter().find_map(|(key, format)| Some((secret.data.as_ref()?.get(key)?, format)));
    let Some((bytes, format)) = found else { return Vec::new() };

    parse_credentials(&bytes.0, format, repository).unwrap_or_else(|error| {
        tracing::warn!(%error, secret = secret.metadata.name, "an image pull secret is not valid JSON");
        Vec::new()
    })
}

/// The files that `docker login` writes on the node, which serve all pods.
pub(crate) struct NodeDockerConfig {
    /// The first that can be read counts.
    files: Vec<(PathBuf, Format)>,
}

impl NodeDockerConfig {
    /// Looks where upstream does, and in the data directory, which is Skiff's kubelet root.
    pub fn of_node(data_dir: &Path) -> Self {
        let roots = [data_dir, Path::new(UPSTREAM_ROOT), Path::new(".")].map(Path::to_owned);
        let mut homes = Vec::new();
        if let Some(home) = std::env::var_os("HOME") {
            homes.push(PathBuf::from(home));
        }
        homes.push(PathBuf::from("/"));

        let mut files = Vec::new();
        for root in &roots {
            files.push((root.join("config.json"), Format::ConfigJson));
        }
        for home in &homes {
            files.push((home.join(".docker/config.json"), Format::ConfigJson));
        }
        for directory in roots.iter().chain(&homes) {
            files.push((directory.join(".dockercfg"), Format::Legacy));
        }
        Self { files }
    }

    /// Reads the files anew, so that a login needs no restart.
    pub fn credentials(&self, repository: &str) -> Vec<AuthConfig> {
        for (file, format) in &self.files {
            match offload::fs::read(file)
                .and_then(|bytes| Ok(parse_credentials(&bytes, *format, repository)?))
            {
                Ok(mut found) => {
                    // With a credential helper the entries are empty, and would hide those of `registries.yaml`.
                    found.retain(|auth| *auth != AuthConfig::default());
                    return found;
                }
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                Err(error) => {
                    tracing::warn!(%error, file = %file.display(), "failed to read registry credentials")
                }
            }
        }
        Vec::new()
    }
}

fn parse_credentials(bytes: &[u8], format: Format, repository: &str) -> serde_json::Result<Vec<AuthConfig>> {
    let parsed: Value = untrusted_json::from_slice(bytes)?;
    let registries = match format {
        Format::ConfigJson => field_ignoring_case(&parsed, "auths"),
        Format::Legacy => Some(&parsed),
    };

    let entries = registries.and_then(Value::as_object).into_iter().flatten();
    let by_pattern = entries.map(|(server, entry)| (server_pattern(server), auth_config(entry)));
    Ok(matching_credentials(by_pattern, repository))
}

/// Go matches field names in any case.
fn field_ignoring_case<'a>(object: &'a Value, name: &str) -> Option<&'a Value> {
    if let Some(exact) = object.get(name) {
        return Some(exact);
    }
    let (_, value) = object.as_object()?.iter().find(|(key, _)| key.eq_ignore_ascii_case(name))?;
    Some(value)
}

/// The server address is left empty: runtimes compare it with the host that they contact, which may be a mirror.
fn auth_config(entry: &Value) -> AuthConfig {
    let text =
        |name: &str| field_ignoring_case(entry, name).and_then(Value::as_str).unwrap_or_default().to_owned();
    let mut config = AuthConfig {
        username: text("username"),
        password: text("password"),
        identity_token: text("identitytoken"),
        ..AuthConfig::default()
    };

    // base64(1) wraps its output.
    let encoded = text("auth").replace(['\r', '\n'], "");
    let decoded = LENIENT_BASE64.decode(encoded).unwrap_or_default();
    // `docker login` renews only `auth`, so it wins.
    if let Some((username, password)) = String::from_utf8_lossy(&decoded).split_once(':') {
        username.clone_into(&mut config.username);
        password.clone_into(&mut config.password);
    }
    config
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn entries_are_read_as_leniently_as_in_go() {
        for entry in [
            json!({"auth": "Z29vZDp3b3Jkcw=="}),
            json!({"auth": "Z29vZDp3b3Jkcw"}),
            json!({"auth": "Z29vZDp3\nb3Jkcw==\r\n"}),
            json!({"Username": "good", "PASSWORD": "words"}),
            json!({"username": "stale", "password": "old", "auth": "Z29vZDp3b3Jkcw=="}),
        ] {
            let file = json!({"Auths": {"r.example": entry}}).to_string();
            let found =
                parse_credentials(file.as_bytes(), Format::ConfigJson, "r.example/app").expect("JSON");
            assert_eq!(
                (found[0].username.as_str(), found[0].password.as_str()),
                ("good", "words"),
                "{entry}"
            );
        }
    }

    #[test]
    fn the_first_readable_file_of_the_node_counts() {
        let directory = tempfile::tempdir().expect("a directory");
        let files =
            ["missing", "broken", "login"].map(|name| (directory.path().join(name), Format::ConfigJson));
        std::fs::write(&files[1].0, "{").expect("written");
        let login = json!({"auths": {"r.example": {"username": "node"}, "helper.example": {}}});
        std::fs::write(&files[2].0, login.to_string()).expect("written");
        let config = NodeDockerConfig { files: files.into() };
        assert_eq!(config.credentials("r.example/app")[0].username, "node");
        assert_eq!(config.credentials("helper.example/app"), []);
    }
}
