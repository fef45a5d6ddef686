//! Turns a HelmChart, its HelmChartConfig and their Secrets into the arguments and files of `helm`.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::{Component, Path, PathBuf};

use anyhow::Result;
use api_machinery::shell::quote_for_script;
use api_machinery::value_ext::ValueExt;
use api_machinery::{duration, meta, names};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::chart::{InvalidChart, service_account, setting};
use super::plan::FailurePolicy;
use super::private_urls::{self, INDEXED_CHART};
use super::release::Location;
use super::set_values::{self, Assignment};
use super::values::{self, MAX_BYTES, read_referenced, secret_key};
use crate::api::ObjectClient;

/// Where a Job finds its files.
pub(super) const DIRECTORY: &str = "/config";
pub(super) const REPOSITORIES_FILE: &str = "repositories.yaml";
pub(super) const REGISTRY_FILE: &str = "registry.json";
pub(super) const ARGUMENTS_FILE: &str = "arguments.sh";
const ARCHIVE_FILE: &str = "chart.tgz";
/// run.sh looks for it beside the arguments.
const INDEX_FILE: &str = "repo-index.yaml";
const CA_FILE: &str = "ca.pem";
const STATIC_URL: &str = "https://%{KUBERNETES_API}%/static/";
const STABLE_REPOSITORY: &str = "https://charts.helm.sh/stable";
const MAX_RELEASE_NAME: usize = 53;
/// Boolean fields, and the flags that they stand for.
const SWITCHES: [(&str, &str); 4] = [
    ("createNamespace", "--create-namespace"),
    ("takeOwnership", "--take-ownership"),
    ("insecureSkipTLSVerify", "--insecure-skip-tls-verify"),
    ("plainHTTP", "--plain-http"),
];

/// What an install or upgrade needs. An uninstall needs none of it.
#[derive(Default)]
pub(super) struct Inputs {
    /// Helm's CHART argument.
    source: String,
    /// They go into the Job, which viewers and all nodes can read.
    pub flags: Vec<String>,
    /// Flags that contain values or their keys. They go into the Job's Secret.
    private_flags: Vec<String>,
    pub files: BTreeMap<String, Vec<u8>>,
    /// The archive below the static directory. It is read only when Helm runs.
    static_archive: Option<PathBuf>,
    pub failure_policy: FailurePolicy,
    /// Changes when the release must be upgraded. It is stored, so a change to its formula upgrades every release.
    pub release_hash: String,
    /// The resourceVersions of credentials. A failed attempt is repeated at once when they change.
    pub credential_versions: Vec<String>,
    /// Fields that are set and have no effect.
    pub remarks: Vec<&'static str>,
}

fn invalid(field: &'static str, problem: &'static str) -> InvalidChart {
    InvalidChart::Field { field, problem }
}

fn validate(chart: &Value, config: &Value) -> Result<(), InvalidChart> {
    if meta::name(chart).len() > MAX_RELEASE_NAME {
        return Err(invalid("metadata.name", "the name of a release must have at most 53 characters"));
    }
    if setting(chart, "helmVersion").is_some_and(|version| version != "v3") {
        return Err(invalid("spec.helmVersion", "must be v3"));
    }
    if setting(chart, "timeout").is_some_and(|timeout| duration::parse_setting(timeout).is_err()) {
        return Err(invalid("spec.timeout", "must be a duration, such as 300s or 10m"));
    }
    if setting(chart, "targetNamespace").is_some_and(|name| !names::is_dns1123_label(name).is_empty()) {
        return Err(invalid("spec.targetNamespace", "must be the name of a namespace"));
    }
    if chart["spec"]["backOffLimit"].as_i64().is_some_and(i64::is_negative) {
        return Err(invalid("spec.backOffLimit", "must not be negative"));
    }

    match service_account(chart) {
        Some(_) if chart["spec"]["bootstrap"] == true => {
            Err(InvalidChart::NeedsAdministrator("spec.bootstrap"))
        }
        None if service_account(config).is_some() => Err(InvalidChart::UntrustedConfig),
        _ => Ok(()),
    }
}

impl Inputs {
    /// `config` is null if the chart has none.
    pub async fn read(client: &ObjectClient, chart: &Value, config: &Value) -> Result<Self> {
        validate(chart, config)?;
        let mut inputs = Self::default();
        let repository = inputs.choose_source(chart)?;
        inputs.add_credentials(client, chart, repository).await?;
        inputs.add_options(chart, config);

        let location = Location::wanted(chart)?;
        let fields = ["chart", "chartContent", "repo", "version", "set"].map(|field| &chart["spec"][field]);
        let mut hash = Sha256::new();
        hash.update(json!([meta::uid(chart), location.namespace, location.driver, fields]).to_string());

        for object in [chart, config] {
            for file in values::read(client, object).await? {
                if !file.ignores_updates {
                    hash.update(&file.name);
                    hash.update(&file.salt);
                    hash.update(&file.content);
                }
                let path = inputs.add_file(&file.name, file.content);
                inputs.flags.push(format!("--values={path}"));
            }
            for reference in object.array_at("/spec/valuesSecrets") {
                hash.update(reference.to_string());
                if reference.array_field("keys").is_empty() {
                    inputs.remarks.push("an entry of valuesSecrets has no keys, so it has no effect");
                }
            }
        }
        inputs.add_set_values(chart);

        inputs.release_hash = hex::encode(hash.finalize());
        Ok(inputs)
    }

