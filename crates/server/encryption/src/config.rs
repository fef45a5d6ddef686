//! Reads and validates an EncryptionConfiguration. Errors name the line and the field, and never quote a key.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use api_machinery::decode::{self, yaml};
use api_machinery::duration::parse_setting;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use offload::PathExt;
use serde_json::Value;

use crate::ciphers::Algorithm;

const API_VERSION: &str = "apiserver.config.k8s.io/v1";
const KIND: &str = "EncryptionConfiguration";
const MAX_FILE_BYTES: u64 = 1 << 20;
const DEFAULT_KMS_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_KMS_TIMEOUT: Duration = Duration::from_hours(1);

/// One way to read a value. The first one of a resource also writes.
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum ProviderConfig {
    Identity,
    Key { algorithm: Algorithm, name: String, secret: Vec<u8> },
    Kms(KmsConfig),
}

/// A KMS v2 plugin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KmsConfig {
    pub name: String,
    pub socket: PathBuf,
    pub timeout: Duration,
}

/// A valid EncryptionConfiguration.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Configuration {
    /// The providers by API group and resource, either of which may be `*`.
    pub(crate) rules: BTreeMap<(String, String), Vec<ProviderConfig>>,
}

impl fmt::Debug for Configuration {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_list().entries(self.rules.keys()).finish()
    }
}

/// A configuration and the file that it was read from.
#[derive(Clone, Debug)]
pub struct ConfigFile {
    pub(crate) path: PathBuf,
    pub(crate) reload: bool,
    pub(crate) configuration: Configuration,
}

impl ConfigFile {
    /// Reads a file. With `reload`, a store applies later changes of it.
    pub fn read(path: &Path, reload: bool) -> Result<ConfigFile> {
        let mut bytes = Vec::new();
        offload::fs::File::open(path)
            .and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes))
            .with_context(|| format!("cannot read {}", path.display()))?;

        if bytes.len() as u64 > MAX_FILE_BYTES {
            bail!("{} is larger than {MAX_FILE_BYTES} bytes", path.display());
        }
        if reload && !path.is_regular_file() {
            bail!("{} must be a regular file to be reloaded", path.display());
        }

        let configuration = Configuration::parse(&bytes).with_context(|| path.display().to_string())?;
        Ok(ConfigFile { path: path.to_owned(), reload, configuration })
    }
}

impl Configuration {
    /// Parses YAML or JSON.
    pub fn parse(bytes: &[u8]) -> Result<Configuration> {
        let text = yaml::text(bytes)?;
        let decoded = decode::yaml(bytes, None)?;
        if !decoded.findings.is_empty() {
            bail!(yaml::strict_message(&decoded.findings, decoded.duplicate_keys));
        }
        if decoded.value.is_null() {
            bail!("the file is empty");
        }

        let root = Field { path: String::new(), value: &decoded.value };
        parse_document(&root).map_err(|invalid| invalid.with_line(&text))
    }
}

struct InvalidField {
    path: String,
    problem: String,
}

impl InvalidField {
    fn with_line(self, text: &str) -> anyhow::Error {
        let InvalidField { path, problem } = self;
        // A missing field has the line of its parent.
        let parents = path.rmatch_indices(['.', '[']).map(|(end, _)| &path[..end]);
        let line = std::iter::once(&*path).chain(parents).find_map(|path| yaml::line_of(text, path));

        let subject = if path.is_empty() { "the document" } else { &path };
        anyhow!("line {}: {subject}: {problem}", line.unwrap_or(1))
    }
}

/// A value and its path in the document.
struct Field<'a> {
    path: String,
    value: &'a Value,
}

impl<'a> Field<'a> {
    fn invalid(&self, problem: impl Into<String>) -> InvalidField {
        InvalidField { path: self.path.clone(), problem: problem.into() }
    }

