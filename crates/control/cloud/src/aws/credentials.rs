//! The standard credential chain: fetches credentials from their source, and renews them.

use std::path::Path;
use std::sync::Arc;

use http::Method;
use serde_json::Value;

use super::credential_source::{self, Role, Source};
use super::profile::Profiles;
use super::query::{Parameters, send};
use super::session::Session;
use super::sign::Credentials;
use super::xml;
use crate::environment::{Environment, SettingError, read_file};
use crate::provider::{ProviderError, ProviderResult};
use crate::refresh::{CredentialCache, Expiring};
use crate::request::retry;

/// The credentials of this process.
pub struct CredentialChain {
    session: Arc<Session>,
    cache: CredentialCache<Credentials>,
    /// Whether the instance's role was chosen at the start. It does not stand in for a source that disappears.
    uses_instance_role: bool,
}

/// Reads the profiles each time, so that changed keys take effect.
fn choose_source(environment: &Environment) -> anyhow::Result<Source> {
    match credential_source::from_environment(environment)? {
        Some(keys) => Ok(keys),
        None => credential_source::choose(environment, &Profiles::load(environment)?),
    }
}

impl CredentialChain {
    /// Checks that a source is set up, and sends nothing.
    pub fn new(session: Arc<Session>) -> Result<Self, SettingError> {
        let source = choose_source(&session.environment)
            .map_err(|problem| SettingError::new("credentials", problem))?;
        let uses_instance_role = source == Source::Instance;
        if uses_instance_role && !session.has_metadata_service() {
            let problem = "none found: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, AWS_PROFILE or \
                        AWS_WEB_IDENTITY_TOKEN_FILE, or unset AWS_EC2_METADATA_DISABLED to use the instance's role";
            return Err(SettingError::new("credentials", problem));
        }

        session.sts()?;
        Ok(Self {
            cache: CredentialCache::new(session.environment.clock.clone()),
            session,
            uses_instance_role,
        })
    }

    /// The current credentials.
    pub async fn get(&self) -> ProviderResult<Credentials> {
        self.cache.get(Box::pin(self.renew())).await
    }

    /// Drops credentials that AWS has rejected.
    pub fn invalidate(&self) {
        self.cache.invalidate();
    }

    async fn renew(&self) -> ProviderResult<Expiring<Credentials>> {
        let mut source = choose_source(&self.session.environment)
            .map_err(|error| ProviderError::Unauthenticated(error.to_string()))?;
        if source == Source::Instance && !self.uses_instance_role {
            return Err(ProviderError::Unauthenticated(
                "the AWS profile no longer has credentials".to_owned(),
            ));
        }

        // A chain of roles is followed to the source that has credentials of its own, and then assumed from there
        // outwards.
        let mut roles = Vec::new();
        let mut current = loop {
            break match source {
                Source::AssumeRole { role, caller } => {
                    roles.push(role);
                    source = *caller;
                    continue;
                }
                Source::Keys(value) => Expiring { value, expires: None },
                Source::WebIdentity { mut role, token_file } => {
                    role.push(("WebIdentityToken", read_token(&token_file)?));
                    self.assume_role("AssumeRoleWithWebIdentity", role, None).await?
                }
                Source::Process(command) => run_process(&command).await?,
                Source::Container(url) => self.container_role(&url).await?,
                Source::Instance => self.instance_role().await?,
            };
        };

        while let Some(role) = roles.pop() {
            current = self.assume_role("AssumeRole", role, Some(&current.value)).await?;
        }
        Ok(current)
    }

    async fn assume_role(
        &self,
        action: &str,
        role: Role,
        caller: Option<&Credentials>,
    ) -> ProviderResult<Expiring<Credentials>> {
        let sts = self.session.sts().map_err(|error| ProviderError::Permanent(error.to_string()))?;
        let parameters = Parameters::default().with_all(&role);
        let attempt = || send(&self.session, &sts, action, &parameters, caller);
        let response = retry(&self.session.environment.entropy, true, attempt).await.map_err(unavailable)?;

        let document = xml::parse(&response)?;
        let result = format!("{action}Result");
        parse_credentials(action, &|name| {
            xml::text(document.root_element(), &[&result, "Credentials", name]).to_owned()
        })
    }

    async fn container_role(&self, url: &str) -> ProviderResult<Expiring<Credentials>> {
        let environment = &self.session.environment;
        let token = match environment.var("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE") {
            Some(file) => Some(read_token(file)?),
            None => environment.var("AWS_CONTAINER_AUTHORIZATION_TOKEN").map(str::to_owned),
        };

        let header = token.as_deref().map(|token| ("authorization", token));
        let response = self.session.local_request(Method::GET, url, header).await.map_err(unavailable)?;
        read_json("the container's credentials endpoint", &response)
    }

    async fn instance_role(&self) -> ProviderResult<Expiring<Credentials>> {
        let roles = self.session.read_metadata("iam/security-credentials/").await.map_err(|error| {
            let problem =
                format!("none in the environment or a profile, and no instance role was found: {error}");
            ProviderError::Unauthenticated(problem)
        })?;

        let path = format!("iam/security-credentials/{}", roles.lines().next().unwrap_or_default());
        let response = self.session.read_metadata(&path).await.map_err(unavailable)?;
        read_json("the instance metadata service", &response)
    }
}

/// A source's error must not pass for one of the request that needed the credentials, least of all for "not found".
fn unavailable(error: impl Into<ProviderError>) -> ProviderError {
    match error.into() {
        error @ (ProviderError::Throttled { .. } | ProviderError::Unauthenticated(_)) => error,
        error => ProviderError::Unauthenticated(error.to_string()),
    }
}

fn read_token(file: &str) -> ProviderResult<String> {
    let text =
        read_file(Path::new(file)).map_err(|error| ProviderError::Unauthenticated(error.to_string()))?;
    Ok(text.trim().to_owned())
}

/// Runs a `credential_process`. Its output stays out of errors, which become events.
async fn run_process(command: &str) -> ProviderResult<Expiring<Credentials>> {
    use host::process::{Command, LinuxRunner, Runner as _};

    let failed = |problem: String| ProviderError::Unauthenticated(format!("credential_process {problem}"));
    let output = LinuxRunner.output(&Command::new("/bin/sh").args(["-c", command])).await;
    let output = output.map_err(|error| failed(format!("failed: {error}")))?;
    if !output.success() {
        return Err(failed(format!("exited with code {}", output.status)));
    }

    read_json("credential_process", &String::from_utf8_lossy(&output.stdout))
}

fn read_json(origin: &str, text: &str) -> ProviderResult<Expiring<Credentials>> {
    let document: Value = serde_json::from_str(text).unwrap_or_default();
    parse_credentials(origin, &|name| document[name].as_str().unwrap_or_default().to_owned())
}

fn parse_credentials(origin: &str, field: &dyn Fn(&str) -> String) -> ProviderResult<Expiring<Credentials>> {
    let invalid = |problem: &str| ProviderError::Unauthenticated(format!("{origin} returned {problem}"));
    let optional = |name: &str| Some(field(name)).filter(|value| !value.is_empty());

    let (Some(access_key), Some(secret_key)) = (optional("AccessKeyId"), optional("SecretAccessKey")) else {
        return Err(invalid("no credentials"));
    };
    let session_token = optional("SessionToken").or(optional("Token"));
    let expires = match optional("Expiration") {
        Some(text) => {
            Some(api_machinery::clock::parse(&text).ok_or_else(|| invalid("an invalid expiry time"))?)
        }
        None => None,
    };

    Ok(Expiring { value: Credentials { access_key, secret_key, session_token }, expires })
}
