//! The flags of authentication and authorization, and loading the files that they name.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use api_machinery::duration::parse_setting;
use clap::{ArgAction, Args};
use instrumentation::{API_SERVER, Counter, Gauge};

use crate::authn::{
    ALGORITHMS, Anonymous, Authentication, ClaimRule, Issuers, JwtAuthenticator, Mapping, TokenFile,
    TokenWebhook,
};
use crate::authz::{self, AbacPolicy, Authorizers, Chain, Link, Mode, WebhookAuthorizer, WebhookSettings};
use crate::file::{self, ReloadMetrics, Reloading};

const VERSIONS: [&str; 2] = ["v1", "v1beta1"];

static AUTHENTICATION_RELOADS: Counter<1> = Counter::new(
    &API_SERVER,
    "apiserver_authentication_config_controller_automatic_reloads_total",
    "[BETA] Reloads of the authentication configuration.",
    &["status"],
);
static AUTHENTICATION_RELOADED: Gauge<1> = Gauge::new(
    &API_SERVER,
    "apiserver_authentication_config_controller_automatic_reload_last_timestamp_seconds",
    "[BETA] Time of the last reload of the authentication configuration.",
    &["status"],
);
static AUTHORIZATION_RELOADS: Counter<1> = Counter::new(
    &API_SERVER,
    "apiserver_authorization_config_controller_automatic_reloads_total",
    "[BETA] Reloads of the authorization configuration.",
    &["status"],
);
static AUTHORIZATION_RELOADED: Gauge<1> = Gauge::new(
    &API_SERVER,
    "apiserver_authorization_config_controller_automatic_reload_last_timestamp_seconds",
    "[BETA] Time of the last reload of the authorization configuration.",
    &["status"],
);
const AUTHENTICATION_HASH: &str = "apiserver_authentication_config_controller_last_config_info";
const AUTHORIZATION_HASH: &str = "apiserver_authorization_config_controller_last_config_info";

/// The API server's flags for authentication and authorization. Some exclude others, so their defaults are applied later.
#[derive(Args, Clone, Debug)]
pub struct AuthFlags {
    /// Allow anonymous requests for health, version and cluster-info; true by default
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", action = ArgAction::Set)]
    anonymous_auth: Option<bool>,
    /// AuthenticationConfiguration file with OIDC issuers and anonymous paths; reloaded when it changes
    #[arg(long)]
    authentication_config: Option<PathBuf>,
    /// HTTPS URL of the OIDC issuer
    #[arg(long)]
    oidc_issuer_url: Option<String>,
    /// Client ID that ID tokens must have as an audience
    #[arg(long)]
    oidc_client_id: Option<String>,
    /// CA file for verifying the OIDC provider; defaults to the system's CAs
    #[arg(long)]
    oidc_ca_file: Option<PathBuf>,
    /// Claim that holds the user name; defaults to sub
    #[arg(long)]
    oidc_username_claim: Option<String>,
    /// Prefix of user names, or - for none; defaults to ISSUER# unless the claim is email
    #[arg(long)]
    oidc_username_prefix: Option<String>,
    /// Claim that holds the user's groups
    #[arg(long)]
    oidc_groups_claim: Option<String>,
    /// Prefix of group names
    #[arg(long)]
    oidc_groups_prefix: Option<String>,
    /// Accepted signing algorithms; defaults to RS256
    #[arg(long, value_delimiter = ',', value_parser = ALGORITHMS)]
    oidc_signing_algs: Vec<String>,
    /// CLAIM=VALUE that ID tokens must have; can be repeated
    #[arg(long)]
    oidc_required_claim: Vec<String>,
    /// CSV file of static bearer tokens: token,user,uid,"group1,group2"; reloaded when it changes
    #[arg(long)]
    token_auth_file: Option<PathBuf>,
    /// Kubeconfig of a webhook that authenticates bearer tokens
    #[arg(long)]
    authentication_token_webhook_config_file: Option<PathBuf>,
    /// Version of the TokenReviews for the webhook; defaults to v1beta1
    #[arg(long, value_parser = VERSIONS)]
    authentication_token_webhook_version: Option<String>,
    /// How long to cache the token webhook's responses; defaults to 2m
    #[arg(long, value_parser = parse_setting)]
    authentication_token_webhook_cache_ttl: Option<Duration>,
    /// AuthorizationConfiguration file with the authorizers; reloaded when it changes
    #[arg(long)]
    authorization_config: Option<PathBuf>,
    /// Authorizers to use, in order: Node, RBAC, Webhook, ABAC, AlwaysAllow, AlwaysDeny; defaults to Node,RBAC
    #[arg(long, value_delimiter = ',')]
    authorization_mode: Vec<String>,
    /// Policy file of the ABAC authorizer
    #[arg(long)]
    authorization_policy_file: Option<PathBuf>,
    /// Kubeconfig of the Webhook authorizer
    #[arg(long)]
    authorization_webhook_config_file: Option<PathBuf>,
    /// Version of the SubjectAccessReviews for the webhook; defaults to v1beta1
    #[arg(long, value_parser = VERSIONS)]
    authorization_webhook_version: Option<String>,
    /// How long to cache responses of the webhook that allow a request; defaults to 5m
    #[arg(long, value_parser = parse_setting)]
    authorization_webhook_cache_authorized_ttl: Option<Duration>,
    /// How long to cache the webhook's other responses; defaults to 30s
    #[arg(long, value_parser = parse_setting)]
    authorization_webhook_cache_unauthorized_ttl: Option<Duration>,
}

