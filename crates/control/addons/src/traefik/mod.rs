//! The packaged Traefik: its manifest, which `--enable traefik` writes into the manifests directory, its CRDs, and its
//! HelmChartConfig.

mod chart_values;
mod gateway;
pub(crate) mod image;
mod pull;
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
use k8s_openapi::api::core::v1::ObjectReference;
use offload::PathExt;
use serde_json::{Value, json};
use tokio::time::Instant;

use self::image::{DEFAULT_IMAGE, IMPORTED_IMAGE, ImageNotice, ImageValues, TraefikImage, image_of};
use crate::api::{ADDON_KEY, FIELD_MANAGER, Metadata, ObjectClient};
use crate::crds::{self, CRDS};
use crate::helm::chart::{self, CHARTS, CONFIGS, InvalidChart};
use crate::helm::{kinds, values};
use crate::record::REPORT_INTERVAL;
use crate::{acme, manifest};

pub(crate) const TRAEFIK: &str = "traefik";
const TEMPLATE: &str = include_str!("manifest.yaml");
/// The start of a file that Skiff may rewrite and remove.
const MARKER: &[u8] = b"# Managed by Skiff";
const RAISE_TAG: &str = "raise or remove image.tag in the HelmChartConfig kube-system/traefik";
const CLAIMS: &str = "/api/v1/namespaces/kube-system/persistentvolumeclaims";

/// What the packaged Traefik would make of a HelmChartConfig.
pub struct TraefikPreview {
    /// The objects of its manifest.
    pub objects: Vec<Value>,
    /// What of the values would have no effect.
    pub problems: Vec<String>,
    /// Whether the values choose the image's version.
    pub is_pinned: bool,
}

/// Renders the packaged Traefik with these values files. `gateway_resources` are those of `gateway.networking.k8s.io/v1`,
/// and `imported_image` is the one that the old cluster runs.
pub fn preview_traefik(
    files: &[Vec<u8>],
    gateway_resources: &[String],
    imported_image: Option<&str>,
) -> Result<TraefikPreview> {
    let mut values = json!({});
    for file in files {
        add_values(&mut values, file)?;
    }

    let is_pinned = ImageValues::take(&mut values.clone()).pins_version();
    let base = if is_pinned { DEFAULT_IMAGE } else { image::choose_unpinned(None, imported_image) };
    let configured = render(&plain_manifest(base), &values, gateway_resources)?;
    Ok(TraefikPreview { objects: configured.objects, problems: configured.problems, is_pinned })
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
    image: TraefikImage,
    acme: Option<acme::Config>,
    has_crds: bool,
    /// The Deployment or DaemonSet at the last refresh.
    workload: Option<Value>,
    image_notice: Option<ImageNotice>,
    reported_notice: Option<(ImageNotice, Instant)>,
    /// Whether pods of [`pull`] may be left.
    may_have_pullers: bool,
    /// The HelmChartConfig of the last refresh, and what of it has no effect.
    config: Option<Value>,
    config_problem: Option<String>,
}

impl Traefik {
    pub fn new(
        client: ObjectClient,
        directory: &Path,
        image: TraefikImage,
        acme: Option<acme::Config>,
    ) -> Self {
        let traefik = Self {
            client,
            directory: directory.to_owned(),
            image,
            acme,
            has_crds: false,
            workload: None,
            image_notice: None,
            reported_notice: None,
            may_have_pullers: true,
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
        self.workload = self.read_workload().await?;

        let path = manifest_path(&self.directory);
        if self.is_taken_over() || path.with_added_extension("skip").is_present() {
            self.config_problem = Some(
                "it has no effect, because the packaged traefik.yaml was replaced or is skipped".to_owned(),
            );
            self.image_notice = self.notice_of_live_image("change it in your own traefik.yaml");
            return Ok(());
        }
        if !self.has_crds {
            self.install_crds().await.context("cannot install the CRDs")?;
            self.has_crds = true;
        }

        let values = match self.read_values().await {
            Ok(values) => values,
            Err(error) => {
                self.config_problem = Some(format!("{error:#}"));
                self.image_notice =
                    self.notice_of_live_image("it is upgraded once its HelmChartConfig is valid");
                return Ok(());
            }
        };

        let plain = plain_manifest(&self.choose_image(&ImageValues::take(&mut values.clone())).await?);
        if self.config.is_none() {
            return if self.acme.is_some() {
                self.configure(&plain, &values).await
            } else {
                self.write_manifest(&plain)
            };
        }
        self.config_problem = self.configure(&plain, &values).await.err().map(|error| format!("{error:#}"));
        Ok(())
    }

    fn live_image(&self) -> Option<&str> {
        self.workload.as_ref().and_then(image_of)
    }

    fn notice_of_live_image(&self, remedy: &'static str) -> Option<ImageNotice> {
        ImageNotice::of_pinned(self.live_image()?, remedy)
    }

    /// The image to which the chart's values are applied.
    async fn choose_image(&mut self, values: &ImageValues) -> Result<String> {
        let (base, remedy) = match &self.image {
            TraefikImage::Pinned(image) if !values.pins_version() => {
                (image.as_str(), "raise or remove --traefik-image")
            }
            TraefikImage::Pinned(image) => (image.as_str(), RAISE_TAG),
            TraefikImage::Default if values.pins_version() => (DEFAULT_IMAGE, RAISE_TAG),
            TraefikImage::Default => return self.choose_unpinned_image(values).await,
        };
        let base = base.to_owned();

        self.image_notice = ImageNotice::of_pinned(&values.apply_to(&base), remedy);
        self.delete_pullers().await?;
        Ok(base)
    }

    async fn choose_unpinned_image(&mut self, values: &ImageValues) -> Result<String> {
        let live = self.live_image().map(str::to_owned);
        // What ran before the workload was deleted is still in the manifest.
        let current = if live.is_some() { live.clone() } else { self.image_in_manifest()? };
        let namespace = self.client.get_metadata("/api/v1/namespaces/kube-system").await?.unwrap_or_default();
        let imported = namespace.annotations.get(IMPORTED_IMAGE).map(String::as_str);

        let base = image::choose_unpinned(current.as_deref(), imported).to_owned();
        let wanted = values.apply_to(&base);
        self.image_notice = ImageNotice::of_unpinned(&wanted);

        let (Some(workload), Some(live)) = (&self.workload, live) else { return Ok(base) };
        if live == wanted {
            self.delete_pullers().await?;
        } else if pull::stops_pods_first(workload) && image::is_outdated(&live) {
            self.may_have_pullers = true;
            let obstacle = match pull::pull_image(&self.client, workload, &wanted).await {
                Ok(nodes) if nodes.is_empty() => None,
                Ok(nodes) => Some(ImageNotice::NotPulled { image: wanted, nodes }),
                Err(error) => Some(ImageNotice::CannotPull { image: wanted, cause: format!("{error:#}") }),
            };
            if obstacle.is_some() {
                self.image_notice = obstacle;
                return Ok(live);
            }
        }

        Ok(base)
    }

    fn image_in_manifest(&self) -> Result<Option<String>> {
        let path = manifest_path(&self.directory);
        let bytes = match offload::fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.with_context(|| format!("cannot read {}", path.display()))?,
        };

        // A file that someone has broken is about to be rewritten.
        let Ok(manifest) = manifest::parse(&bytes) else { return Ok(None) };
        Ok(manifest.documents.iter().find_map(|document| image_of(&document.body)).map(str::to_owned))
    }

