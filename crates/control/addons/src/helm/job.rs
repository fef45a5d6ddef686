//! The Job of one attempt, with the Secret and the rights that exist only while it runs.
//!
//! A Job with cluster-admin always runs in `kube-system`: in the chart's namespace, that namespace's users could take its token.

use std::net::SocketAddr;

use anyhow::{Context as _, Result};
use api_client::{ObjectKey, path};
use api_machinery::meta;
use api_machinery::patch::merge;
use api_machinery::value_ext::ValueExt;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};

use super::Config;
use super::chart::{API_VERSION, key_of, service_account, setting, true_condition};
use super::inputs::{DIRECTORY, Inputs, REGISTRY_FILE, REPOSITORIES_FILE};
use super::plan::{JobState, Operation};
use super::release::{Location, REVISION_LABEL};
use crate::api::ObjectClient;
use crate::crds::parse_table;
use crate::record::checksum;

/// As a label, the hash of a chart's namespace and name. As an annotation, those themselves.
pub(super) const CHART_KEY: &str = "skiff.dev/helm-chart";
pub(super) const SYSTEM_NAMESPACE: &str = "kube-system";
const K3S_CHART_LABEL: &str = "helmcharts.helm.cattle.io/chart";
const RELEASE_HASH: &str = "skiff.dev/release-hash";
const SETTINGS_HASH: &str = "skiff.dev/settings-hash";
const ATTEMPT: &str = "skiff.dev/attempt";
const BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
/// What `helm repo update` prints when all is well.
const PROGRESS_LINES: [&str; 3] = ["Hang tight", "...Successfully", "Update Complete"];
const MAX_JOB_NAME: usize = 63;

/// The objects of one chart in the namespace of its Jobs.
pub(super) struct Workspace<'a> {
    client: &'a ObjectClient,
    pub namespace: String,
    chart_id: String,
}

/// A chart's Job, or null, and its pods. A deleted Job may still have pods.
pub(super) struct ObservedJob {
    job: Value,
    pods: Vec<Value>,
}

/// A run of Helm that is about to start.
pub(super) struct Attempt<'a> {
    pub chart: &'a Value,
    pub inputs: &'a Inputs,
    pub location: &'a Location,
    pub operation: Operation,
    pub number: u32,
    /// The revision that Helm will create.
    pub revision: u32,
    pub settings_hash: &'a str,
}

impl<'a> Workspace<'a> {
    pub fn new(client: &'a ObjectClient, chart: &ObjectKey, namespace: &str) -> Self {
        let chart_id = format!("{:.32}", checksum(chart.to_string().as_bytes()));
        Self { client, namespace: namespace.to_owned(), chart_id }
    }

    pub fn of(client: &'a ObjectClient, chart: &Value) -> Self {
        let namespace =
            if service_account(chart).is_some() { meta::namespace(chart) } else { SYSTEM_NAMESPACE };
        Self::new(client, &key_of(chart), namespace)
    }

    fn collection(&self, plural: &str) -> Result<String> {
        let api_version = if plural == "jobs" { "batch/v1" } else { "v1" };
        Ok(path::collection(api_version, Some(&self.namespace), plural)?)
    }

    fn selector(&self) -> String {
        format!("{CHART_KEY}={}", self.chart_id)
    }

    pub async fn observe(&self) -> Result<ObservedJob> {
        let job =
            self.client.list(&self.collection("jobs")?, &self.selector()).await?.pop().unwrap_or_default();
        let pods = self.client.list(&self.collection("pods")?, &self.selector()).await?;
        Ok(ObservedJob { job, pods })
    }

    async fn delete_from(&self, collection: &str) -> Result<()> {
        for object in self.client.list_metadata(collection, &self.selector()).await? {
            let path = format!("{collection}/{}", path::escape(meta::name(&object)));
            self.client.delete(&path, meta::uid(&object)).await?;
        }
        Ok(())
    }

    pub async fn delete_job(&self) -> Result<()> {
        self.delete_from(&self.collection("jobs")?).await
    }

    pub async fn delete_credentials(&self) -> Result<()> {
        self.delete_from(BINDINGS).await?;
        self.delete_from(&self.collection("serviceaccounts")?).await?;
        self.delete_from(&self.collection("secrets")?).await
    }

    /// A chart in the Job's own namespace gets the name that k3s uses.
    pub fn job_name(&self, chart: &Value) -> String {
        let verb = if meta::is_deleting(chart) { "delete" } else { "install" };
        let name = format!("helm-{verb}-{}", meta::name(chart));
        if meta::namespace(chart) == self.namespace && name.len() <= MAX_JOB_NAME {
            return name;
        }
        format!("{:.50}-{:.12}", name.replace('.', "-"), self.chart_id)
    }

