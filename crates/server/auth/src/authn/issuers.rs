//! The OIDC issuers of one configuration, and the verification of their tokens.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use api_machinery::decode::yaml;
use api_machinery::field::{Errors, Path};
use api_machinery::value_ext::ValueExt;
use instrumentation::{API_SERVER, Collector, Histogram, Kind, Page};
use jiff::Timestamp;
use offload::Mutex;
use serde_json::Value;
use small_code::StableSort;
use tokio::time::Instant;

use super::config::{AuthenticationConfiguration, IssuerConfig, JwtAuthenticator};
use super::jwt::{ALGORITHMS, Jwt};
use super::mapping::{ClaimMapper, Source};
use super::provider::{Location, Provider};
use super::{Anonymous, validation};
use crate::cache::{Cache, Digest, digest, hash_label};
use crate::file::{self, Reloading};
use crate::user::User;

const MAX_ISSUERS: usize = 64;
/// How long a verified token is not verified again, unless it expires or the keys change.
const CACHE_TTL: Duration = Duration::from_secs(10);
/// How many other issuers of distributed claims are remembered for each issuer.
const MAX_CLAIM_PROVIDERS: usize = 16;

static LATENCY: Histogram<2> = Histogram::new(
    &API_SERVER,
    "apiserver_authentication_jwt_authenticator_latency_seconds",
    "[ALPHA] Time to verify a token of a configured issuer that was not in the cache.",
    &["result", "jwt_issuer_hash"],
    &[0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0],
);

/// The compiled configuration.
pub struct Issuers {
    /// The file's `anonymous` field.
    pub anonymous: Option<Anonymous>,
    issuers: Vec<Issuer>,
    algorithms: Vec<String>,
    verified: Cache<VerifiedToken>,
}

struct Issuer {
    provider: Arc<Provider>,
    /// The label of its metrics.
    hash: String,
    audiences: Vec<String>,
    mapper: ClaimMapper,
    claim_providers: Mutex<Vec<Arc<Provider>>>,
}

#[derive(Clone)]
struct VerifiedToken {
    user: Arc<User>,
    expiry: Timestamp,
    issuer: usize,
    /// That of the issuer's keys. The entry is void once they change.
    generation: u64,
}

impl Issuers {
    /// Compiles a file. Providers that `previous` has too keep their keys, and new ones are fetched.
    pub fn parse(text: &str, disallowed: &[String], previous: Option<&Issuers>) -> Result<Issuers> {
        let config: AuthenticationConfiguration = yaml::from_str(text)?;
        file::check_kind(&config.api_version, &config.kind, "AuthenticationConfiguration")?;

        let mut errors = Errors::new();
        let issuers = compile_issuers(&config.jwt, disallowed, previous, &mut errors)?;
        let anonymous =
            config.anonymous.map(|anonymous| validation::compile_anonymous(&anonymous, &mut errors));
        if previous.is_some_and(|previous| previous.anonymous != anonymous) {
            errors.forbidden(&Path::new("anonymous"), "changed from initial configuration file");
        }
        file::fail_on_errors(&errors, text).context("invalid authentication configuration")?;

        let issuers = Issuers {
            anonymous,
            issuers,
            algorithms: ALGORITHMS.map(str::to_owned).into(),
            verified: Cache::default(),
        };
        if previous.is_some() {
            issuers.prefetch();
        }
        Ok(issuers)
    }

    /// The one issuer of the `--oidc-*` flags.
    pub fn from_flags(
        config: JwtAuthenticator,
        algorithms: Vec<String>,
        disallowed: &[String],
    ) -> Result<Issuers> {
        let mut errors = Errors::new();
        let issuers = compile_issuers(&[config], disallowed, None, &mut errors)?;
        file::fail_on_errors(&errors, "").context("invalid authentication configuration")?;
        Ok(Issuers { anonymous: None, issuers, algorithms, verified: Cache::default() })
    }

    fn provider_at(&self, location: &Location) -> Option<&Arc<Provider>> {
        self.issuers.iter().map(|issuer| &issuer.provider).find(|provider| provider.location() == location)
    }