    fn child(&self, name: &str) -> Field<'a> {
        let dot = if self.path.is_empty() { "" } else { "." };
        Field { path: format!("{}{dot}{name}", self.path), value: &self.value[name] }
    }

    /// Requires a map with no other fields than these.
    fn allow_only(&self, known: &[&str]) -> Result<(), InvalidField> {
        let fields = self.value.as_object().ok_or_else(|| self.invalid("must be a map"))?;
        match fields.keys().find(|name| !known.contains(&name.as_str())) {
            // `secret:KEY` without a space is a field whose name holds the key.
            Some(name) if name.len() > 20 || name.contains(':') => Err(self.invalid("has an unknown field")),
            Some(name) => Err(self.child(&name.escape_debug().to_string()).invalid("unknown field")),
            None => Ok(()),
        }
    }

    fn required_list(&self) -> Result<Vec<Field<'a>>, InvalidField> {
        let item = |(index, value)| Field { path: format!("{}[{index}]", self.path), value };
        match self.value {
            Value::Array(items) if !items.is_empty() => Ok(items.iter().enumerate().map(item).collect()),
            Value::Array(_) | Value::Null => Err(self.invalid("Required value: at least one is required")),
            _ => Err(self.invalid("must be a list")),
        }
    }

    fn required_string(&self) -> Result<&'a str, InvalidField> {
        match self.value {
            Value::String(text) if !text.is_empty() => Ok(text),
            Value::String(_) | Value::Null => Err(self.invalid("Required value")),
            _ => Err(self.invalid("must be a string")),
        }
    }
}

fn parse_document(root: &Field<'_>) -> Result<Configuration, InvalidField> {
    root.allow_only(&["apiVersion", "kind", "resources"])?;
    let version = root.child("apiVersion");
    let kind = root.child("kind");
    match (version.required_string()?, kind.required_string()?) {
        // Upstream still accepts the second form.
        (API_VERSION, KIND) | ("v1", "EncryptionConfig") => {}
        (_, KIND) => return Err(version.invalid(format!("must be {API_VERSION}"))),
        _ => return Err(kind.invalid(format!("must be {KIND}"))),
    }

    let mut configuration = Configuration::default();
    let mut plugins = BTreeSet::new();
    for entry in root.child("resources").required_list()? {
        entry.allow_only(&["resources", "providers"])?;
        let mut providers = Vec::new();
        for field in entry.child("providers").required_list()? {
            providers.extend(parse_provider(&field, &mut plugins)?);
        }

        let mut listed: Vec<(&str, &str)> = Vec::new();
        for field in entry.child("resources").required_list()? {
            let (group, resource) = parse_resource(&field, &listed)?;
            listed.push((group, resource));
            check_not_masked(&field, group, &configuration)?;
            let rule = configuration.rules.entry((group.to_owned(), resource.to_owned())).or_default();
            rule.extend(providers.iter().cloned());
        }
    }
    Ok(configuration)
}

/// Earlier rules take precedence, so one that follows a wildcard for its group would never apply. Upstream refuses that in
/// `getTransformerOverridesAndKMSPluginProbes`.
fn check_not_masked(field: &Field<'_>, group: &str, earlier: &Configuration) -> Result<(), InvalidField> {
    for wildcard in [group, "*"] {
        if earlier.rules.contains_key(&(wildcard.to_owned(), "*".to_owned())) {
            let name = field.required_string()?;
            let rule = format!("*.{wildcard}");
            return Err(field.invalid(format!("resource {name:?} is masked by earlier rule {rule:?}")));
        }
    }
    Ok(())
}

/// The group and the resource of a name that follows `earlier` in its list. The rules are those of upstream's
/// `validateResourceNames` and `validateResourceOverlap`.
fn parse_resource<'a>(
    field: &Field<'a>,
    earlier: &[(&str, &str)],
) -> Result<(&'a str, &'a str), InvalidField> {
    let name = field.required_string()?;
    let (resource, group) = name.split_once('.').unwrap_or((name, ""));
    let overlaps = |(other_group, other): &(&str, &str)| {
        [group, *other_group].contains(&"*") || (group == *other_group && [resource, *other].contains(&"*"))
    };

    let problem = match (group, resource) {
        _ if name.to_lowercase() != name => "resource name should not contain capital letters",
        _ if name == "*" => {
            "use '*.' to encrypt all the resources from core API group or *.* to encrypt all resources"
        }
        ("", "apiserveripinfo" | "serviceipallocations" | "servicenodeportallocations") => {
            "resources which do not have REST API/s cannot be encrypted"
        }
        ("events.k8s.io", _) => {
            "'*.events.k8s.io' objects are stored using the 'events' API group in etcd. Use 'events' instead in the config file"
        }
        ("extensions", _) => "'extensions' group has been removed and cannot be used for encryption",
        ("*", resource) if resource != "*" => "encrypting the same resource across groups is not supported",
        _ if earlier.contains(&(group, resource)) => "the same resource cannot be specified multiple times",
        _ if earlier.iter().any(overlaps) => {
            "using overlapping resources such as 'secrets' and '*.' in the same resource list is not allowed as they will be masked"
        }
        _ => return Ok((group, resource)),
    };
    Err(field.invalid(format!("Invalid value: {name:?}: {problem}")))
}