    /// Creates the Job. Its name is fixed, so two servers that both believe to lead cannot run Helm twice.
    pub async fn start(&self, attempt: &Attempt<'_>, config: &Config) -> Result<()> {
        let created = self.create_objects(attempt, config).await;
        if created.is_err() && self.observe().await?.job.is_null() {
            self.delete_credentials().await?;
        }
        created
    }

    async fn create_objects(&self, attempt: &Attempt<'_>, config: &Config) -> Result<()> {
        let chart = attempt.chart;
        let labels = json!({CHART_KEY: self.chart_id, K3S_CHART_LABEL: meta::name(chart)});
        // Generated names cannot be taken in advance, and no kubelet has an older Secret of that name.
        let metadata = json!({"generateName": "skiff-helm-", "labels": labels});
        let proxy = if service_account(chart).is_some() { &[] } else { &config.proxy[..] };

        let mut secret =
            json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "immutable": true});
        for (name, content) in &attempt.inputs.files {
            secret["data"][name] = STANDARD.encode(content).into();
        }
        for (name, value) in proxy {
            secret["stringData"][name] = value.as_str().into();
        }
        let secret = self.client.create(&self.collection("secrets")?, &secret).await?;

        let mut environment = attempt.environment();
        for (name, _) in proxy {
            environment
                .push(json!({"name": name, "valueFrom": {"secretKeyRef": {"name": secret, "key": name}}}));
        }
        if attempt.is_bootstrap() {
            environment.extend(self.direct_api_server().await?);
        }

        let mut job = attempt.job(config)?;
        job["metadata"]["name"] = self.job_name(chart).into();
        job["metadata"]["labels"] = labels.clone();
        // The Job of an uninstall must survive a deletion in the foreground.
        if meta::namespace(chart) == self.namespace && !meta::is_deleting(chart) {
            job["metadata"]["ownerReferences"] = json!([{"apiVersion": API_VERSION, "kind": "HelmChart", "name": meta::name(chart), "uid": meta::uid(chart)}]);
        }

        let template = &mut job["spec"]["template"];
        template["metadata"]["labels"] = labels;
        template["spec"]["volumes"][0]["secret"]["secretName"] = secret.into();
        template["spec"]["containers"][0]["env"] = environment.into();
        template["spec"]["serviceAccountName"] = match service_account(chart) {
            Some(name) => name.into(),
            None => self.create_administrator(&metadata).await?.into(),
        };
        self.client.create(&self.collection("jobs")?, &job).await.context("cannot create the Job")?;
        Ok(())
    }

    /// Returns the name of a new ServiceAccount that has cluster-admin.
    async fn create_administrator(&self, metadata: &Value) -> Result<String> {
        let account = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata});
        let name = self.client.create(&self.collection("serviceaccounts")?, &account).await?;

        let binding = json!({
            "apiVersion": "rbac.authorization.k8s.io/v1",
            "kind": "ClusterRoleBinding",
            "metadata": metadata,
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin"},
            "subjects": [{"kind": "ServiceAccount", "namespace": self.namespace, "name": name}],
        });
        self.client.create(BINDINGS, &binding).await?;
        Ok(name)
    }

    /// The variables that lead to this server's own address, since a bootstrap chart may be what implements Services.
    async fn direct_api_server(&self) -> Result<[Value; 2]> {
        let versions = self.client.get_object("/api").await?.unwrap_or_default();
        let address = versions.str_at("/serverAddressByClientCIDRs/0/serverAddress");
        let address: SocketAddr = address.parse().context("the API server advertises no address")?;
        Ok([
            variable("KUBERNETES_SERVICE_HOST", &address.ip().to_string()),
            variable("KUBERNETES_SERVICE_PORT", &address.port().to_string()),
        ])
    }
}

/// The kubelet would expand `$(NAME)`, and halve `$$`.
fn literal(text: &str) -> Value {
    text.replace('$', "$$").into()
}

fn variable(name: &str, value: &str) -> Value {
    json!({"name": name, "value": literal(value)})
}