    pub fn prefetch(&self) {
        for issuer in &self.issuers {
            issuer.provider.start_fetch();
        }
    }

    pub fn cached_user(&self, token: &Digest, now: Timestamp) -> Option<Arc<User>> {
        let VerifiedToken { user, expiry, issuer, generation } = self.verified.get(token)?;
        if now > expiry || self.issuers[issuer].provider.generation() != generation {
            return None;
        }
        Some(user)
    }

    /// The user of a token, or `None` if it is not a JWT of one of the issuers.
    pub async fn verify(&self, token: &str, now: Timestamp) -> Result<Option<Arc<User>>> {
        let Some(jwt) = Jwt::parse(token) else { return Ok(None) };
        let found = self.issuers.iter().position(|issuer| issuer.provider.location().issuer == jwt.issuer());
        let Some(index) = found else { return Ok(None) };
        let issuer = &self.issuers[index];

        let started = Instant::now();
        let result = issuer.verify(index, jwt, &self.algorithms, now).await;
        let outcome = if result.is_ok() { "success" } else { "failure" };
        LATENCY.with([outcome, &issuer.hash]).observe_duration(started.elapsed());

        let verified = result?;
        let user = verified.user.clone();
        self.verified.insert(digest(token.as_bytes()), verified, user.size(), CACHE_TTL);
        Ok(Some(user))
    }
}

/// The series of an issuer go when it leaves the configuration.
impl Collector for Reloading<Issuers> {
    fn collect(&self, page: &mut Page) {
        let current = self.last_loaded();

        let name = "apiserver_authentication_jwt_authenticator_jwks_fetch_last_key_set_info";
        page.family(
            name,
            Kind::Gauge,
            "[ALPHA] The hash of the key set that was last fetched from an issuer.",
        );
        for issuer in &current.issuers {
            if let Some(hash) = issuer.provider.last_fetches().key_set_hash {
                page.add(&[("hash", &hash), ("jwt_issuer_hash", &issuer.hash)], 1.0, None);
            }
        }

        let name = "apiserver_authentication_jwt_authenticator_jwks_fetch_last_timestamp_seconds";
        page.family(name, Kind::Gauge, "[ALPHA] Time of the last fetch of an issuer's key set, by result.");
        for issuer in &current.issuers {
            let fetches = issuer.provider.last_fetches();
            for (result, time) in [("failure", fetches.failure), ("success", fetches.success)] {
                let Some(time) = time else { continue };
                let labels = [("jwt_issuer_hash", issuer.hash.as_str()), ("result", result)];
                page.add(&labels, time.as_duration().as_secs_f64(), None);
            }
        }
    }
}

/// The result is incomplete if errors were added.
fn compile_issuers(
    configs: &[JwtAuthenticator],
    disallowed: &[String],
    previous: Option<&Issuers>,
    errors: &mut Errors,
) -> Result<Vec<Issuer>> {
    let list = Path::new("jwt");
    let mut issuers = Vec::new();
    if configs.len() > MAX_ISSUERS {
        errors.too_many(&list, configs.len(), MAX_ISSUERS);
        return Ok(issuers);
    }

    for (index, config) in configs.iter().enumerate() {
        let item = list.index(index);
        let issuer = &config.issuer;
        let at = item.child("issuer");
        validation::validate_issuer(issuer, disallowed, &at, errors);
        let mapper = validation::compile_mapper(config, &item, errors);
        validate_unique_urls(issuer, &configs[..index], &at, errors);
        if !errors.is_empty() {
            continue;
        }

        let location = Location {
            issuer: issuer.url.clone(),
            discovery_url: issuer.discovery_url.clone(),
            authorities: issuer.certificate_authority.clone(),
        };
        let provider = match previous.and_then(|previous| previous.provider_at(&location)) {
            Some(known) => known.clone(),
            None => Arc::new(Provider::new(location)?),
        };

        let hash = hash_label(issuer.url.as_bytes());
        let mut audiences = issuer.audiences.clone();
        audiences.stable_sort();
        issuers.push(Issuer { provider, hash, audiences, mapper, claim_providers: Mutex::default() });
    }
    Ok(issuers)
}