/// One entry of `providers`, with an element for each of its keys.
fn parse_provider(
    field: &Field<'_>,
    plugins: &mut BTreeSet<String>,
) -> Result<Vec<ProviderConfig>, InvalidField> {
    const NAMES: [&str; 5] = ["identity", "kms", "aesgcm", "aescbc", "secretbox"];
    field.allow_only(&NAMES)?;
    let mut present = NAMES.into_iter().filter(|name| !field.value[name].is_null());
    let Some(name) = present.next() else {
        return Err(field.invalid(
            "provider does not contain any of the expected providers: KMS, AESGCM, AESCBC, Secretbox, Identity",
        ));
    };
    if present.next().is_some() {
        return Err(field.invalid(
            "more than one provider specified in a single element, should split into different list elements",
        ));
    }

    let field = field.child(name);
    let algorithm = match name {
        "identity" => return field.allow_only(&[]).map(|()| vec![ProviderConfig::Identity]),
        "kms" => return parse_kms(&field, plugins).map(|plugin| vec![ProviderConfig::Kms(plugin)]),
        "aesgcm" => Algorithm::AesGcm,
        "aescbc" => Algorithm::AesCbc,
        _ => Algorithm::Secretbox,
    };

    field.allow_only(&["keys"])?;
    field.child("keys").required_list()?.iter().map(|field| parse_key(field, algorithm)).collect()
}

fn parse_key(field: &Field<'_>, algorithm: Algorithm) -> Result<ProviderConfig, InvalidField> {
    field.allow_only(&["name", "secret"])?;
    let name = field.child("name").required_string()?.to_owned();
    let encoded = field.child("secret");
    let base64 = encoded.required_string()?.replace(['\r', '\n'], "");
    let secret = STANDARD.decode(base64).map_err(|_| encoded.invalid("secrets must be base64 encoded"))?;

    let length = secret.len();
    let expected = algorithm.key_lengths();
    if !expected.contains(&length) {
        return Err(encoded.invalid(format!(
            "secret is not of the expected length, got {length}, expected one of {expected:?}"
        )));
    }
    Ok(ProviderConfig::Key { algorithm, name, secret })
}

fn parse_kms(field: &Field<'_>, plugins: &mut BTreeSet<String>) -> Result<KmsConfig, InvalidField> {
    field.allow_only(&["apiVersion", "name", "cachesize", "endpoint", "timeout"])?;
    let [version, name, cache, endpoint, timeout] =
        ["apiVersion", "name", "cachesize", "endpoint", "timeout"].map(|name| field.child(name));

    if version.value.is_null() || version.value == "v1" {
        return Err(version.invalid(
            "KMS v1 (the default) is not supported; use a KMS v2 plugin and set apiVersion: v2, and rewrite the objects \
             with the stock API server first",
        ));
    }
    if version.value != "v2" {
        return Err(version.invalid("unsupported apiVersion for KMS provider, only v2 is supported"));
    }
    if !cache.value.is_null() {
        return Err(cache.invalid("cachesize is not supported in v2"));
    }

    let text = name.required_string()?;
    if text.contains(':') {
        return Err(name.invalid(format!("invalid KMS provider name {text:?}, must not contain ':'")));
    }
    if !plugins.insert(text.to_owned()) {
        return Err(name.invalid(format!("duplicate KMS provider name {text:?}, names must be unique")));
    }

    Ok(KmsConfig {
        name: text.to_owned(),
        socket: parse_kms_endpoint(&endpoint)?,
        timeout: parse_kms_timeout(&timeout)?,
    })
}

fn parse_kms_endpoint(field: &Field<'_>) -> Result<PathBuf, InvalidField> {
    let after_scheme = field.required_string()?.strip_prefix("unix:").unwrap_or_default();
    let path = after_scheme.strip_prefix("//").unwrap_or(after_scheme);
    if !path.starts_with('/') {
        return Err(field.invalid("must be unix:///PATH, only unix is supported"));
    }

    // `unix:///@NAME` is an abstract socket.
    match path.strip_prefix("/@") {
        Some(name) => Ok(format!("\0{name}").into()),
        None => Ok(path.into()),
    }
}

fn parse_kms_timeout(field: &Field<'_>) -> Result<Duration, InvalidField> {
    if field.value.is_null() {
        return Ok(DEFAULT_KMS_TIMEOUT);
    }

    match parse_setting(field.required_string()?) {
        Ok(timeout) if !timeout.is_zero() && timeout <= MAX_KMS_TIMEOUT => Ok(timeout),
        _ => Err(field.invalid("timeout should be a positive value of at most 1h, such as 3s")),
    }
}
