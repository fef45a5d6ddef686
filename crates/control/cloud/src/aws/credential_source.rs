//! Chooses where credentials come from, in the order of AWS's SDKs. Pure.

use std::net::IpAddr;

use anyhow::{Context as _, Result, anyhow};
use http::Uri;

use super::profile::{Profile, Profiles};
use super::sign::Credentials;
use crate::environment::Environment;

/// The most profiles in a chain of `source_profile`.
const MAX_PROFILE_DEPTH: usize = 8;
/// The addresses at which ECS and EKS serve a container's credentials without TLS.
const CONTAINER_HOSTS: [&str; 4] = ["169.254.170.2", "169.254.170.23", "fd00:ec2::23", "localhost"];

/// A role to assume, as parameters of STS.
pub(super) type Role = Vec<(&'static str, String)>;

/// A source of credentials.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Source {
    Keys(Credentials),
    /// A role, and the file with the token that it trusts.
    WebIdentity {
        role: Role,
        token_file: String,
    },
    /// A role, and the credentials that may assume it.
    AssumeRole {
        role: Role,
        caller: Box<Source>,
    },
    /// A command that prints credentials.
    Process(String),
    /// The URL of a container's credentials.
    Container(String),
    /// The instance's role.
    Instance,
}

/// The keys in the environment, if there are any.
pub(super) fn from_environment(environment: &Environment) -> Result<Option<Source>> {
    let token = environment.var("AWS_SESSION_TOKEN").or(environment.var("AWS_SECURITY_TOKEN"));
    static_keys(environment.var("AWS_ACCESS_KEY_ID"), environment.var("AWS_SECRET_ACCESS_KEY"), token)
        .map_err(|IncompleteKeys| anyhow!("AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY must be set together"))
}

/// The source for an environment without keys. A source that is set up wrongly is an error, so that another identity is
/// not used by accident.
pub(super) fn choose(environment: &Environment, profiles: &Profiles) -> Result<Source> {
    let assumes_role =
        profiles.setting("role_arn").is_some() && profiles.setting("web_identity_token_file").is_none();
    if !assumes_role && let Some(file) = environment.var("AWS_WEB_IDENTITY_TOKEN_FILE") {
        let arn = environment.var("AWS_ROLE_ARN").or(profiles.setting("role_arn"));
        let arn = arn.context("AWS_WEB_IDENTITY_TOKEN_FILE requires AWS_ROLE_ARN")?;
        let session = environment.var("AWS_ROLE_SESSION_NAME").or(profiles.setting("role_session_name"));
        return Ok(Source::WebIdentity { role: role_parameters(arn, session), token_file: file.to_owned() });
    }

    if let Some(source) = from_profile(environment, profiles, &profiles.selected, 0)? {
        return Ok(source);
    }
    Ok(container_source(environment)?.unwrap_or(Source::Instance))
}

/// Only one of the access key ID and the secret access key is set.
struct IncompleteKeys;

fn static_keys(
    access: Option<&str>,
    secret: Option<&str>,
    token: Option<&str>,
) -> Result<Option<Source>, IncompleteKeys> {
    match (access, secret) {
        (None, None) => Ok(None),
        (Some(access), Some(secret)) => Ok(Some(Source::Keys(Credentials {
            access_key: access.to_owned(),
            secret_key: secret.to_owned(),
            session_token: token.map(str::to_owned),
        }))),
        _ => Err(IncompleteKeys),
    }
}

fn role_parameters(arn: &str, session: Option<&str>) -> Role {
    vec![("RoleArn", arn.to_owned()), ("RoleSessionName", session.unwrap_or("skiff").to_owned())]
}

fn profile_error(name: &str, problem: &str) -> anyhow::Error {
    anyhow!("profile {name:?}: {problem}")
}

fn from_profile(
    environment: &Environment,
    profiles: &Profiles,
    name: &str,
    depth: usize,
) -> Result<Option<Source>> {
    let Some(profile) = profiles.get(name) else { return Ok(None) };
    let get = |key: &str| profile.get(key).map(String::as_str);

    let token = get("aws_session_token").or(get("aws_security_token"));
    let own_keys = static_keys(get("aws_access_key_id"), get("aws_secret_access_key"), token).map_err(
        |IncompleteKeys| {
            profile_error(name, "aws_access_key_id and aws_secret_access_key must be set together")
        },
    )?;

    // As a source, a profile's keys count before its role. So a profile can be its own source.
    if depth > 0 && own_keys.is_some() {
        return Ok(own_keys);
    }
    let Some(arn) = get("role_arn") else { return source_without_role(name, profile, own_keys) };

    let mut role = role_parameters(arn, get("role_session_name"));
    if let Some(seconds) = get("duration_seconds") {
        role.push(("DurationSeconds", seconds.to_owned()));
    }
    if let Some(file) = get("web_identity_token_file") {
        return Ok(Some(Source::WebIdentity { role, token_file: file.to_owned() }));
    }

    if get("mfa_serial").is_some() {
        return Err(profile_error(name, "mfa_serial is not supported"));
    }
    if let Some(id) = get("external_id") {
        role.push(("ExternalId", id.to_owned()));
    }

    let caller = match (get("source_profile"), get("credential_source")) {
        (Some(_), None) if depth == MAX_PROFILE_DEPTH => {
            return Err(profile_error(name, "source_profile forms a loop"));
        }
        (Some(source), None) => from_profile(environment, profiles, source, depth + 1)?,
        (None, Some("Environment")) => from_environment(environment)?,
        (None, Some("EcsContainer")) => container_source(environment)?,
        (None, Some("Ec2InstanceMetadata")) => Some(Source::Instance),
        (None, Some(other)) => {
            return Err(profile_error(name, &format!("credential_source {other:?} is unknown")));
        }
        _ => return Err(profile_error(name, "role_arn requires either source_profile or credential_source")),
    };
    let caller = caller.ok_or_else(|| profile_error(name, "its source has no credentials"))?;
    Ok(Some(Source::AssumeRole { role, caller: Box::new(caller) }))
}

fn source_without_role(name: &str, profile: &Profile, own_keys: Option<Source>) -> Result<Option<Source>> {
    if own_keys.is_some() {
        Ok(own_keys)
    } else if profile.contains_key("web_identity_token_file") {
        Err(profile_error(name, "web_identity_token_file requires role_arn"))
    } else if let Some(command) = profile.get("credential_process") {
        Ok(Some(Source::Process(command.clone())))
    } else if is_interactive(profile) {
        Err(profile_error(name, "signing in through a browser is not supported; use credential_process"))
    } else {
        Ok(None)
    }
}

fn is_interactive(profile: &Profile) -> bool {
    profile.keys().any(|key| key.starts_with("sso_") || key == "login_session")
}

fn container_source(environment: &Environment) -> Result<Option<Source>> {
    let url = if let Some(path) = environment.var("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI") {
        format!("http://{}{path}", CONTAINER_HOSTS[0])
    } else if let Some(url) = environment.var("AWS_CONTAINER_CREDENTIALS_FULL_URI") {
        url.to_owned()
    } else {
        return Ok(None);
    };

    if !is_encrypted_or_local(&url) {
        return Err(anyhow!(
            "the container credentials URI must use https, loopback, or the address of ECS or EKS"
        ));
    }
    Ok(Some(Source::Container(url)))
}

fn is_encrypted_or_local(url: &str) -> bool {
    let Ok(uri) = url.parse::<Uri>() else { return false };
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);

    match uri.scheme_str() {
        Some("https") => true,
        Some("http") => {
            CONTAINER_HOSTS.contains(&host) || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
        }
        _ => false,
    }
}
