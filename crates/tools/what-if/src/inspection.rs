//! Reads what the objects of a cluster do not show: where pods listen, how much memory they use, and which Secrets are Helm's.
//!
//! All of it is optional, since it takes further rights and programs. A check that lacks it says so where that matters.

use std::sync::Arc;
use std::time::Duration;

use api_client::path::escape;
use api_machinery::value_ext::ValueExt;
use api_machinery::{meta, untrusted_json};
use futures::{FutureExt as _, StreamExt as _};
use kube::Client;
use serde_json::Value;
use tokio::time::{Instant, timeout_at};

use crate::finding::Subject;
use crate::pods::condition;
use crate::precedents::Precedents;
use crate::prepare::PreparedCluster;
use crate::release::SecretLabels;

const MAX_PODS: usize = 200;
const CONCURRENT_REQUESTS: usize = 4;
/// For each kind of request. Kubelets and the metrics server may be gone.
const TIMEOUT: Duration = Duration::from_secs(5);
const MANAGED_BY_HELM: &str = "app.kubernetes.io/managed-by=Helm";
const DEPLOYED_REVISIONS: &str = "owner=helm,status=deployed";
const UNFINISHED_REVISIONS: &str =
    "owner=helm,status in (pending-install,pending-upgrade,pending-rollback,uninstalling)";

/// Looks only into the namespaces that the change names.
pub async fn inspect(client: &Client, cluster: &mut PreparedCluster) {
    let namespaces = &cluster.options.own_namespaces;
    let precedents = Arc::make_mut(&mut cluster.precedents);
    read_sockets(client, namespaces, precedents).await;
    read_metrics(client, namespaces, precedents).await;
    read_secret_labels(client, namespaces, &mut cluster.secret_labels).await;
    read_secret_versions(client, &mut cluster.secret_labels).await;
}

async fn read_secret_labels(client: &Client, namespaces: &[String], labels: &mut SecretLabels) {
    let deadline = Instant::now() + TIMEOUT;
    for namespace in namespaces {
        let mut is_complete = true;
        for (selector, secrets) in [
            (MANAGED_BY_HELM, &mut labels.of_helm),
            (UNFINISHED_REVISIONS, &mut labels.unfinished),
            (DEPLOYED_REVISIONS, &mut labels.deployed),
        ] {
            match read_or_skip(deadline, import::copy::read_secret_names(client, namespace, selector)).await {
                Some(names) => {
                    secrets.extend(names.iter().map(|name| Subject::new("Secret", namespace, name)))
                }
                None => is_complete = false,
            }
        }

        if is_complete {
            labels.namespaces.push(namespace.clone());
        }
    }
}

async fn read_secret_versions(client: &Client, labels: &mut SecretLabels) {
    let deadline = Instant::now() + TIMEOUT;
    for secret in labels.deployed.iter().chain(&labels.of_helm) {
        let reading = import::copy::read_secret_version(client, &secret.namespace, &secret.name);
        if let Some(version) = read_or_skip(deadline, reading).await {
            labels.versions.insert(secret.clone(), version);
        }
    }
}

async fn read_sockets(client: &Client, namespaces: &[String], precedents: &mut Precedents) {
    let deadline = Instant::now() + TIMEOUT;
    let mut requests = Vec::new();
    for (workload, pod) in
        precedents.pods.iter().filter(|(workload, _)| namespaces.contains(&workload.namespace))
    {
        // Only Skiff's kubelet reports sockets. A user who may not read nodes does not know the version.
        let node = precedents.objects.get("nodes", "", pod.str_at("/spec/nodeName")).unwrap_or_default();
        let version = node["status"]["nodeInfo"]["kubeletVersion"].as_str();
        let may_report = version.is_none_or(|version| version.contains("skiff"));
        if !may_report || condition(pod, "Ready")["status"] != "True" {
            continue;
        }
        if requests.len() == MAX_PODS {
            precedents.unread_sockets.insert(workload.clone());
            continue;
        }

        let path = format!(
            "/api/v1/namespaces/{}/pods/{}/log?container={}&sockets=true&tailLines=0",
            escape(&workload.namespace),
            escape(meta::name(pod)),
            escape(pod.str_at("/spec/containers/0/name"))
        );
        let workload = workload.clone();
        let request = async move { (workload, read_or_skip(deadline, why::read_text(client, &path)).await) };
        requests.push(request.boxed());
    }

    let mut responses = futures::stream::iter(requests).buffer_unordered(CONCURRENT_REQUESTS);
    while let Some((workload, response)) = responses.next().await {
        match response.map(|text| untrusted_json::from_str::<Value>(&text)) {
            Some(Ok(mut list)) if list["kind"] == "ListeningSockets" => {
                precedents.sockets.insert(workload, list["items"].take());
            }
            Some(_) => {}
            None => {
                precedents.unread_sockets.insert(workload);
            }
        }
    }
}

async fn read_metrics(client: &Client, namespaces: &[String], precedents: &mut Precedents) {
    let deadline = Instant::now() + TIMEOUT;
    for namespace in namespaces {
        let path = format!("/apis/metrics.k8s.io/v1beta1/namespaces/{}/pods", escape(namespace));
        let request = why::read_json(client, &path).map(|response| match response {
            // The cluster has no metrics.
            Err(error) if error.is_not_found() => Ok(Value::Null),
            response => response,
        });
        let Some(list) = read_or_skip(deadline, request).await else {
            precedents.unread_metrics.insert(namespace.clone());
            continue;
        };

        for (workload, pod) in precedents.pods.iter().filter(|(workload, _)| workload.namespace == *namespace)
        {
            if let Some(metrics) =
                list.array_field("items").iter().find(|item| meta::name(item) == meta::name(pod))
            {
                precedents.metrics.insert(workload.clone(), metrics.clone());
            }
        }
    }
}

async fn read_or_skip<T, E: ToString>(
    deadline: Instant,
    request: impl Future<Output = Result<T, E>>,
) -> Option<T> {
    let error = match timeout_at(deadline, request).await {
        Ok(Ok(response)) => return Some(response),
        Ok(Err(error)) => error.to_string(),
        Err(elapsed) => elapsed.to_string(),
    };
    tracing::debug!(error, "failed to read further evidence for the forecast");
    None
}
