//! Drains nodes as kubectl does: it cordons all, and then empties one after another.

use std::time::Duration;

use anyhow::{Result, ensure};
use api_client::path::{self, escape};
use api_client::selector;
use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use http::Method;
use kube::Client;
use serde_json::{Value, json};
use why::{Quoted, text};

use super::log::ActionLog;
use crate::finding::{Category, Finding, Subject};
use crate::requests::{JSON, MERGE_PATCH, Response, get, send};

/// kubectl looks for deleted pods every second, and retries a refused eviction every five.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const POLLS_PER_RETRY: usize = 5;

/// Whether a drain evicts the pod. Those of DaemonSets and static ones would come straight back.
pub fn is_evicted_by_drain(pod: &Value) -> bool {
    let is_static = meta::annotation(pod, "kubernetes.io/config.mirror").is_some();
    !is_static && meta::controller(pod).is_none_or(|owner| owner["kind"] != "DaemonSet")
}

/// Never returns if the drain is blocked.
pub async fn drain(client: &Client, nodes: &[String], log: &mut ActionLog) -> Result<()> {
    for node in nodes {
        let cordon = json!({"spec": {"unschedulable": true}});
        let path = path::object("v1", None, "nodes", node)?;
        let response = send(client, Method::PATCH, &path, MERGE_PATCH, &cordon).await?;
        if !response.is_success() {
            let subject = Subject::new("Node", "", node);
            log.blockers.push(
                Finding::harm(Category::Blocked, subject, "not be cordoned")
                    .because(Quoted::new(response.message())),
            );
            return Ok(());
        }
    }

    for node in nodes {
        empty_node(client, node, log).await?;
    }
    log.blockers.clear();
    Ok(())
}

async fn empty_node(client: &Client, node: &str, log: &mut ActionLog) -> Result<()> {
    let on_node = selector::on_node(node).to_string();
    let listed = get(client, &format!("/api/v1/pods?fieldSelector={}", escape(&on_node))).await?;
    ensure!(listed.is_success(), "cannot list the pods of {node}: {}", listed.message());
    let mut refused =
        Vec::from_iter(listed.body.array_field("items").iter().filter(|pod| is_evicted_by_drain(pod)));
    let mut terminating = Vec::new();

    loop {
        let responses = futures::future::join_all(refused.iter().map(|pod| evict(client, pod))).await;
        log.blockers.clear();
        for (pod, response) in std::mem::take(&mut refused).into_iter().zip(responses) {
            let response = response?;
            if response.is_success() || response.code == 404 {
                terminating.push(pod);
            } else {
                add_blocker(log, refusal(node, pod, &response), pod);
                refused.push(pod);
            }
        }

        for pod in &terminating {
            let finding = Finding::harm(Category::Blocked, Subject::new("Node", "", node), "never be empty")
                .because("its pods stay Terminating while it is down, or while they have a finalizer");
            add_blocker(log, finding, pod);
        }

        for _ in 0..POLLS_PER_RETRY {
            while let Some(pod) = terminating.last()
                && meta::uid(&get(client, &pod_path(pod)?).await?.body) != meta::uid(pod)
            {
                terminating.pop();
            }
            if refused.is_empty() && terminating.is_empty() {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

fn pod_path(pod: &Value) -> Result<String> {
    Ok(path::object("v1", Some(meta::namespace(pod)), "pods", meta::name(pod))?)
}

async fn evict(client: &Client, pod: &Value) -> Result<Response> {
    let eviction =
        json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": meta::name(pod)}});
    send(client, Method::POST, &format!("{}/eviction", pod_path(pod)?), JSON, &eviction).await
}

fn refusal(node: &str, pod: &Value, response: &Response) -> Finding {
    let effect = text!("block the drain of {}", node);
    let cause = response.body.str_at("/details/causes/0/message");
    let budget = cause.strip_prefix("The disruption budget ").and_then(|rest| rest.split(' ').next());

    let (subject, reason) = match budget {
        Some(budget) => (Subject::new("PodDisruptionBudget", meta::namespace(pod), budget), cause),
        None => (Subject::new("Pod", meta::namespace(pod), meta::name(pod)), response.message()),
    };
    Finding::harm(Category::Blocked, subject, effect).because(Quoted::new(reason))
}

fn add_blocker(log: &mut ActionLog, finding: Finding, pod: &Value) {
    let name = meta::name(pod).to_owned();
    match log.blockers.iter_mut().find(|known| known.subject == finding.subject) {
        Some(known) => known.pods.push(name),
        None => log.blockers.push(Finding { pods: vec![name], ..finding }),
    }
}