fn validate_unique_urls(
    issuer: &IssuerConfig,
    earlier: &[JwtAuthenticator],
    at: &Path<'_>,
    errors: &mut Errors,
) {
    let IssuerConfig { url, discovery_url, .. } = issuer;
    if earlier.iter().any(|other| other.issuer.url == *url) {
        errors.duplicate(&at.child("url"), url.as_str());
    }
    if !discovery_url.is_empty() && earlier.iter().any(|other| other.issuer.discovery_url == *discovery_url) {
        errors.duplicate(&at.child("discoveryURL"), discovery_url.as_str());
    }
}

impl Issuer {
    /// `index` is this issuer's position in [`Issuers`].
    async fn verify(
        &self,
        index: usize,
        mut jwt: Jwt<'_>,
        algorithms: &[String],
        now: Timestamp,
    ) -> Result<VerifiedToken> {
        let expiry = self.check_claims_and_header(&jwt, algorithms, now).context("oidc: verify token")?;
        let generation = self.provider.verify(&jwt).await?;

        if let Source::Claim { name, .. } = &self.mapper.groups
            && jwt.claims.get(name).is_none()
            && let Some(source) = jwt.claims["_claim_names"].get(name)
        {
            let source = &jwt.claims["_claim_sources"][source.str_or_empty()];
            let groups = self.distributed_claim(name, source, algorithms, now).await;
            jwt.claims[name] = groups.context("oidc: could not expand distributed claims")?;
        }

        let user = Arc::new(self.mapper.map_user(&jwt.claims)?);
        Ok(VerifiedToken { user, expiry, issuer: index, generation })
    }

    fn check_claims_and_header(
        &self,
        jwt: &Jwt<'_>,
        algorithms: &[String],
        now: Timestamp,
    ) -> Result<Timestamp> {
        let expiry = jwt.check_claims(&self.audiences, now)?;
        jwt.check_header(algorithms)?;
        Ok(expiry)
    }

    /// Fetches a claim from the endpoint that a verified token names. As in upstream's `claimResolver`, an aggregated claim,
    /// which has no endpoint, counts as absent.
    async fn distributed_claim(
        &self,
        name: &str,
        source: &Value,
        algorithms: &[String],
        now: Timestamp,
    ) -> Result<Value> {
        if !source.is_object() {
            bail!("_claim_sources lacks the source of the claim {name:?}");
        }
        let url = source["endpoint"].str_or_empty();
        if url.is_empty() {
            return Ok(Value::Null);
        }

        let response = self.provider.get(url, source["access_token"].str_or_empty()).await;
        let body = response.with_context(|| format!("while getting distributed claim {name:?}"))?;
        let text = str::from_utf8(&body).unwrap_or_default();
        let jwt = Jwt::parse(text.trim()).context("the endpoint did not return a JWT")?;

        self.check_claims_and_header(&jwt, algorithms, now)?;
        let provider = self.claim_provider(jwt.issuer())?;
        provider.verify(&jwt).await?;
        jwt.claims
            .get(name)
            .cloned()
            .with_context(|| format!("the endpoint's JWT does not contain the claim {name:?}"))
    }

    fn claim_provider(&self, issuer: &str) -> Result<Arc<Provider>> {
        for known in self.claim_providers.lock().iter().chain([&self.provider]) {
            if known.location().issuer == issuer {
                return Ok(known.clone());
            }
        }

        let authorities = self.provider.location().authorities.clone();
        let location = Location { issuer: issuer.to_owned(), discovery_url: String::new(), authorities };
        let provider = Arc::new(Provider::new(location)?);

        let mut others = self.claim_providers.lock();
        others.truncate(MAX_CLAIM_PROVIDERS - 1);
        others.insert(0, provider.clone());
        Ok(provider)
    }
}
