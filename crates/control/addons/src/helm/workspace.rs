//! Creates and deletes a chart's Job, with the Secret and the rights that exist only while it runs.
//!
//! A Job with cluster-admin always runs in `kube-system`: in the chart's namespace, that namespace's users could take its token.

use std::net::SocketAddr;

use anyhow::{Context as _, Result};
use api_client::{ObjectKey, path};
use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use pod_rules::helm::{CHART_KEY, NAME_PREFIX, SYSTEM_NAMESPACE};
use serde_json::{Value, json};

use super::Config;
use super::attempt::{Attempt, variable};
use super::chart::{API_VERSION, id_of, key_of, service_account};
use super::observed::ObservedJob;
use crate::api::ObjectClient;

const K3S_CHART_LABEL: &str = "helmcharts.helm.cattle.io/chart";
const BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
const MAX_JOB_NAME: usize = 63;

/// The objects of one chart in the namespace of its Jobs.
pub(super) struct Workspace<'a> {
    client: &'a ObjectClient,
    pub namespace: String,
    chart_id: String,
}

impl<'a> Workspace<'a> {
    pub fn new(client: &'a ObjectClient, chart: &ObjectKey, namespace: &str) -> Self {
        Self { client, namespace: namespace.to_owned(), chart_id: id_of(chart) }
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

    /// The output of Helm in a Job that has failed. It is not in the pod's status, which every node can read.
    pub async fn read_output(&self, job: &ObservedJob) -> Result<String> {
        let Some(pod) = job.pod_with_output() else { return Ok(String::new()) };
        self.client.log_tail(&path::object("v1", Some(&self.namespace), "pods", meta::name(pod))?).await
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
        let metadata = json!({"generateName": NAME_PREFIX, "labels": labels});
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