/// The configured authenticators and authorizers. The default adds no authenticator, and has the Node and RBAC authorizers.
#[derive(Clone, Default)]
pub struct AuthConfig {
    /// The authenticators.
    pub authentication: Arc<Authentication>,
    /// The authorizers.
    pub authorizers: Arc<Authorizers>,
}

impl std::fmt::Debug for AuthConfig {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("AuthConfig")
    }
}

/// Upstream treats an empty flag as unset.
fn flag_or_empty(flag: &Option<String>) -> &str {
    flag.as_deref().unwrap_or_default()
}

fn load_token_file(path: &Path) -> Result<Reloading<TokenFile>> {
    Reloading::load("--token-auth-file", path, None, Box::new(|text, _| TokenFile::parse(text)))
}

fn load_abac_policy(path: &Path) -> Result<Arc<AbacPolicy>> {
    let policy = file::read(path).and_then(|text| AbacPolicy::parse(&text));
    policy.map(Arc::new).with_context(|| format!("--authorization-policy-file: {}", path.display()))
}

/// An empty file must not select the system's CAs.
fn read_ca_file(path: &Path) -> Result<String> {
    let pem = file::read(path)?;
    ensure!(!pem.is_empty(), "the file is empty");
    Ok(pem)
}

fn claim_mapping(claim: &str, prefix: &str) -> Mapping {
    Mapping { claim: claim.to_owned(), prefix: Some(prefix.to_owned()), ..Mapping::default() }
}

impl AuthFlags {
    /// Validates the flags and loads their files. `disallowed` are the issuers of service account tokens.
    pub fn load(&self, disallowed: &[String]) -> Result<AuthConfig> {
        let authorizers = self.load_authorizers()?;
        let issuers = self.load_issuers(disallowed)?;

        let from_file = issuers.as_ref().and_then(|issuers| issuers.get().anonymous.clone());
        let anonymous = match (from_file, self.anonymous_auth) {
            (Some(_), Some(_)) => {
                let why = "--anonymous-auth flag cannot be set when anonymous field is configured in authentication configuration file";
                bail!("anonymous: Forbidden: {why}");
            }
            (Some(Anonymous::Everywhere), None) if authorizers.has("AlwaysAllow") => {
                bail!(
                    "anonymous: Forbidden: with the AlwaysAllow authorizer, anonymous access needs conditions"
                );
            }
            (Some(configured), None) => configured,
            (None, Some(false)) => Anonymous::Disabled,
            (None, _) if authorizers.has("AlwaysAllow") => {
                tracing::warn!(
                    "anonymous requests are disabled, because the AlwaysAllow authorizer would allow them all"
                );
                Anonymous::Disabled
            }
            (None, _) => Anonymous::PublicPaths,
        };

        let token_file = self.token_auth_file.as_deref().map(load_token_file).transpose()?;
        let authentication = Authentication {
            anonymous,
            token_file,
            issuers: issuers.map(Arc::new),
            webhook: self.token_webhook()?,
            ..Authentication::default()
        };
        Ok(AuthConfig { authentication: Arc::new(authentication), authorizers: Arc::new(authorizers) })
    }

