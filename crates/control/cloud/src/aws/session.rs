//! The settings that AWS's SDKs take from the environment: the region, endpoints, CAs and the instance metadata service (IMDSv2).
//!
//! `--cloud-config` overrides the environment, which overrides the profile.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, StatusCode, Uri};

use super::AwsConfig;
use super::profile::Profiles;
use crate::environment::{Environment, SettingError, validate_endpoint};
use crate::provider::{ProviderError, ProviderResult};
use crate::request::{HttpClient, RequestError, classify, retry};

/// The timeout of a request to the instance's or the container's metadata service.
const METADATA_TIMEOUT: Duration = Duration::from_secs(2);

/// The endpoint of a service.
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// The service's endpoint.
    pub uri: Uri,
    /// Its name in signatures.
    pub service: &'static str,
    /// The API's version.
    pub version: &'static str,
}

/// The settings that all requests share.
pub struct Session {
    pub(super) environment: Environment,
    pub(super) http: HttpClient,
    pub(super) region: String,
    profiles: Profiles,
    /// `None` if the metadata service is disabled.
    metadata_endpoint: Option<String>,
    sts_endpoint: Option<String>,
}

impl Session {
    /// Reads the settings, and sends nothing. The region is empty if none of them has one.
    pub fn new(config: &AwsConfig, environment: &Environment) -> Result<Self, SettingError> {
        let profiles = match Profiles::load(environment) {
            Err(error) if environment.var("AWS_ACCESS_KEY_ID").is_some() => {
                tracing::warn!(%error, "ignoring the AWS profile; the environment has credentials");
                Profiles::default()
            }
            profiles => profiles?,
        };

        let setting = |variable, key| environment.var(variable).or_else(|| profiles.setting(key));
        let region = match config.region.as_str() {
            "" => environment.var("AWS_REGION").or(setting("AWS_DEFAULT_REGION", "region")),
            configured => Some(configured),
        };
        let ca_bundle = config.ca_bundle.as_deref().or(setting("AWS_CA_BUNDLE", "ca_bundle").map(Path::new));
        let metadata_endpoint = metadata_endpoint(config, environment, &profiles)?;

        Ok(Self {
            environment: environment.clone(),
            http: HttpClient::new(ca_bundle)?,
            region: validate_region(region.unwrap_or_default())?,
            metadata_endpoint,
            sts_endpoint: config.sts_endpoint.clone(),
            profiles,
        })
    }

    /// Takes the instance's region, unless one is set.
    pub(super) async fn discover_region(&mut self) -> Result<(), SettingError> {
        if self.region.is_empty() {
            let response = self.read_metadata("placement/region").await;
            let region = response.map_err(|error| discovery_error("region", &error))?;
            self.region = validate_region(&region)?;
        }
        Ok(())
    }

    /// The VPC of the instance's primary network interface.
    pub(super) async fn discover_vpc(&self) -> Result<String, SettingError> {
        let mac = self.read_metadata("mac").await.map_err(|error| discovery_error("vpc", &error))?;
        let vpc = self.read_metadata(&format!("network/interfaces/macs/{mac}/vpc-id")).await;
        vpc.map_err(|error| discovery_error("vpc", &error))
    }

    pub(super) fn ec2(&self, configured: Option<&str>) -> Result<Endpoint, SettingError> {
        self.service_endpoint("ec2Endpoint", configured, "EC2", "ec2", "2016-11-15")
    }

    pub(super) fn elb(&self, configured: Option<&str>) -> Result<Endpoint, SettingError> {
        self.service_endpoint(
            "elbEndpoint",
            configured,
            "ELASTIC_LOAD_BALANCING_V2",
            "elasticloadbalancing",
            "2015-12-01",
        )
    }

    pub(super) fn sts(&self) -> Result<Endpoint, SettingError> {
        self.service_endpoint("stsEndpoint", self.sts_endpoint.as_deref(), "STS", "sts", "2011-06-15")
    }

