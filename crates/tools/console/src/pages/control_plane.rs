//! The control plane, its datastore and its certificates, as far as the API shows them.

use std::sync::Arc;

use api_machinery::table::human_duration;
use api_machinery::value_ext::ValueExt;
use maud::{Markup, html};
use serde_json::Value;

use crate::api::{self, Unavailable};
use crate::cluster::certificates;
use crate::cluster::entry::{Entry, Health, State, seconds};
use crate::cluster::lookups::{Freshness, Loaded};
use crate::view::View;
use crate::widgets::{self, fact};

const COMPONENT_STATUSES: &str = "/api/v1/componentstatuses";
const LAST_SNAPSHOT: &str = "skiff_snapshot_last_success_timestamp_seconds";
const STORE_SIZE: &str = "apiserver_storage_size_bytes";
const EMBEDDED_STORE_SIZE: &str = r#"apiserver_storage_size_bytes{storage_cluster_id="embedded"}"#;
/// Requests with a client certificate that had less than a week left.
const EXPIRING_CLIENTS: &str = r#"apiserver_client_certificate_expiration_seconds_bucket{le="604800"#;
const EXPIRY_WARNING_SECONDS: i64 = 30 * 24 * 3600;

pub fn cards(view: &View<'_>) -> Markup {
    let checks = view.track(view.cluster.health());
    let checks = checks.as_deref().map_or("", String::as_str);
    let metrics = read_metrics(view);

    html! {
        div #control-plane .columns {
            (widgets::card("Control plane", components(view, checks)))
            (widgets::card("Datastore", datastore(view, checks, &metrics)))
            (widgets::card("Certificates", expiries(view, &metrics)))
        }
    }
}

/// The few lines of the API server's metrics that this page reads.
fn read_metrics(view: &View<'_>) -> Loaded<Vec<String>> {
    let client = view.cluster.session.client.clone();
    view.track(view.cluster.lookups.get("metrics", Freshness::seconds(30), async move {
        let bytes = api::get_bytes(&client, "/metrics", "text/plain").await?;
        let is_used = |line: &&str| {
            [LAST_SNAPSHOT, STORE_SIZE, EXPIRING_CLIENTS].iter().any(|name| line.starts_with(name))
        };
        Ok(String::from_utf8_lossy(&bytes).lines().filter(is_used).map(str::to_owned).collect())
    }))
}

fn metric(metrics: &Loaded<Vec<String>>, prefix: &str) -> Option<f64> {
    let line = metrics.as_ref().ok()?.iter().find(|line| line.starts_with(prefix))?;
    line.rsplit(' ').next()?.parse().ok()
}

/// Stands for a value that could not be read, or that the cluster does not have.
fn unknown(problem: Option<&Unavailable>) -> Markup {
    let text = match problem {
        None => "Not reported",
        Some(Unavailable::Loading) => "…",
        Some(problem) if problem.has_code(403) => "No access",
        Some(_) => "Not available",
    };
    html! { span.muted title=[problem.map(ToString::to_string)] { (text) } }
}

fn component_state(status: &Value) -> State {
    let is_healthy = status["conditions"][0]["status"] == "True";
    State::new(Health::of(is_healthy), if is_healthy { "Healthy" } else { "Unhealthy" })
}

fn components(view: &View<'_>, checks: &str) -> Markup {
    let failures = checks.lines().filter(|line| line.starts_with("[-]")).count();
    let api_server = match failures {
        _ if view.server_version().is_err_and(|problem| problem.is_outage()) => {
            State::new(Health::Broken, "Unreachable")
        }
        0 if checks.contains("[+]") => State::new(Health::Healthy, "Healthy"),
        0 => State::new(Health::Neutral, "Unknown"),
        _ => State::new(Health::Broken, &widgets::count(failures, "failed check")),
    };

    let statuses = view.poll(COMPONENT_STATUSES);
    // Only this namespace: the Leases of nodes change all the time.
    let leases = view.cluster.resource("leases.coordination.k8s.io");
    let leases =
        leases.map(|resource| view.cluster.watches.list(&resource, "kube-system")).unwrap_or_default();
    let elected = |name: &str| {
        if let Some(lease) = leases.find(&format!("kube-{name}")) {
            return leader(view, lease);
        }
        let mut all = statuses.iter().flat_map(|list| list.array_field("items"));
        match all.find(|status| status["metadata"]["name"] == name) {
            Some(status) => {
                html! { (component_state(status)) @if leases.is_complete() { small { "no leader election" } } }
            }
            None => unknown(statuses.as_ref().err()),
        }
    };

    html! {
        dl.facts {
            (fact("API server", &api_server))
            (fact("Scheduler", &elected("scheduler")))
            (fact("Controller manager", &elected("controller-manager")))
            @if let Some(lease) = leases.find("cloud-controller-manager") { (fact("Cloud controller", &leader(view, lease))) }
        }
    }
}

