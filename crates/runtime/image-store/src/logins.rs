//! The registry credentials of the user who runs a command, as `docker login` and `podman login` store them.
//!
//! The files and their keys are described in containers-auth.json(5).

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use api_machinery::untrusted_json;
use api_machinery::value_ext::ValueExt;
use cri::messages::AuthConfig;
use host::process::{Command, LinuxRunner, Runner as _};
use serde_json::Value;

use crate::reference::Reference;
use crate::registries::{DOCKER_HUB, Host};

/// The name under which Docker keeps the login of its hub.
const DOCKER_HUB_SERVER: &str = "https://index.docker.io/v1/";

/// Where Podman and skopeo keep each user's logins if `XDG_RUNTIME_DIR` is not set, as in a pipeline's container.
const FALLBACK_DIRECTORY: &str = "/run/containers";
/// Docker's first format, which has only what is now under `auths`.
const LEGACY_FILE: &str = ".dockercfg";

/// In Podman's order, which ends with Docker's files.
fn files(variable: &dyn Fn(&str) -> Option<PathBuf>, uid: u32) -> Vec<PathBuf> {
    let in_home = |name: &str| Some(variable("HOME")?.join(name));
    let primary = match variable("XDG_RUNTIME_DIR") {
        Some(directory) => directory.join("containers/auth.json"),
        None => format!("{FALLBACK_DIRECTORY}/{uid}/auth.json").into(),
    };
    let config = variable("XDG_CONFIG_HOME").or_else(|| in_home(".config"));
    let docker = variable("DOCKER_CONFIG").or_else(|| in_home(".docker"));

    let files = [
        variable("REGISTRY_AUTH_FILE"),
        Some(primary),
        config.map(|directory| directory.join("containers/auth.json")),
        docker.map(|directory| directory.join("config.json")),
        in_home(LEGACY_FILE),
    ];
    files.into_iter().flatten().collect()
}

/// `None` if the user has no login for the image's repository.
pub async fn find(image: &Reference) -> Result<Option<AuthConfig>> {
    let variable = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let files = files(&variable, rustix::process::getuid().as_raw());
    find_in(&files, image).await
}

/// Only root may enter the fallback directory, once root has used it.
fn is_absent(file: &Path, error: &std::io::Error) -> bool {
    error.kind() == ErrorKind::NotFound
        || (error.kind() == ErrorKind::PermissionDenied && file.starts_with(FALLBACK_DIRECTORY))
}

async fn find_in(files: &[PathBuf], image: &Reference) -> Result<Option<AuthConfig>> {
    let registry = &image.registry;
    for file in files {
        let bytes = match offload::fs::read(file) {
            Err(error) if is_absent(file, &error) => continue,
            bytes => bytes.with_context(|| format!("cannot read {}", file.display()))?,
        };
        // The parser's error could quote a password.
        let config: Value = untrusted_json::from_slice(&bytes)
            .ok()
            .with_context(|| format!("{} is not valid JSON", file.display()))?;

        let helper = entry_of(&config["credHelpers"], registry).as_str().or(config["credsStore"].as_str());
        if let Some(helper) = helper.filter(|helper| !helper.is_empty())
            && let Some(login) = run_helper(helper, registry).await?
        {
            return Ok(Some(login));
        }

        let logins = if file.ends_with(LEGACY_FILE) { &config } else { &config["auths"] };
        let field = |name| login_of(logins, image).str_field(name).to_owned();
        let login = AuthConfig {
            username: field("username"),
            password: field("password"),
            auth: field("auth"),
            identity_token: field("identitytoken"),
            ..AuthConfig::default()
        };
        if login != AuthConfig::default() {
            return Ok(Some(login));
        }
    }
    Ok(None)
}

/// The entry with the longest part of the repository's name, and at last that of its registry.
fn login_of<'a>(logins: &'a Value, image: &Reference) -> &'a Value {
    let mut name = image.repository.as_str();
    while let Some((parent, _)) = name.rsplit_once('/') {
        if let Some(login) = logins.get(name) {
            return login;
        }
        name = parent;
    }
    entry_of(logins, &image.registry)
}

/// A key is a host or a URL. With a path but no scheme, it is only for the repositories there.
fn entry_of<'a>(by_server: &'a Value, registry: &Host) -> &'a Value {
    let is_registry = |server: &str| {
        let host = match server.split_once("://") {
            Some((_, rest)) => rest.split('/').next().unwrap_or_default(),
            None => server.trim_end_matches('/').trim_end_matches("/v1").trim_end_matches("/v2"),
        };
        Host::try_from(host.to_owned()).is_ok_and(|host| host == *registry)
    };
    let mut entries = by_server.as_object().into_iter().flatten();
    entries.find(|(server, _)| is_registry(server)).map_or(&Value::Null, |(_, entry)| entry)
}

/// A helper fails for a server that it does not know.
async fn run_helper(name: &str, registry: &Host) -> Result<Option<AuthConfig>> {
    let server = if registry.0 == DOCKER_HUB { DOCKER_HUB_SERVER } else { &registry.0 };
    let command = Command::new(format!("docker-credential-{name}")).args(["get"]).stdin(server);
    let output = LinuxRunner.output(&command).await?;
    if !output.success() {
        return Ok(None);
    }

    let login: Value = untrusted_json::from_slice(&output.stdout)
        .ok()
        .with_context(|| format!("docker-credential-{name} has not printed JSON"))?;
    let [username, password] = ["Username", "Secret"].map(|field| login.str_field(field).to_owned());
    Ok(Some(AuthConfig { username, password, ..AuthConfig::default() }))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn files_come_in_podmans_order() {
        let only_home = |name: &str| (name == "HOME").then(|| PathBuf::from("/home"));
        let defaults = [
            "/run/containers/7/auth.json",
            "/home/.config/containers/auth.json",
            "/home/.docker/config.json",
            "/home/.dockercfg",
        ];
        assert_eq!(files(&only_home, 7), defaults.map(PathBuf::from));

        let overridden = [
            "REGISTRY_AUTH_FILE",
            "XDG_RUNTIME_DIR/containers/auth.json",
            "XDG_CONFIG_HOME/containers/auth.json",
            "DOCKER_CONFIG/config.json",
            "HOME/.dockercfg",
        ];
        assert_eq!(files(&|name| Some(name.into()), 7), overridden.map(PathBuf::from));
    }

    #[tokio::test]
    async fn the_first_file_with_a_login_gives_its_most_specific_one() {
        let directory = tempfile::tempdir().expect("a directory");
        let files = ["absent.json", "auth.json", LEGACY_FILE].map(|name| directory.path().join(name));
        let scoped = json!({"auths": {"r.example/a": {"auth": "team"}, "r.example/a/app": {"auth": "app"}}});
        let legacy = json!({"https://r.example/v1/": {"auth": "host"}, DOCKER_HUB_SERVER: {"auth": "hub"}});
        std::fs::write(&files[1], scoped.to_string()).expect("written");
        std::fs::write(&files[2], legacy.to_string()).expect("written");

        for (image, expected) in [
            ("r.example/a/app:1", Some("app")),
            ("r.example/a/other", Some("team")),
            ("r.example/ab/app", Some("host")),
            ("busybox", Some("hub")),
            ("other.example/a/app", None),
        ] {
            let login = find_in(&files, &Reference::parse(image).expect("valid")).await.expect("readable");
            assert_eq!(login.map(|login| login.auth).as_deref(), expected, "{image}");
        }
    }
}