    fn add_set_values(&mut self, chart: &Value) {
        let Some(set) = chart["spec"]["set"].as_object() else { return };
        for (index, assignment) in set_values::assignments(set).into_iter().enumerate() {
            match assignment {
                Assignment::Text { key, text } => {
                    let path = self.add_file(&format!("HelmChart.set.{index}"), text.into());
                    self.private_flags.push(format!("--set-file={key}={path}"));
                }
                Assignment::Flag(flag) => self.private_flags.push(flag),
            }
        }
    }

    /// Helm's CHART argument, unless it is a URL, which may contain a password or a token.
    pub fn public_source(&self) -> Option<&str> {
        if self.source.contains("://") { None } else { Some(&self.source) }
    }

    /// The line of shell by which run.sh adds the private arguments to those of the Job.
    fn private_arguments(&self) -> String {
        let mut words = vec!["set --".to_owned()];
        words.extend(self.private_flags.iter().map(|flag| quote_for_script(flag)));
        words.push("\"$@\"".to_owned());
        if self.public_source().is_none() {
            words.push(quote_for_script(&self.source));
        }
        words.join(" ") + "\n"
    }

    /// Returns the file's path in the Job.
    fn add_file(&mut self, name: &str, content: Vec<u8>) -> String {
        self.files.insert(name.to_owned(), content);
        format!("{DIRECTORY}/{name}")
    }