fn leader(view: &View<'_>, lease: &Entry) -> Markup {
    let spec = &lease.object()["spec"];
    let holder = spec.str_field("holderIdentity");
    let expiry =
        seconds(&spec["renewTime"]).saturating_add(spec["leaseDurationSeconds"].as_i64().unwrap_or(0));
    if holder.is_empty() || expiry < view.now {
        return html! { (State::new(Health::Broken, "No leader")) };
    }

    // An identity is a host name and a random suffix.
    let host = holder.split('_').next().unwrap_or(holder);
    html! { (State::new(Health::Healthy, "Healthy")) small title=(holder) { "leader " (host) } }
}

/// The API has no list of etcd's members. Skiff and k3s label their Nodes, and kubeadm runs them as pods.
fn etcd_members(view: &View<'_>) -> Vec<Arc<Entry>> {
    let mut members = view.list("nodes", "").entries;
    members.retain(|node| node.label("node-role.kubernetes.io/etcd").is_some());
    if members.is_empty() {
        members = view.list("pods", "kube-system").entries;
        members.retain(|pod| pod.label("component") == Some("etcd"));
    }
    members
}

fn datastore(view: &View<'_>, checks: &str, metrics: &Loaded<Vec<String>>) -> Markup {
    let members = etcd_members(view);
    let is_embedded = metric(metrics, EMBEDDED_STORE_SIZE).is_some();

    // The server's check is a linearizable read, which needs a quorum.
    let quorum = html! {
        @if checks.contains("[+]etcd ok") { (State::new(Health::Healthy, "Available")) }
        @else if checks.contains("[-]etcd ") { (State::new(Health::Broken, "Unavailable")) }
        @else { (unknown(None)) }
        @if is_embedded { small { "embedded, one member" } }
        @else if !members.is_empty() { small { "needs " (members.len() / 2 + 1) " of " (widgets::count(members.len(), "member")) } }
    };
    let snapshot = match metric(metrics, LAST_SNAPSHOT) {
        None => unknown(metrics.as_ref().err()),
        Some(0.0) => html! { "None yet" },
        Some(time) => widgets::time_ago(view, time as i64),
    };

    let statuses = view.poll(COMPONENT_STATUSES);
    let endpoints = statuses.iter().flat_map(|list| list.array_field("items"));
    html! {
        dl.facts {
            (fact(if is_embedded { "Store" } else { "Quorum" }, &quorum))
            @for member in &members { (fact(&format!("Member {}", member.name), &member.state)) }
            @if members.is_empty() && !is_embedded {
                @for status in endpoints.filter(|status| status.str_at("/metadata/name").starts_with("etcd-")) {
                    (fact(status.str_at("/metadata/name"), &component_state(status)))
                }
            }
            @if let Some(size) = metric(metrics, STORE_SIZE) { (fact("Size", &widgets::format_bytes(size as f32))) }
            (fact("Last scheduled snapshot", &snapshot))
        }
    }
}

fn expiries(view: &View<'_>, metrics: &Loaded<Vec<String>>) -> Markup {
    let found = match view.track(certificates::read(view.cluster)) {
        Ok(found) => found,
        Err(problem) => return widgets::unavailable(&problem),
    };

    let state = |not_after: i64| match not_after - view.now {
        ..=0 => State::new(Health::Broken, "Expired"),
        left @ 1..EXPIRY_WARNING_SECONDS => {
            State::new(Health::Changing, &format!("Expires in {}", human_duration(left)))
        }
        left => State::new(Health::Healthy, &format!("Valid for {}", human_duration(left))),
    };

    html! {
        dl.facts {
            @for certificate in found.iter() {
                @match &certificate.not_after {
                    Ok(not_after) => { (fact(certificate.role, &state(*not_after))) }
                    Err(error) => { (fact(certificate.role, &error.to_string())) }
                }
            }
        }
        @if metric(metrics, EXPIRING_CLIENTS).is_some_and(|requests| requests > 0.0) {
            p.notice { "Since the API server started, a node or user has presented a certificate with less than a week left." }
        }
    }
}
