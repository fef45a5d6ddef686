//! The file of `--tracing-config-file`, and the `tracing` section of a KubeletConfiguration.

use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::{anyhow, bail};
use api_machinery::decode::{MAX_BYTES, yaml};
use offload::fs::File;
use serde::Deserialize;

/// The rate at which every request is sampled.
pub(crate) const MILLION: u64 = 1_000_000;
const VERSIONS: [&str; 3] =
    ["apiserver.config.k8s.io/v1", "apiserver.config.k8s.io/v1beta1", "apiserver.config.k8s.io/v1alpha1"];
const DEFAULT_ENDPOINT: &str = "localhost:4317";

/// A valid TracingConfiguration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TracingConfig {
    pub(crate) endpoint: Endpoint,
    pub(crate) rate_per_million: u64,
}

/// What is wrong with a TracingConfiguration.
#[derive(Debug)]
pub struct InvalidField {
    /// The field's name.
    pub field: &'static str,
    /// What its value must be.
    pub problem: &'static str,
}

/// The address of the collector.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Endpoint {
    Tcp(String),
    /// An abstract socket's path starts with NUL.
    Unix(PathBuf),
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct TracingConfiguration {
    api_version: String,
    kind: String,
    endpoint: Option<String>,
    sampling_rate_per_million: i64,
}

impl TracingConfig {
    /// Reads a YAML or JSON file.
    pub fn read(path: &Path) -> anyhow::Result<TracingConfig> {
        let mut bytes = Vec::new();
        // The parser rejects a file that exceeds its limit.
        File::open(path)?.take(MAX_BYTES as u64 + 1).read_to_end(&mut bytes)?;
        Self::parse(&yaml::text(&bytes)?)
    }

    fn parse(text: &str) -> anyhow::Result<TracingConfig> {
        let file: TracingConfiguration = yaml::from_str(text)?;
        let version = file.api_version.as_str();
        let kind = file.kind.as_str();
        if !VERSIONS.contains(&version) || kind != "TracingConfiguration" {
            let expected = VERSIONS[0];
            bail!(
                "expected apiVersion {expected} and kind TracingConfiguration, found {version:?} and {kind:?}"
            );
        }

        let config = Self::new(file.endpoint.as_deref(), file.sampling_rate_per_million);
        config.map_err(|InvalidField { field, problem }| {
            anyhow!("line {}: {field}: {problem}", yaml::line_of(text, field).unwrap_or(1))
        })
    }

    /// Validates the two fields.
    pub fn new(
        endpoint: Option<&str>,
        sampling_rate_per_million: i64,
    ) -> Result<TracingConfig, InvalidField> {
        let Some(endpoint) = parse_endpoint(endpoint.unwrap_or(DEFAULT_ENDPOINT)) else {
            let problem = "must be the collector's gRPC address as HOST:PORT, dns:///HOST:PORT, unix:///PATH or unix-abstract:NAME";
            return Err(InvalidField { field: "endpoint", problem });
        };
        let Ok(rate_per_million @ ..=MILLION) = u64::try_from(sampling_rate_per_million) else {
            return Err(InvalidField {
                field: "samplingRatePerMillion",
                problem: "must be between 0 and 1000000",
            });
        };
        Ok(TracingConfig { endpoint, rate_per_million })
    }
}

/// Parses a gRPC target name.
fn parse_endpoint(target: &str) -> Option<Endpoint> {
    let (scheme, rest) = target.split_once(':')?;
    let path = rest.strip_prefix("//").unwrap_or(rest);
    match scheme {
        "unix" | "unix-abstract" if path.is_empty() => None,
        "unix" => Some(Endpoint::Unix(path.into())),
        "unix-abstract" => Some(Endpoint::Unix(format!("\0{path}").into())),
        // In `dns:4317`, `dns` is a host.
        "dns" if rest.parse::<u16>().is_err() => parse_tcp_endpoint(rest.trim_start_matches('/')),
        _ => parse_tcp_endpoint(target),
    }
}

fn parse_tcp_endpoint(address: &str) -> Option<Endpoint> {
    let (host, port) = address.rsplit_once(':')?;
    let port: u16 = port.parse().ok()?;
    if port == 0 || !is_valid_host(host) {
        return None;
    }
    Some(Endpoint::Tcp(address.to_owned()))
}

fn is_valid_host(host: &str) -> bool {
    if let Some(ip) = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        return ip.parse::<std::net::Ipv6Addr>().is_ok();
    }
    !host.is_empty() && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(fields: &str) -> anyhow::Result<TracingConfig> {
        TracingConfig::parse(&format!(
            "apiVersion: apiserver.config.k8s.io/v1beta1\nkind: TracingConfiguration\n{fields}"
        ))
    }

    #[test]
    fn endpoints_are_grpc_targets() {
        let tcp = |address: &str| Endpoint::Tcp(address.to_owned());
        assert_eq!(
            parse("").ok(),
            Some(TracingConfig { endpoint: tcp(DEFAULT_ENDPOINT), rate_per_million: 0 })
        );
        for (target, expected) in [
            ("[::1]:4317", tcp("[::1]:4317")),
            ("dns:///otel.test:1", tcp("otel.test:1")),
            ("unix:///run/otel", Endpoint::Unix("/run/otel".into())),
            ("unix-abstract:otel", Endpoint::Unix("\0otel".into())),
        ] {
            assert_eq!(parse_endpoint(target), Some(expected));
        }
    }

    #[test]
    fn errors_name_the_line_and_the_field() {
        for field in [
            "endpoint: http://otel.test:4317",
            "endpoint: otel.test",
            "endpoint: otel.test:70000",
            "samplingRatePerMillion: -1",
            "samplingRatePerMillion: 1000001",
            "samplingRate: 1",
        ] {
            let error = parse(field).expect_err(field).to_string();
            let name = field.split(':').next().unwrap_or_default();
            assert!(error.contains("line 3") && error.contains(name), "{field}: {error}");
        }
    }
}