    fn service_endpoint(
        &self,
        field: &str,
        configured: Option<&str>,
        service_id: &str,
        service: &'static str,
        version: &'static str,
    ) -> Result<Endpoint, SettingError> {
        let configured = configured
            .or(self.environment.var(&format!("AWS_ENDPOINT_URL_{service_id}")))
            .or(self.environment.var("AWS_ENDPOINT_URL"))
            .or(self.profiles.setting("endpoint_url"));
        let default = format!("https://{service}.{}.{}", self.region, dns_suffix(&self.region));

        let uri = format!("{}/", validate_endpoint(field, configured, &default)?).parse();
        Ok(Endpoint { uri: uri.map_err(|error| SettingError::new(field, error))?, service, version })
    }

    pub(super) fn has_metadata_service(&self) -> bool {
        self.metadata_endpoint.is_some()
    }

    /// Reads an item of the instance's metadata. There is no fallback to IMDSv1.
    pub(super) async fn read_metadata(&self, path: &str) -> ProviderResult<String> {
        let Some(base) = &self.metadata_endpoint else {
            return Err(ProviderError::Permanent("AWS_EC2_METADATA_DISABLED is set".to_owned()));
        };

        let lifetime = ("x-aws-ec2-metadata-token-ttl-seconds", "60");
        let token =
            self.local_request(Method::PUT, &format!("{base}/latest/api/token"), Some(lifetime)).await?;

        let url = format!("{base}/latest/meta-data/{path}");
        self.local_request(Method::GET, &url, Some(("x-aws-ec2-metadata-token", token.as_str()))).await
    }

    /// Returns the text of a metadata service's response. Errors never quote it, because it may hold secrets.
    pub(super) async fn local_request(
        &self,
        method: Method,
        url: &str,
        header: Option<(&str, &str)>,
    ) -> ProviderResult<String> {
        let attempt = || async {
            let mut builder = Request::builder().method(method.clone()).uri(url);
            if let Some((name, value)) = header {
                builder = builder.header(name, value);
            }
            let request = builder
                .body(Bytes::new())
                .map_err(|error| ProviderError::Permanent(format!("metadata service: {error}")))?;

            let response = self.http.send_within("metadata service", request, METADATA_TIMEOUT).await?;
            let text = String::from_utf8_lossy(response.body()).trim().to_owned();
            if response.status() == StatusCode::OK && !text.is_empty() {
                return Ok(text);
            }

            let message = format!("{method} {url}: {} without a value", response.status());
            Err(RequestError::from(classify(response.status(), response.headers(), message)))
        };

        Ok(retry(&self.environment.entropy, true, attempt).await?)
    }
}

/// `None` if the metadata service is disabled. The endpoint is validated even then.
fn metadata_endpoint(
    config: &AwsConfig,
    environment: &Environment,
    profiles: &Profiles,
) -> Result<Option<String>, SettingError> {
    let setting = |variable, key| environment.var(variable).or_else(|| profiles.setting(key));

    let mode = setting("AWS_EC2_METADATA_SERVICE_ENDPOINT_MODE", "ec2_metadata_service_endpoint_mode");
    let is_ipv6 = mode.is_some_and(|mode| mode.eq_ignore_ascii_case("ipv6"));
    let default = if is_ipv6 { "http://[fd00:ec2::254]" } else { "http://169.254.169.254" };

    let inherited = setting("AWS_EC2_METADATA_SERVICE_ENDPOINT", "ec2_metadata_service_endpoint");
    let configured = config.metadata_endpoint.as_deref().or(inherited);
    let endpoint = validate_endpoint("metadataEndpoint", configured, default)?;

    match environment.var("AWS_EC2_METADATA_DISABLED") {
        Some(value) if value.eq_ignore_ascii_case("true") => Ok(None),
        _ => Ok(Some(endpoint)),
    }
}

fn discovery_error(field: &str, error: &ProviderError) -> SettingError {
    SettingError::new(field, format!("not set, and not available from the instance's metadata: {error}"))
}

/// The region becomes part of host names.
fn validate_region(region: &str) -> Result<String, SettingError> {
    if region.len() < 64 && region.chars().all(|letter| letter.is_ascii_alphanumeric() || letter == '-') {
        return Ok(region.to_owned());
    }
    Err(SettingError::new("region", "must be a name such as eu-central-1"))
}

/// The domain of a region's partition.
pub fn dns_suffix(region: &str) -> &'static str {
    match region.split('-').next() {
        Some("cn") => "amazonaws.com.cn",
        Some("eusc") => "amazonaws.eu",
        _ => "amazonaws.com",
    }
}
