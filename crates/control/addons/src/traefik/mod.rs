//! The packaged Traefik: its manifest, which `--enable traefik` writes into the manifests directory, its CRDs, and its
//! HelmChartConfig.

mod chart_values;
mod gateway;
#[cfg(test)]
mod tests;
mod value_tree;

use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use api_client::ObjectKey;
use api_client::events::{EventType, Recorder};
use api_machinery::decode::yaml;
use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use offload::PathExt;
use serde_json::{Value, json};

use crate::api::{ADDON_KEY, FIELD_MANAGER, Metadata, ObjectClient};
use crate::crds::{self, CRDS};
use crate::helm::chart::{self, CHARTS, CONFIGS, InvalidChart};
use crate::helm::{kinds, values};
use crate::manifest;

pub(crate) const TRAEFIK: &str = "traefik";
pub(crate) const DEFAULT_IMAGE: &str = "traefik:v3.7.1";
const TEMPLATE: &str = include_str!("manifest.yaml");
/// The start of a file that Skiff may rewrite and remove.
const MARKER: &[u8] = b"# Managed by Skiff";
const CLAIMS: &str = "/api/v1/namespaces/kube-system/persistentvolumeclaims";
/// The chart's second label, as it stands in the manifest. NetworkPolicies and Services select Traefik's pods by it.
const INSTANCE_LABEL: &str = ", app.kubernetes.io/instance: traefik-kube-system";

/// What the packaged Traefik would make of a HelmChartConfig.
pub struct TraefikPreview {
    /// The objects of its manifest.
    pub objects: Vec<Value>,
    /// What of the values would have no effect.
    pub problems: Vec<String>,
}

/// Renders the packaged Traefik with these values files. `gateway_resources` are those of `gateway.networking.k8s.io/v1`.
pub fn preview_traefik(files: &[Vec<u8>], gateway_resources: &[String]) -> Result<TraefikPreview> {
    let mut values = json!({});
    for file in files {
        add_values(&mut values, file)?;
    }

    let configured = render(&plain_manifest(DEFAULT_IMAGE), &values, gateway_resources)?;
    Ok(TraefikPreview { objects: configured.objects, problems: configured.problems })
}

fn plain_manifest(image: &str) -> String {
    TEMPLATE.replace("TRAEFIK_IMAGE", &Value::from(image).to_string())
}

fn add_values(values: &mut Value, file: &[u8]) -> Result<()> {
    for document in yaml::documents(file).map_err(|error| anyhow!("{error}"))? {
        match document.value {
            Value::Null => {}
            Value::Object(_) => value_tree::overlay(values, &document.value),
            _ => bail!("must be a map"),
        }
    }
    Ok(())
}

fn render(plain: &str, values: &Value, gateway_resources: &[String]) -> Result<chart_values::Configured> {
    let objects = manifest::parse(plain.as_bytes())?.documents.into_iter().map(|document| document.body);
    chart_values::apply(objects.collect(), values, gateway_resources)
}

pub(crate) fn manifest_path(directory: &Path) -> PathBuf {
    directory.join("traefik.yaml")
}

/// Whether the directory has a Traefik manifest that Skiff wrote.
pub(crate) fn has_manifest(directory: &Path) -> bool {
    offload::fs::read(manifest_path(directory)).is_ok_and(|bytes| bytes.starts_with(MARKER))
}

/// Whether Skiff has installed a CRD, and neither a client nor a file in the manifests directory has replaced it.
fn is_packaged_crd(crd: &Metadata) -> bool {
    let mut spec_owners =
        crd.managed_fields.iter().filter(|entry| entry.fields_v1["f:spec"].is_object()).peekable();
    spec_owners.peek().is_some()
        && spec_owners.all(|entry| entry.manager == FIELD_MANAGER)
        && !crd.annotations.contains_key(ADDON_KEY)
}

pub(crate) struct Traefik {
    client: ObjectClient,
    directory: PathBuf,
    image: String,
    has_crds: bool,
    /// Whether release 0.3 has created the pods, without [`INSTANCE_LABEL`]. An upgrade must not replace them.
    lacks_instance_label: bool,
    /// The HelmChartConfig of the last refresh, and what of it has no effect.
    config: Option<Value>,
    config_problem: Option<String>,
}

impl Traefik {
    pub fn new(client: ObjectClient, directory: &Path, image: &str) -> Self {
        let traefik = Self {
            client,
            directory: directory.to_owned(),
            image: image.to_owned(),
            has_crds: false,
            lacks_instance_label: false,
            config: None,
            config_problem: None,
        };
        if traefik.is_taken_over() {
            tracing::warn!(file = ?manifest_path(directory), "using this file in place of the packaged Traefik manifest and --traefik-image");
        }
        traefik
    }

    fn is_taken_over(&self) -> bool {
        manifest_path(&self.directory).is_present() && !has_manifest(&self.directory)
    }

    /// Brings the manifest in line with the HelmChartConfig. An invalid one leaves it as it is.
    pub async fn refresh(&mut self) -> Result<()> {
        self.config = self.read_config().await?;
        self.config_problem = None;
        let path = manifest_path(&self.directory);
        if self.is_taken_over() || path.with_added_extension("skip").is_present() {
            self.config_problem = Some(
                "it has no effect, because the packaged traefik.yaml was replaced or is skipped".to_owned(),
            );
            return Ok(());
        }
        if !self.has_crds {
            self.lacks_instance_label = self.has_workload_of_old_release().await?;
            self.install_crds().await.context("cannot install the CRDs")?;
            self.has_crds = true;
        }

        let mut plain = plain_manifest(&self.image);
        if self.lacks_instance_label {
            plain = plain.replace(INSTANCE_LABEL, "");
        }
        let Some(config) = &self.config else { return self.write_manifest(&plain) };
        self.config_problem = self.configure(&plain, config).await.err().map(|error| format!("{error:#}"));
        Ok(())
    }