impl Attempt<'_> {
    fn is_bootstrap(&self) -> bool {
        self.chart["spec"]["bootstrap"] == true && service_account(self.chart).is_none()
    }

    fn timeout(&self) -> &str {
        setting(self.chart, "timeout").unwrap_or("300s")
    }

    fn arguments(&self) -> Value {
        let timeout = format!("--timeout={}", self.timeout());
        let label = format!("--labels={REVISION_LABEL}={}", self.revision);
        let mut arguments = match self.operation {
            // This reuses the name of a failed release, and deletes nothing.
            Operation::Install | Operation::Reinstall => vec!["install", "--replace", &label],
            // Without this flag, an upgrade that has no values keeps the previous ones.
            Operation::Upgrade => vec!["upgrade", "--reset-values", &label],
            Operation::Uninstall => vec!["uninstall", "--wait"],
        };

        arguments.extend(self.inputs.flags.iter().map(String::as_str));
        arguments.extend([&timeout, "--", meta::name(self.chart)]);
        if self.operation != Operation::Uninstall {
            arguments.push(&self.inputs.source);
        }
        arguments.into_iter().map(literal).collect()
    }

    fn environment(&self) -> Vec<Value> {
        let mut environment = vec![
            variable("HOME", "/tmp"),
            variable("HELM_NAMESPACE", &self.location.namespace),
            variable("HELM_DRIVER", &self.location.driver),
            variable("HELM_REPOSITORY_CONFIG", &format!("{DIRECTORY}/{REPOSITORIES_FILE}")),
            variable("HELM_REGISTRY_CONFIG", &format!("{DIRECTORY}/{REGISTRY_FILE}")),
        ];
        if self.operation == Operation::Reinstall {
            environment.push(variable("UNINSTALL_FIRST", meta::name(self.chart)));
            environment.push(variable("TIMEOUT", self.timeout()));
        }
        environment
    }

    /// The Job, without its name and its references to other objects.
    fn job(&self, config: &Config) -> Result<Value> {
        let parts = parse_table(include_str!("job.yaml"))?;
        let spec = &self.chart["spec"];
        let mut job = parts["job"].clone();
        meta::set_annotation(&mut job, CHART_KEY, &key_of(self.chart).to_string());
        meta::set_annotation(&mut job, RELEASE_HASH, &self.inputs.release_hash);
        meta::set_annotation(&mut job, SETTINGS_HASH, self.settings_hash);
        meta::set_annotation(&mut job, ATTEMPT, &self.number.to_string());

        let pod = &mut job["spec"]["template"]["spec"];
        if service_account(self.chart).is_none() {
            *pod = merge::apply(pod, &parts["administrator"]);
        }
        if self.is_bootstrap() {
            *pod = merge::apply(pod, &parts["bootstrap"]);
        }
        if let Some(context) = spec.get("podSecurityContext") {
            pod["securityContext"] = context.clone();
        }

        let container = &mut pod["containers"][0];
        container["image"] = setting(self.chart, "jobImage").unwrap_or(&config.job_image).into();
        container["command"] = ["sh", "-c", include_str!("run.sh"), "helm-job"].as_slice().into();
        container["args"] = self.arguments();
        if let Some(context) = spec.get("securityContext") {
            container["securityContext"] = context.clone();
        }
        Ok(job)
    }
}

impl ObservedJob {
    pub fn state(&self, now: Timestamp) -> JobState {
        let has_phase = |wanted: &str| self.pods.iter().any(|pod| pod["status"]["phase"] == wanted);
        let end = true_condition(&self.job, "Complete").or_else(|| true_condition(&self.job, "Failed"));
        if has_phase("Running") {
            return JobState::Running;
        }
        if has_phase("Pending") {
            return JobState::Starting;
        }

        match end {
            Some(end) => {
                let finished = end.str_field("lastTransitionTime").parse().unwrap_or(Timestamp::UNIX_EPOCH);
                JobState::Finished { ago: finished.duration_until(now).unsigned_abs() }
            }
            None if self.job.is_null() => JobState::Absent,
            None if self.own_pod().is_some() => JobState::Running,
            None => JobState::Starting,
        }
    }

    fn own_pod(&self) -> Option<&Value> {
        self.pods
            .iter()
            .find(|pod| meta::controller(pod).is_some_and(|owner| owner["uid"] == meta::uid(&self.job)))
    }

    /// How many Jobs in a row have had these settings.
    pub fn attempts(&self, settings_hash: &str) -> u32 {
        if meta::annotation(&self.job, SETTINGS_HASH) != Some(settings_hash) {
            return 0;
        }
        meta::annotation(&self.job, ATTEMPT).and_then(|number| number.parse().ok()).unwrap_or(1)
    }

    /// The hash of the chart and values with which it has succeeded.
    pub fn applied_hash(&self) -> Option<&str> {
        true_condition(&self.job, "Complete").and(meta::annotation(&self.job, RELEASE_HASH))
    }

    /// Helm's last output, or else why it did not finish.
    pub fn failure(&self) -> String {
        let Some(condition) = true_condition(&self.job, "Failed") else {
            return "the release is not in the wanted state; see helm history".to_owned();
        };
        let Some(pod) = self.own_pod() else {
            return format!("the Job's pod is gone: {}", condition.str_field("message"));
        };

        let exit = &pod["status"]["containerStatuses"][0]["state"]["terminated"];
        let texts = [exit.str_field("message"), pod.str_at("/status/message")];
        match texts.into_iter().find(|text| !text.trim().is_empty()) {
            Some(text) => {
                let lines =
                    text.lines().filter(|line| !PROGRESS_LINES.iter().any(|start| line.starts_with(start)));
                lines.flat_map(str::split_whitespace).collect::<Vec<_>>().join(" ")
            }
            None => format!("helm exited with code {} ({})", exit["exitCode"], exit.str_field("reason")),
        }
    }
}
