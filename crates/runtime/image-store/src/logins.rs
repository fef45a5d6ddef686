//! The registry credentials of the user who runs a command, as `docker login` and `podman login` store them.

use std::io::ErrorKind;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use api_machinery::untrusted_json;
use api_machinery::value_ext::ValueExt;
use cri::messages::AuthConfig;
use host::process::{Command, LinuxRunner, Runner as _};
use serde_json::Value;

use crate::registries::{DOCKER_HUB, Host};

/// The name under which Docker keeps the login of its hub.
const DOCKER_HUB_SERVER: &str = "https://index.docker.io/v1/";

/// In Podman's order, which ends with Docker's file.
fn files() -> Vec<PathBuf> {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let docker = variable("DOCKER_CONFIG").or_else(|| Some(variable("HOME")?.join(".docker")));
    let files = [
        variable("REGISTRY_AUTH_FILE"),
        variable("XDG_RUNTIME_DIR").map(|directory| directory.join("containers/auth.json")),
        docker.map(|directory| directory.join("config.json")),
    ];
    files.into_iter().flatten().collect()
}

/// `None` if the user has not logged in there.
pub async fn find(registry: &Host) -> Result<Option<AuthConfig>> {
    for file in files() {
        let bytes = match offload::fs::read(&file) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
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

        let field = |name| entry_of(&config["auths"], registry).str_field(name).to_owned();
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

/// A key is a host or a URL.
fn entry_of<'a>(by_server: &'a Value, registry: &Host) -> &'a Value {
    let is_registry = |server: &str| {
        let host =
            server.split_once("://").map_or(server, |(_, rest)| rest).split('/').next().unwrap_or_default();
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
