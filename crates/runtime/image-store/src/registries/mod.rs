//! The format of k3s's `registries.yaml`, and its validation. Values are validated while they are decoded, so that errors
//! have their line.

mod input;
mod rewrites;
mod skipped;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow, bail, ensure};
use api_machinery::decode::yaml;
use base64::Engine as _;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};

pub use self::input::read_text;
pub use self::rewrites::Rule;
pub use self::skipped::Skipped;

/// The key for all registries that have no entry of their own.
pub const WILDCARD: &str = "*";
pub(crate) const DOCKER_HUB: &str = "docker.io";
/// The host that serves [`DOCKER_HUB`].
const DOCKER_HUB_HOST: &str = "registry-1.docker.io";
/// Docker Hub's names in each section. The first that has an entry counts: k3s finds mirrors by an image's registry, and credentials
/// by the host that is contacted.
const HUB_IN_MIRRORS: [&str; 3] = [DOCKER_HUB, "index.docker.io", DOCKER_HUB_HOST];
const HUB_IN_CONFIGS: [&str; 3] = [DOCKER_HUB_HOST, DOCKER_HUB, "index.docker.io"];

/// The whole file.
#[derive(Default, Deserialize)]
#[serde(from = "File")]
pub struct Registries {
    /// By the registry in image names.
    pub mirrors: BTreeMap<Host, Mirror>,
    /// By the host that is contacted.
    pub configs: BTreeMap<Host, HostConfig>,
    /// What has no effect, here as in k3s.
    pub skipped: Vec<Skipped>,
    /// About the certificates that cannot be read. As in k3s, only the pulls that need them fail.
    unusable_files: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct File {
    mirrors: BTreeMap<Key, Mirror>,
    configs: BTreeMap<Key, HostConfig>,
}

/// A host, and the name by which the file calls it.
#[derive(PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(try_from = "String")]
struct Key {
    /// `None` for a pattern or a URL. k3s compares those with hosts as they are, so it never uses their entries.
    host: Option<Host>,
    text: String,
}

impl TryFrom<String> for Key {
    type Error = anyhow::Error;

    fn try_from(text: String) -> Result<Self> {
        let host = if matches_no_host(&text) { None } else { Some(Host::try_from(text.clone())?) };
        Ok(Key { host, text })
    }
}

/// A name with credentials is left to [`Host`], which refuses it without quoting it.
fn matches_no_host(key: &str) -> bool {
    key != WILDCARD && key.contains(['*', '/']) && !key.contains('@')
}

impl From<File> for Registries {
    fn from(file: File) -> Self {
        let mut registries = Self::default();
        for (host, mirror) in entries_of_hosts(file.mirrors, HUB_IN_MIRRORS) {
            let kept = registries.mirrors.entry(host).or_default();
            if kept.endpoint.is_empty() && !mirror.endpoint.is_empty() {
                *kept = mirror;
            }
        }

        for (host, config) in entries_of_hosts(file.configs, HUB_IN_CONFIGS) {
            let auth = if host.0 == WILDCARD { None } else { config.auth };
            let kept = registries.configs.entry(host).or_default();
            kept.auth = kept.auth.take().or(auth);
            kept.tls = kept.tls.take().or(config.tls);
        }
        registries
    }
}

/// Only Docker Hub has several entries, which come in the order of `hub_names`.
fn entries_of_hosts<T>(mut entries: BTreeMap<Key, T>, hub_names: [&str; 3]) -> Vec<(Host, T)> {
    let hub = Host(DOCKER_HUB.to_owned());
    let mut hosts = Vec::new();
    for name in hub_names {
        let key = Key { host: Some(hub.clone()), text: name.to_owned() };
        hosts.extend(entries.remove(&key).map(|entry| (hub.clone(), entry)));
    }

    hosts.extend(entries.into_iter().filter_map(|(key, entry)| Some((key.host?, entry))));
    hosts
}

/// `HOST`, `HOST:PORT` or the wildcard. Docker Hub's names are one host.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(try_from = "String")]
pub struct Host(pub String);

impl TryFrom<String> for Host {
    type Error = anyhow::Error;

    fn try_from(text: String) -> Result<Self> {
        if HUB_IN_MIRRORS.contains(&text.as_str()) {
            return Ok(Self(DOCKER_HUB.to_owned()));
        }
        if text.contains('@') {
            bail!("a registry name must not contain credentials; use configs.HOST.auth");
        }

        let host = Self(text);
        let (name, port) = host.split();
        if host.0 == WILDCARD || (is_valid_host_name(name) && port.is_none_or(is_valid_port)) {
            return Ok(host);
        }
        Err(anyhow!(
            "invalid registry {:?}: must be HOST, HOST:PORT or \"*\", without a scheme or path",
            host.0
        ))
    }
}

fn is_valid_host_name(name: &str) -> bool {
    if let Some(address) = name.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        return address.parse::<std::net::Ipv6Addr>().is_ok();
    }
    name.len() <= 240 && !name.starts_with('_') && name.split('.').all(is_valid_label)
}