    /// Sets `source`, and returns the URL of the chart repository, if one is used.
    fn choose_source<'a>(&mut self, chart: &'a Value) -> Result<Option<&'a str>, InvalidChart> {
        if let Some(content) = setting(chart, "chartContent") {
            let archive = STANDARD.decode(content.split_whitespace().collect::<String>());
            let archive =
                archive.map_err(|_| invalid("spec.chartContent", "must be a .tgz archive in base64"))?;
            self.source = self.add_file(ARCHIVE_FILE, archive);
            return Ok(None);
        }

        let name = setting(chart, "chart").ok_or(invalid("spec", "chart or chartContent is required"))?;
        let repository = setting(chart, "repo");
        if name.contains("://") {
            self.choose_url(chart, name)?;
            if !private_urls::is_private_archive(&self.source) {
                return Ok(None);
            }
            self.add_file(INDEX_FILE, private_urls::index_of(name).into());
            INDEXED_CHART.clone_into(&mut self.source);
            return Ok(Some(name));
        }

        self.flags.extend(setting(chart, "version").map(|version| format!("--version={version}")));
        let (repository, name) = match (repository, name.strip_prefix("stable/")) {
            (Some(registry), _) if registry.starts_with("oci://") => {
                self.source = format!("{}/{name}", registry.trim_end_matches('/'));
                return Ok(None);
            }
            (Some(repository), _) => (repository, name),
            (None, Some(name)) => (STABLE_REPOSITORY, name),
            // A directory or archive in the Job's image.
            (None, None) if name.starts_with('/') => {
                self.source = name.to_owned();
                return Ok(None);
            }
            (None, None) => return Err(invalid("spec.repo", "is required unless spec.chart is a URL")),
        };
        self.source = format!("repo/{name}");
        Ok(Some(repository))
    }

    fn choose_url(&mut self, chart: &Value, url: &str) -> Result<(), InvalidChart> {
        if setting(chart, "repo").is_some() {
            self.remarks.push("repo has no effect, because chart is a URL");
        }
        match setting(chart, "version") {
            Some(version) if url.starts_with("oci://") => self.flags.push(format!("--version={version}")),
            Some(_) => self.remarks.push("version has no effect, because chart is the URL of an archive"),
            None => {}
        }

        let Some(file) = url.strip_prefix(STATIC_URL).map(Path::new) else {
            self.source = url.to_owned();
            return Ok(());
        };
        if service_account(chart).is_some() {
            return Err(InvalidChart::NeedsAdministrator("a chart from the server's static directory"));
        }
        if !file.components().all(|component| matches!(component, Component::Normal(_))) {
            return Err(invalid("spec.chart", "must not leave the static directory"));
        }
        self.static_archive = Some(file.to_owned());
        Ok(())
    }

    /// Credentials go into files, because a node's users can read the arguments of a process.
    async fn add_credentials(
        &mut self,
        client: &ObjectClient,
        chart: &Value,
        repository: Option<&str>,
    ) -> Result<()> {
        let spec = &chart["spec"];
        let mut entry = json!({
            "name": "repo",
            "insecure_skip_tls_verify": spec["insecureSkipTLSVerify"] == true,
            "pass_credentials_all": spec["authPassCredentials"] == true,
        });

        if let Some(repository) = repository {
            let (url, login) = private_urls::split_login(repository);
            entry["url"] = url.into();
            if let Some(login) = login {
                entry["username"] = login.username.into();
                entry["password"] = login.password.into();
            }
        }

        let ca_map =
            self.read_credential(client, chart, "ConfigMap", "repoCAConfigMap").await?.unwrap_or_default();
        let mut authorities = Vec::from_iter(setting(chart, "repoCA"));
        authorities
            .extend(ca_map["data"].as_object().into_iter().flatten().map(|(_, pem)| pem.str_or_empty()));
        if !authorities.is_empty() {
            let path = self.add_file(CA_FILE, authorities.join("\n").into());
            self.flags.push(format!("--ca-file={path}"));
            entry["caFile"] = path.into();
        }

        if let Some(secret) = self.read_credential(client, chart, "Secret", "dockerRegistrySecret").await? {
            self.add_file(REGISTRY_FILE, secret_key(&secret, ".dockerconfigjson")?);
        }

        match self.read_credential(client, chart, "Secret", "authSecret").await? {
            Some(secret) if secret["data"]["username"].is_null() && secret["data"]["tls.crt"].is_string() => {
                for (key, field, flag) in
                    [("tls.crt", "certFile", "--cert-file"), ("tls.key", "keyFile", "--key-file")]
                {
                    let path = self.add_file(key, secret_key(&secret, key)?);
                    self.flags.push(format!("{flag}={path}"));
                    entry[field] = path.into();
                }
            }
            Some(_) if repository.is_none() || self.files.contains_key(INDEX_FILE) => {
                self.remarks.push("the password of authSecret is only used for an HTTP repo; OCI takes dockerRegistrySecret");
            }
            Some(secret) => {
                for key in ["username", "password"] {
                    entry[key] = String::from_utf8_lossy(&secret_key(&secret, key)?)
                        .trim_end_matches(['\r', '\n'])
                        .into();
                }
            }
            None => {}
        }

        if repository.is_some() {
            self.add_file(REPOSITORIES_FILE, json!({"repositories": [entry]}).to_string().into());
        }
        Ok(())
    }

    async fn read_credential(
        &mut self,
        client: &ObjectClient,
        chart: &Value,
        kind: &'static str,
        field: &str,
    ) -> Result<Option<Value>> {
        let name = chart["spec"][field].str_field("name");
        if name.is_empty() {
            return Ok(None);
        }

        let object = read_referenced(client, chart, kind, name).await?;
        self.credential_versions.push(meta::resource_version(&object).to_owned());
        Ok(Some(object))
    }

    fn add_options(&mut self, chart: &Value, config: &Value) {
        for (field, flag) in SWITCHES {
            if chart["spec"][field] == true {
                self.flags.push(flag.to_owned());
            }
        }

        let effective = |field: &str| config["spec"].get(field).unwrap_or(&chart["spec"][field]);
        self.failure_policy = match effective("failurePolicy").str_or_empty() {
            "abort" => FailurePolicy::Abort,
            "reinstall" => FailurePolicy::Reinstall,
            _ => FailurePolicy::Retry,
        };

        // Helm 3 has neither flag, so none is passed unless it is asked for.
        let server_side = effective("serverSide").str_or_empty();
        let forces_conflicts = *effective("forceConflicts") == true;
        if server_side == "false" {
            self.flags.push("--server-side=false".to_owned());
            self.remarks.extend(
                forces_conflicts.then_some("forceConflicts has no effect, because serverSide is false"),
            );
        } else if server_side == "true" || forces_conflicts {
            self.flags.push("--server-side=true".to_owned());
            self.flags.extend(forces_conflicts.then(|| "--force-conflicts".to_owned()));
        }
    }

    /// Adds the archive from the static directory and the private arguments, and checks that everything fits into a Secret.
    pub fn complete_files(&mut self, static_directory: &Path) -> Result<(), InvalidChart> {
        if let Some(file) = &self.static_archive {
            let path = static_directory.join(file);
            let mut archive = Vec::new();
            offload::fs::File::open(&path)
                .and_then(|file| file.take(MAX_BYTES as u64 + 1).read_to_end(&mut archive))
                .map_err(|source| InvalidChart::StaticFile { path, source })?;
            self.source = self.add_file(ARCHIVE_FILE, archive);
        }
        self.add_file(ARGUMENTS_FILE, self.private_arguments().into());

        if self.files.values().map(Vec::len).sum::<usize>() > MAX_BYTES {
            return Err(InvalidChart::TooLarge);
        }
        Ok(())
    }
}