    async fn delete_pullers(&mut self) -> Result<()> {
        if self.may_have_pullers {
            pull::delete_pullers(&self.client)
                .await
                .context("cannot delete the pods that pulled its image")?;
            self.may_have_pullers = false;
        }
        Ok(())
    }

    /// The Deployment or DaemonSet. After a change of kind there are both for a while, and the younger one stays.
    async fn read_workload(&self) -> Result<Option<Value>> {
        let mut workloads = Vec::new();
        for plural in ["deployments", "daemonsets"] {
            let path = format!("/apis/apps/v1/namespaces/kube-system/{plural}/{TRAEFIK}");
            workloads.extend(self.client.get_object(&path).await?);
        }
        Ok(workloads.into_iter().max_by_key(meta::creation_timestamp))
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

    /// The merged values of the HelmChartConfig.
    async fn read_values(&self) -> Result<Value> {
        let mut merged = json!({});
        let Some(config) = &self.config else { return Ok(merged) };
        ensure!(chart::service_account(config).is_none(), InvalidChart::UntrustedConfig);

        for file in values::read(&self.client, config).await? {
            add_values(&mut merged, &file.content).context(file.name)?;
        }
        Ok(merged)
    }

    async fn configure(&self, plain: &str, merged: &Value) -> Result<()> {
        let served =
            if gateway::is_enabled(merged) { self.served_gateway_resources().await? } else { Vec::new() };
        let mut configured = render(plain, merged, &served)?;
        if let Some(config) = &self.acme
            && let Err(error) = acme::workload::apply(config, &mut configured.objects)
        {
            // Without its certificates, Traefik would present its self-signed one for every host.
            let live = self.workload.as_ref().map(|workload| &workload["spec"]["template"]["spec"]);
            ensure!(!live.is_some_and(acme::workload::is_applied_to), "Traefik is left unchanged: {error}");
            configured.problems.push(error.to_string());
        }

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

    /// Logs what the user should know about the image, and records it as an event of the workload.
    pub fn report_image(&mut self, events: &Recorder) {
        let (Some(notice), Some(workload)) = (&self.image_notice, &self.workload) else { return };
        if self
            .reported_notice
            .as_ref()
            .is_some_and(|(known, at)| known == notice && at.elapsed() < REPORT_INTERVAL)
        {
            return;
        }
        self.reported_notice = Some((notice.clone(), Instant::now()));

        let subject = ObjectReference {
            api_version: Some("apps/v1".to_owned()),
            kind: Some(meta::kind(workload).to_owned()),
            namespace: Some("kube-system".to_owned()),
            name: Some(TRAEFIK.to_owned()),
            uid: Some(meta::uid(workload).to_owned()),
            ..ObjectReference::default()
        };
        let note = notice.to_string();
        if matches!(notice, ImageNotice::KeptNewer(_)) {
            tracing::info!(detail = note, "keeping Traefik's image");
            events.event(&subject, EventType::Normal, notice.reason(), note);
        } else {
            tracing::warn!(detail = note, "Traefik does not run the default image");
            events.event(&subject, EventType::Warning, notice.reason(), note);
        }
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