    fn load_issuers(&self, disallowed: &[String]) -> Result<Option<Reloading<Issuers>>> {
        let texts = [
            &self.oidc_issuer_url,
            &self.oidc_client_id,
            &self.oidc_username_claim,
            &self.oidc_username_prefix,
            &self.oidc_groups_claim,
            &self.oidc_groups_prefix,
        ];
        let has_flags = texts.into_iter().any(|flag| !flag_or_empty(flag).is_empty())
            || self.oidc_ca_file.is_some()
            || !self.oidc_signing_algs.is_empty()
            || !self.oidc_required_claim.is_empty();

        match (&self.authentication_config, has_flags) {
            (None, false) => Ok(None),
            (Some(_), true) => {
                bail!("authentication-config file and oidc-* flags are mutually exclusive")
            }
            (Some(path), false) => {
                let disallowed = disallowed.to_vec();
                let metrics = ReloadMetrics::register(
                    &AUTHENTICATION_RELOADS,
                    &AUTHENTICATION_RELOADED,
                    AUTHENTICATION_HASH,
                );
                let parse =
                    move |text: &str, previous: Option<&Issuers>| Issuers::parse(text, &disallowed, previous);
                Reloading::load("--authentication-config", path, Some(metrics), Box::new(parse)).map(Some)
            }
            (None, true) => {
                let mut algorithms = self.oidc_signing_algs.clone();
                if algorithms.is_empty() {
                    algorithms.push("RS256".to_owned());
                }
                let issuers = Issuers::from_flags(self.jwt_authenticator()?, algorithms, disallowed);
                Ok(Some(Reloading::fixed(issuers.context("--oidc-*")?)))
            }
        }
    }

    fn jwt_authenticator(&self) -> Result<JwtAuthenticator> {
        let url = flag_or_empty(&self.oidc_issuer_url);
        let client = flag_or_empty(&self.oidc_client_id);
        if url.is_empty() || client.is_empty() {
            bail!(
                "oidc-issuer-url and oidc-client-id must be specified together when any oidc-* flags are set"
            );
        }

        let mut config = JwtAuthenticator::default();
        config.issuer.url = url.to_owned();
        config.issuer.audiences = vec![client.to_owned()];
        if let Some(path) = &self.oidc_ca_file {
            config.issuer.certificate_authority =
                read_ca_file(path).with_context(|| format!("--oidc-ca-file: {}", path.display()))?;
        }

        // As in upstream's `ToAuthenticationConfig`, the issuer is the default prefix of all names but email addresses.
        let claim = self.oidc_username_claim.as_deref().unwrap_or("sub");
        let prefix = match flag_or_empty(&self.oidc_username_prefix) {
            "" if claim != "email" => format!("{url}#"),
            "-" => String::new(),
            prefix => prefix.to_owned(),
        };
        config.claim_mappings.username = claim_mapping(claim, &prefix);

        let groups_claim = flag_or_empty(&self.oidc_groups_claim);
        let groups_prefix = flag_or_empty(&self.oidc_groups_prefix);
        config.claim_mappings.groups = claim_mapping(groups_claim, groups_prefix);
        if groups_claim.is_empty() && !groups_prefix.is_empty() {
            tracing::warn!("--oidc-groups-prefix has no effect without --oidc-groups-claim");
        }

        for required in &self.oidc_required_claim {
            let (claim, value) =
                required.split_once('=').context("--oidc-required-claim: expected CLAIM=VALUE")?;
            let claim = claim.trim().to_owned();
            let required_value = value.trim().to_owned();
            config.claim_validation_rules.push(ClaimRule { claim, required_value, ..ClaimRule::default() });
        }
        Ok(config)
    }

