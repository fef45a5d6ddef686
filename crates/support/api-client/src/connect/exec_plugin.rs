//! Runs a kubeconfig's [credential plugin].
//!
//! kube can do that too, but then links a second YAML reader and a JSONPath engine (ADR 39). No error here quotes the
//! plugin's arguments, environment or standard output, which may hold credentials.
//!
//! [credential plugin]: https://kubernetes.io/docs/reference/access-authn-authz/authentication/#client-go-credential-plugins

use std::time::Duration;

use api_machinery::decode;
use host::process::{Command, LinuxRunner, ProcessError, Runner as _};
use jiff::Timestamp;
use kube::config::{ExecConfig, ExecInteractiveMode};
use serde_json::{Value, json};

use crate::kubeconfig::Credentials;

/// Long enough for a person to log in with a browser.
const TIMEOUT: Duration = Duration::from_secs(3600);

/// Why a plugin gave no credentials.
#[derive(Debug, thiserror::Error)]
pub(super) enum PluginError {
    #[error("has no command")]
    NoCommand,
    #[error("could not be run: {cause} {install_hint}")]
    Run { cause: ProcessError, install_hint: String },
    #[error("failed with exit status: {status} {stderr}")]
    Failed { status: i32, stderr: String },
    #[error("printed an invalid ExecCredential: {0}")]
    Invalid(&'static str),
}

/// The status of an ExecCredential.
pub(super) struct Issued {
    /// A token or a certificate.
    pub(super) credentials: Credentials,
    pub(super) expires: Option<Timestamp>,
}

pub(super) async fn run(config: ExecConfig) -> Result<Issued, PluginError> {
    let command = build_command(&config)?;
    let output = LinuxRunner
        .output(&command)
        .await
        .map_err(|cause| PluginError::Run { cause, install_hint: config.install_hint.unwrap_or_default() })?;

    if !output.success() {
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        return Err(PluginError::Failed { status: output.status, stderr });
    }
    if output.stdout.len() >= command.output_limit {
        return Err(PluginError::Invalid("it is too large"));
    }
    parse_credential(&output.stdout)
}

fn build_command(config: &ExecConfig) -> Result<Command, PluginError> {
    let program = config.command.as_ref().ok_or(PluginError::NoCommand)?;
    let mut command = Command::new(program).args(config.args.iter().flatten()).timeout(TIMEOUT);
    command.is_interactive = config.interactive_mode != Some(ExecInteractiveMode::Never);
    for variable in config.env.iter().flatten() {
        if let (Some(name), Some(value)) = (variable.get("name"), variable.get("value")) {
            command.env.insert(name.into(), value.into());
        }
    }

    let mut spec = json!({"interactive": command.is_interactive});
    if config.provide_cluster_info {
        spec["cluster"] = json!(config.cluster);
    }
    let request = json!({"apiVersion": config.api_version, "kind": "ExecCredential", "spec": spec});
    command.env.insert("KUBERNETES_EXEC_INFO".into(), request.to_string().into());
    Ok(command)
}

fn parse_credential(output: &[u8]) -> Result<Issued, PluginError> {
    // client-go's decoder takes YAML as well, and some plugins rely on that.
    let decoded = decode::json(output, None).or_else(|_| decode::yaml(output, None));
    let credential = decoded.map_err(|_| PluginError::Invalid("it is neither JSON nor YAML"))?.value;
    let status = &credential["status"];

    let expires = match non_empty(&status["expirationTimestamp"]) {
        Some(time) => Some(
            api_machinery::clock::parse(time)
                .ok_or(PluginError::Invalid("expirationTimestamp is not a time"))?,
        ),
        None => None,
    };

    let credentials = if let Some(certificate) = non_empty(&status["clientCertificateData"])
        && let Some(key) = non_empty(&status["clientKeyData"])
    {
        Credentials::Certificate { certificate: certificate.into(), key: key.into() }
    } else if let Some(token) = non_empty(&status["token"]) {
        Credentials::Token(token.to_owned())
    } else {
        return Err(PluginError::Invalid("its status has neither a token nor a certificate with its key"));
    };
    Ok(Issued { credentials, expires })
}

fn non_empty(field: &Value) -> Option<&str> {
    field.as_str().filter(|text| !text.is_empty())
}