fn is_valid_label(label: &str) -> bool {
    !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

fn is_valid_port(port: &str) -> bool {
    !port.starts_with('+') && port.parse::<std::num::NonZeroU16>().is_ok()
}

impl Host {
    /// `None` if the text is invalid or the wildcard.
    pub(crate) fn parse_concrete(text: &str) -> Option<Self> {
        if text == WILDCARD {
            return None;
        }
        Self::try_from(text.to_owned()).ok()
    }

    fn split(&self) -> (&str, Option<&str>) {
        match self.0.rsplit_once(':') {
            Some((name, port)) if !self.0.ends_with(']') => (name, Some(port)),
            _ => (&self.0, None),
        }
    }

    /// The host and port to connect to.
    pub fn authority(&self) -> &str {
        if self.0 == DOCKER_HUB { DOCKER_HUB_HOST } else { &self.0 }
    }

    pub(crate) fn is_loopback(&self) -> bool {
        let (name, _) = self.split();
        let address = name.trim_matches(['[', ']']).parse::<std::net::IpAddr>();
        name == "localhost" || address.is_ok_and(|address| address.is_loopback())
    }

    /// Whether it is a loopback address with a port other than 443, for which containerd defaults to plain HTTP.
    pub fn defaults_to_http(&self) -> bool {
        let (_, port) = self.split();
        self.is_loopback() && port.is_some_and(|port| port != "443")
    }
}

/// The mirrors of one registry.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Mirror {
    /// Tried in order, before the registry itself.
    pub endpoint: Vec<Endpoint>,
    /// The first rule that matches gives a repository's path on the endpoints.
    #[serde(deserialize_with = "rewrites::valid_rules")]
    pub rewrite: Vec<Rule>,
}

/// The URL of a mirror.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct Endpoint {
    /// Otherwise plain HTTP.
    pub is_https: bool,
    /// Never the wildcard.
    pub host: Host,
    /// The root of the registry API if it is not `/v2`; otherwise empty.
    pub path: String,
}

impl TryFrom<String> for Endpoint {
    type Error = anyhow::Error;

    fn try_from(text: String) -> Result<Self> {
        if text.contains('@') {
            bail!("a URL must not contain credentials; use configs.HOST.auth");
        }

        let invalid = || anyhow!("invalid URL {text:?}: must be http[s]://HOST[:PORT][/PATH]");
        let (scheme, rest) = text.trim().split_once("://").unwrap_or(("", text.trim()));
        let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let host = Host::parse_concrete(host).ok_or_else(invalid)?;
        let is_https = match scheme.to_ascii_lowercase().as_str() {
            "" => !host.defaults_to_http(),
            "https" => true,
            "http" => false,
            _ => return Err(invalid()),
        };

        if !path.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/-._~%".contains(&byte)) {
            return Err(invalid());
        }
        let path = match path.trim_end_matches('/') {
            "/v2" => "",
            other => other,
        };
        Ok(Self { is_https, host, path: path.to_owned() })
    }
}

/// How to contact one host.
#[derive(Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct HostConfig {
    /// Credentials for all pods of the node.
    #[serde(deserialize_with = "valid_auth")]
    pub auth: Option<Auth>,
    /// `None` if nothing is set.
    #[serde(deserialize_with = "valid_tls")]
    pub tls: Option<Tls>,
}

/// One kind of credentials. Empty fields are unset.
#[derive(Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct Auth {
    /// Set together with `password`.
    pub username: String,
    /// Set together with `username`.
    pub password: String,
    /// `USERNAME:PASSWORD` in base64.
    pub auth: String,
    /// An OAuth refresh token.
    #[serde(alias = "identitytoken")]
    pub identity_token: String,
}

fn valid_auth<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Auth>, D::Error> {
    let mut auth = Auth::deserialize(input)?;
    auth.auth.retain(|letter| !letter.is_ascii_whitespace());

    // containerd pulls anonymously with half a login.
    if auth.username.is_empty() || auth.password.is_empty() {
        auth.username.clear();
        auth.password.clear();
    }
    if !is_encoded_login(&auth.auth) {
        auth.auth.clear();
    }

    // As in containerd's `ParseAuth`, a user name goes before a token, and that before `auth`.
    if !auth.username.is_empty() {
        auth.identity_token.clear();
    }
    if !auth.username.is_empty() || !auth.identity_token.is_empty() {
        auth.auth.clear();
    }

    Ok(if auth == Auth::default() { None } else { Some(auth) })
}

/// Whether it is `USERNAME:PASSWORD` in base64, on one line or several.
fn is_encoded_login(text: &str) -> bool {
    let joined: String = text.split_ascii_whitespace().collect();
    base64::engine::general_purpose::STANDARD.decode(joined).is_ok_and(|pair| pair.contains(&b':'))
}

/// An empty path is unset.
#[derive(Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct Tls {
    /// CAs to trust besides the system's.
    pub ca_file: PathBuf,
    /// The client certificate.
    pub cert_file: PathBuf,
    /// The client certificate's unencrypted key.
    pub key_file: PathBuf,
    /// Accepts any server certificate.
    pub insecure_skip_verify: bool,
}