    fn token_webhook(&self) -> Result<Option<TokenWebhook>> {
        let version = self.authentication_token_webhook_version.as_deref();
        let ttl = self.authentication_token_webhook_cache_ttl;
        let flag = "--authentication-token-webhook-config-file";
        let Some(path) = &self.authentication_token_webhook_config_file else {
            if version.is_some() || ttl.is_some() {
                tracing::warn!("the --authentication-token-webhook-* flags have no effect without {flag}");
            }
            return Ok(None);
        };

        let webhook =
            TokenWebhook::new(path, version.unwrap_or("v1beta1"), ttl.unwrap_or(Duration::from_secs(120)));
        webhook.map(Some).context(flag)
    }

    fn load_authorizers(&self) -> Result<Authorizers> {
        let abac = self.authorization_policy_file.as_deref().map(load_abac_policy).transpose()?;

        let has_webhook_options = self.authorization_webhook_version.is_some()
            || self.authorization_webhook_cache_authorized_ttl.is_some()
            || self.authorization_webhook_cache_unauthorized_ttl.is_some();
        let modes = &self.authorization_mode;
        let has_webhook = self.authorization_webhook_config_file.is_some();

        let authorizers = match &self.authorization_config {
            Some(_) if has_webhook_options || has_webhook || !modes.is_empty() => {
                let others = "--authorization-mode or --authorization-webhook-* flags";
                bail!("--authorization-config can not be specified when {others} are defined");
            }
            Some(path) => {
                let parse = move |text: &str, previous: Option<&Vec<Link>>| {
                    authz::parse(text, abac.as_ref(), previous.map(Vec::as_slice))
                };
                let metrics = Some(ReloadMetrics::register(
                    &AUTHORIZATION_RELOADS,
                    &AUTHORIZATION_RELOADED,
                    AUTHORIZATION_HASH,
                ));
                let file = Reloading::load("--authorization-config", path, metrics, Box::new(parse))?;
                Authorizers(Chain::File(Box::new(file)))
            }
            None if modes.is_empty() => Authorizers::default(),
            None => Authorizers(Chain::Fixed(self.links_of_modes(abac.as_ref())?)),
        };

        if self.authorization_policy_file.is_some() && !authorizers.has("ABAC") {
            bail!("cannot specify --authorization-policy-file without mode ABAC");
        }
        if has_webhook && !authorizers.has("Webhook") {
            bail!("cannot specify --authorization-webhook-config-file without mode Webhook");
        }
        if has_webhook_options && !has_webhook {
            tracing::warn!("the --authorization-webhook-* flags have no effect without the mode Webhook");
        }
        Ok(authorizers)
    }

    fn links_of_modes(&self, abac: Option<&Arc<AbacPolicy>>) -> Result<Vec<Link>> {
        let modes = &self.authorization_mode;
        if (1..modes.len()).any(|index| modes[..index].contains(&modes[index])) {
            bail!("authorization-mode {} has mode specified more than once", modes.join(","));
        }

        let mut links = Vec::new();
        for mode in modes {
            let link =
                if mode == "Webhook" { self.webhook_authorizer()? } else { Link::of_type(mode, abac)? };
            links.push(link);
        }
        Ok(links)
    }

    fn webhook_authorizer(&self) -> Result<Link> {
        let Some(kubeconfig) = self.authorization_webhook_config_file.clone() else {
            bail!("authorization-mode Webhook's authorization config file not passed");
        };

        let settings = WebhookSettings {
            name: "default".to_owned(),
            kubeconfig,
            version: self.authorization_webhook_version.as_deref().unwrap_or("v1beta1").to_owned(),
            timeout: Duration::from_secs(30),
            authorized_ttl: self
                .authorization_webhook_cache_authorized_ttl
                .unwrap_or(authz::DEFAULT_AUTHORIZED_TTL),
            unauthorized_ttl: self
                .authorization_webhook_cache_unauthorized_ttl
                .unwrap_or(authz::DEFAULT_UNAUTHORIZED_TTL),
            denies_on_failure: false,
            conditions: Vec::new(),
        };
        let webhook = WebhookAuthorizer::new(settings).context("--authorization-webhook-config-file")?;
        Ok(Link::new(Mode::Webhook(Box::new(webhook))))
    }
}