    async fn has_workload_of_old_release(&self) -> Result<bool> {
        for plural in ["deployments", "daemonsets"] {
            let path = format!("/apis/apps/v1/namespaces/kube-system/{plural}/{TRAEFIK}");
            if let Some(workload) = self.client.get_object(&path).await? {
                let labels = &workload["spec"]["template"]["metadata"]["labels"];
                return Ok(labels["app.kubernetes.io/instance"] != "traefik-kube-system");
            }
        }
        Ok(false)
    }

    async fn served_gateway_resources(&self) -> Result<Vec<String>> {
        let list =
            self.client.get_object(&format!("/apis/{}", gateway::API_VERSION)).await?.unwrap_or_default();
        Ok(list
            .array_field("resources")
            .iter()
            .map(|resource| resource.str_field("name").to_owned())
            .collect())
    }

    /// The HelmChartConfig, unless it belongs to a HelmChart or to another controller.
    async fn read_config(&self) -> Result<Option<Value>> {
        let key = ObjectKey::new("kube-system", TRAEFIK);
        let config = chart::read(&self.client, CONFIGS, &key).await?;
        if config.is_none()
            || !kinds::are_guarded(&self.client).await?
            || chart::read(&self.client, CHARTS, &key).await?.is_some()
        {
            return Ok(None);
        }
        Ok(config)
    }

    /// The CRDs are not in the manifest, which would overwrite those that the user or k3s has installed.
    async fn install_crds(&self) -> Result<()> {
        for (kind, spec) in crds::parse_table(include_str!("kinds.yaml"))? {
            let crd = crds::build("traefik.io", "v1alpha1", &kind, &json!({"spec!": spec}));
            let path = format!("{CRDS}/{}", meta::name(&crd));
            if !self.client.get_metadata(&path).await?.as_ref().is_none_or(is_packaged_crd) {
                continue;
            }
            self.client.apply(&path, &crd).await?;

            // Owning the schema would make a server-side apply of Traefik's own CRDs conflict, as in an install of its chart.
            let owner = json!({
                            "manager": FIELD_MANAGER,
                            "operation": "Apply",
                            "apiVersion": crd["apiVersion"],
                            "fieldsType": "FieldsV1",
                            "fieldsV1": {"f:spec": {"f:group": {}}},
            });
            self.client.merge_patch(&path, &json!({"metadata": {"managedFields": [owner]}})).await?;
        }
        Ok(())
    }

    async fn configure(&self, plain: &str, config: &Value) -> Result<()> {
        ensure!(chart::service_account(config).is_none(), InvalidChart::UntrustedConfig);
        let mut merged = json!({});
        for file in values::read(&self.client, config).await? {
            add_values(&mut merged, &file.content).context(file.name)?;
        }

        let served =
            if gateway::is_enabled(&merged) { self.served_gateway_resources().await? } else { Vec::new() };
        let configured = render(plain, &merged, &served)?;

        // The PVC holds certificates. Outside the manifest, it is never deleted.
        if let Some(claim) = &configured.claim
            && self.client.get_metadata(&format!("{CLAIMS}/{TRAEFIK}")).await?.is_none()
        {
            self.client.create(CLAIMS, claim).await?;
        }

        let mut text = plain.lines().next().unwrap_or_default().to_owned();
        for object in &configured.objects {
            text += &format!("\n---\n{object:#}");
        }
        self.write_manifest(&text)?;

        ensure!(configured.problems.is_empty(), "{}", configured.problems.join("; "));
        Ok(())
    }

    fn write_manifest(&self, text: &str) -> Result<()> {
        let path = manifest_path(&self.directory);
        let written = match offload::fs::read(&path) {
            Ok(bytes) if bytes == text.as_bytes() || !bytes.starts_with(MARKER) => Ok(()),
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => host::files::write_atomic(&path, text.as_bytes(), 0o600),
        };
        written.with_context(|| format!("cannot write {}", path.display()))
    }

    /// Sets the condition of the HelmChartConfig, after the manifest was applied.
    pub async fn report(&mut self, manifest_problem: Option<&str>, events: &Recorder) -> Result<()> {
        let Some(mut config) = self.config.take() else { return Ok(()) };
        let problem = manifest_problem.or(self.config_problem.as_deref());
        let reason = if problem.is_some() { "NotFullyApplied" } else { "Applied" };
        let ready = chart::condition(
            &config,
            "Ready",
            problem.is_none(),
            reason,
            problem.unwrap_or("the packaged Traefik uses it"),
        );

        if chart::update_status(&self.client, &mut config, json!({"conditions": [ready]})).await?
            && problem.is_some()
        {
            let note = "for the cause, run: skiff why -n kube-system helmchartconfig/traefik";
            tracing::warn!(detail = note, "the HelmChartConfig of Traefik is not fully applied");
            events.event(&chart::event_subject(&config), EventType::Warning, reason, note);
        }
        Ok(())
    }
}