impl Tls {
    /// Whether `ca_file` is set.
    pub fn has_ca(&self) -> bool {
        !self.ca_file.as_os_str().is_empty()
    }

    /// Whether `cert_file` and `key_file` are set.
    pub fn has_client_certificate(&self) -> bool {
        !self.cert_file.as_os_str().is_empty()
    }
}

fn valid_tls<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Tls>, D::Error> {
    let mut tls = Tls::deserialize(input)?;
    if !tls.has_client_certificate() || tls.key_file.as_os_str().is_empty() {
        tls.cert_file.clear();
        tls.key_file.clear();
    }
    Ok(if tls == Tls::default() { None } else { Some(tls) })
}

impl Registries {
    /// The mirrors of a registry: its own, or else the wildcard's.
    pub fn mirror_of(&self, registry: &Host) -> Option<&Mirror> {
        self.mirrors.get(registry).or_else(|| self.mirrors.get(&Host(WILDCARD.to_owned())))
    }

    /// The TLS settings of a host: its own, or else the wildcard's.
    pub fn tls_of(&self, host: &Host) -> Option<&Tls> {
        let tls = |host: &Host| self.configs.get(host)?.tls.as_ref();
        tls(host).or_else(|| tls(&Host(WILDCARD.to_owned())))
    }

    /// Validates the text of a file.
    pub fn parse(text: &str) -> Result<Self> {
        let (registries, repeated_lines) = decode(text)?;
        let (document, _) = decode(text)?;
        Ok(Self { skipped: skipped::find(text, &document, &repeated_lines), ..registries })
    }

    /// What the user should know of the file. It has no credentials.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        let skipped = self.skipped.iter().map(|skipped| format!("skipping a key: {}", skipped.message));
        skipped.chain(self.unusable_files.iter().cloned())
    }

    /// The contents of the `text` that this was read from, for another place: paths are as they were resolved, and passwords such as
    /// `007` are strings.
    pub fn to_portable(&self, text: &str) -> Result<Value> {
        let (document, _) = decode::<Value>(text)?;
        Ok(json!({"mirrors": document["mirrors"], "configs": serde_json::to_value(&self.configs)?}))
    }

    /// Reads and validates the file, and looks at the certificates that it names. Relative paths start at its directory.
    pub fn read(path: &Path) -> Result<Self> {
        let text = read_text(path)?;
        let mut registries = Self::parse(&text)?;
        let path = std::path::absolute(path)?;
        let directory = path.parent().unwrap_or(&path);

        for (host, config) in &mut registries.configs {
            let Some(tls) = &mut config.tls else { continue };
            for (field, file, label) in [
                ("ca_file", &mut tls.ca_file, "CERTIFICATE"),
                ("cert_file", &mut tls.cert_file, "CERTIFICATE"),
                ("key_file", &mut tls.key_file, "PRIVATE KEY"),
            ] {
                if file.as_os_str().is_empty() {
                    continue;
                }
                *file = directory.join(&*file);
                if let Err(error) = check_pem(file, label) {
                    let line = line_of(&text, &["configs", &host.0, field]);
                    registries.unusable_files.push(format!(
                        "pulls may fail: line {line}: configs.{:?}.tls.{field}: {file:?}: {error:#}",
                        host.0
                    ));
                }
            }
        }
        Ok(registries)
    }
}

/// Decodes as k3s does, with the lines of repeated keys. The sections, and the keys of a host, are fields of structs there.
fn decode<T: DeserializeOwned>(text: &str) -> Result<(T, Vec<usize>)> {
    yaml::from_str_with_repetitions(text, &[1, 3]).map_err(|error| anyhow!(without_value(&error.to_string())))
}

fn check_pem(path: &Path, label: &str) -> Result<()> {
    let text = read_text(path)?;
    let is_usable =
        |block: trust::pem::Pem| block.tag().ends_with(label) && !block.tag().starts_with("ENCRYPTED");
    ensure!(
        trust::pem::blocks_of_file(text.as_bytes()).any(is_usable),
        "the file has no unencrypted {label} in PEM format"
    );
    Ok(())
}

/// The line of the last of `keys`, each of which is searched for from the line of the one before.
fn line_of(text: &str, keys: &[&str]) -> usize {
    let has = |line: &str, key: &str| !line.trim_start().starts_with('#') && line.contains(key);
    let mut index = 0;
    for key in keys {
        index += text.lines().skip(index).position(|line| has(line, key)).unwrap_or(0);
    }
    index + 1
}

/// Removes the value from a type error: a misplaced value may be a password.
fn without_value(message: &str) -> String {
    match (message.split_once("invalid type: "), message.rsplit_once(", expected ")) {
        (Some((location, _)), Some((_, expected))) => {
            let expected = if expected.starts_with("struct ") { "a map" } else { expected };
            format!("{location}invalid type, expected {expected}")
        }
        _ => message.to_owned(),
    }
}
