//! Problems of the cluster itself, which belong to no workload: failed health checks, lasting problems that its machines
//! report as events, clocks that are wrong, a CA that expires, and nodes of a release that the server does not support.

use std::collections::BTreeMap;

use api_client::problem;
use api_machinery::clock::Clock;
use api_machinery::release;
use api_machinery::value_ext::ValueExt;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::Client;
use serde_json::Value;

use crate::explanation::cause_kind::CauseKind;
use crate::explanation::{Cause, Explanation, PROBLEM};
use crate::general::certificate::{self, Notice};
use crate::general::lasting_problems::{self, LastingProblem};
use crate::query::reader;
use crate::snapshot::ClusterSnapshot;
use crate::snapshot::evidence::Request;
use crate::snapshot::requests::{self, Error};
use crate::snapshot::unseen::Unseen;
use crate::text::{Quoted, Text};

const NODE_LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
/// The start of the line of the store's health check, whatever the store is.
const STORE_CHECK: &str = "etcd ";
/// The start of the line of the check that fails if the embedded store cannot write to its disk.
const STORE_DISK_CHECK: &str = "storage-disk ";
/// The start of the line of the check that fails if the store is full, and of the warnings that it is, or nearly.
const STORE_SPACE_CHECK: &str = "storage-space ";
const STORE_SPACE_WARNING: &str = "the store is ";
const SPACE_REMEDY: &str = "Delete objects, free disk space, or raise --store-quota.";
/// Certificates and tokens are valid from five minutes before they are issued.
const MAX_CLOCK_SKEW: SignedDuration = SignedDuration::from_mins(4);
/// Replacing a CA takes planning.
const CA_NOTICE: Notice = Notice { days: 90, is_renewed: false };

/// Explains the cluster's own problems. `namespace` is one that the user may read.
pub async fn problems(
    client: &Client,
    namespace: Option<&str>,
    unseen: &mut Vec<Unseen>,
) -> Vec<Explanation> {
    let mut note_failure = |what: &'static str, error: Error| {
        if !error.is_not_found() {
            unseen.push(Unseen::failed(what, &error));
        }
    };

    let mut found = Vec::new();
    match reader::read_health(client).await {
        Ok(report) => found.extend(explanation("ComponentStatus", "kube-apiserver", failed_checks(&report))),
        Err(error) => note_failure("the API server's health checks", error),
    }
    if is_store_down(&found) {
        return found;
    }

    // Every namespace has a copy of the cluster's CA.
    let now = Clock::system().now();
    if let Some(request) = Request::get("v1/configmaps", namespace.unwrap_or("default"), "kube-root-ca.crt") {
        match requests::read(client, request.path()).await {
            Ok(config_map) => found.extend(expiring_authority(&config_map, now).and_then(of_api_server)),
            Err(error) => note_failure("the cluster's CA", error),
        }
    }

    let mut by_node = BTreeMap::<String, Vec<Cause>>::new();
    let events = node_events();
    for (path, what) in [(events.path(), "the events of nodes"), (NODE_LEASES, "the Leases of nodes")] {
        let list = match requests::read(client, path).await {
            Ok(list) => list,
            Err(error) => {
                note_failure(what, error);
                continue;
            }
        };
        let items = list["items"].array_or_empty();
        let causes = if path == events.path() { lasting_problems(items, now) } else { wrong_clocks(items) };
        for (node, cause) in causes {
            by_node.entry(node.to_owned()).or_default().push(cause);
        }
    }

    match tokio::try_join!(requests::read(client, "/version"), requests::read(client, "/api/v1/nodes")) {
        Ok((version, nodes)) => {
            let server = api_client::version::real_version(&version);
            for (node, cause) in unsupported_releases(nodes["items"].array_or_empty(), server) {
                by_node.entry(node.to_owned()).or_default().push(cause);
            }
        }
        Err(error) => note_failure("the versions of nodes", error),
    }

    found.extend(by_node.into_iter().filter_map(|(node, causes)| explanation("Node", &node, causes)));
    found
}

/// Events about nodes are in the default namespace.
fn node_events() -> Request {
    Request::list("v1/events", "default").with("fieldSelector", "involvedObject.kind=Node")
}

/// The nodes that do not enforce NetworkPolicies as they are written, with the reason.
pub fn degraded_policies(snapshot: &ClusterSnapshot) -> Vec<(String, Cause)> {
    let reasons = [network_policy::DEGRADED.reason, network_policy::DEGRADED.resolved_reason];
    let list = snapshot.evidence.get(node_events()).unwrap_or_default();
    let events =
        list.array_field("items").iter().filter(|event| reasons.contains(&event.str_field("reason")));
    let found = lasting_problems(events, snapshot.now);
    found.into_iter().map(|(node, cause)| (node.to_owned(), cause)).collect()
}

/// Servers and nodes renew their own certificates, but none outlasts the CA, which only an administrator replaces.
fn expiring_authority(config_map: &Value, now: Timestamp) -> Option<Cause> {
    let bundle = certificate::parse(config_map["data"].str_field("ca.crt").as_bytes());
    let cause = certificate::newest(&bundle)?.expiry_cause(now, &"the cluster's CA".into(), CA_NOTICE)?;
    Some(
        cause.fix(
            "On a server, replace it with `skiff certificate rotate-ca`. Users then need new kubeconfigs.",
        ),
    )
}

/// Whether the store is among the problems. Every further read would then wait for it.
pub fn is_store_down(problems: &[Explanation]) -> bool {
    problems.iter().flat_map(|problem| &problem.causes).any(|cause| cause.what.starts_with(STORE_CHECK))
}

/// Whether this is why nothing can be stored. A full etcd passes its own check, but renews no Lease.
pub fn refuses_writes(cause: &Cause) -> bool {
    cause.what.starts_with(STORE_CHECK) || cause.what.starts_with(STORE_SPACE_CHECK)
}

/// Why nothing can be stored, if the text of `/healthz?verbose` says so.
pub fn store_failure(report: &str) -> Option<Explanation> {
    failed_checks(report).into_iter().find(refuses_writes).and_then(of_api_server)
}

/// The same for a server that cannot be asked.
pub fn silent_store(outcome: &str) -> Option<Explanation> {
    of_api_server(failed_check(&format!("{STORE_CHECK}{outcome}"), &[]))
}

/// Whether the store's check fails in the text of `/healthz?verbose`.
pub fn reports_store_down(report: &str) -> bool {
    report.lines().filter_map(|line| line.strip_prefix("[-]")).any(|failure| failure.starts_with(STORE_CHECK))
}

/// Explains a problem of the API server.
pub fn of_api_server(cause: Cause) -> Option<Explanation> {
    explanation("ComponentStatus", "kube-apiserver", vec![cause])
}

fn explanation(kind: &str, name: &str, causes: Vec<Cause>) -> Option<Explanation> {
    if causes.is_empty() {
        return None;
    }

    Some(Explanation {
        api_version: "v1".to_owned(),
        kind: kind.to_owned(),
        name: name.to_owned(),
        state: PROBLEM.into(),
        causes,
        ..Explanation::default()
    })
}

/// The failures and warnings in the text of `/healthz?verbose`.
fn failed_checks(report: &str) -> Vec<Cause> {
    let failures =
        report.lines().filter_map(|line| line.strip_prefix("[-]").or_else(|| line.strip_prefix("warn: ")));
    let all = Vec::from_iter(failures);

    // The store's own check has the cause, so that of its disk only selects the remedy.
    let shown = all.iter().filter(|failure| !failure.starts_with(STORE_DISK_CHECK));
    shown.map(|failure| failed_check(failure, &all)).collect()
}

/// The other checks among `all` tell why the store's has failed.
fn failed_check(failure: &str, all: &[&str]) -> Cause {
    let has_failed = |check: &str| all.iter().any(|other| other.starts_with(check));
    let of_store = [STORE_CHECK, STORE_SPACE_CHECK].into_iter().find(|check| failure.starts_with(check));
    let cause = Cause::new(match of_store {
        Some(check) => text!("{}{}", Text::from(check), Quoted::new(&failure[check.len()..])),
        None => Quoted::new(failure).into(),
    });
    if failure.starts_with(STORE_SPACE_WARNING) {
        return cause.topic(STORE_SPACE_CHECK.trim_end()).fix(SPACE_REMEDY);
    }

    let fix = if of_store.is_some() && has_failed(STORE_SPACE_CHECK) {
        SPACE_REMEDY
    } else if failure.starts_with(STORE_CHECK) && has_failed(STORE_DISK_CHECK) {
        "Nothing can be changed until the server's disk takes writes again; the server's log and `dmesg` have the cause. \
         Repair the file system or mount it read-write, then restart the server."
    } else if failure.starts_with(STORE_CHECK) {
        "Nothing can be changed until the store works; the server's log has the cause. etcd needs a quorum, a majority \
         of its members. With --cluster-init, `skiff etcd list` shows those that are down. Start them; if they are lost \
         for good, run `skiff snapshot save` and `skiff etcd reset`, which may lose the newest writes."
    } else if failure.starts_with("kms-providers ") {
        "Check that the KMS plugin runs and can reach its key."
    } else {
        "Read the server's log."
    };
    cause.topic(failure.split(' ').next().unwrap_or_default()).fix(fix)
}

fn timestamp(value: &Value) -> Option<Timestamp> {
    value.as_str()?.parse().ok()
}

/// The problems whose warning is still being repeated, with their nodes.
fn lasting_problems<'a>(
    events: impl IntoIterator<Item = &'a Value>,
    now: Timestamp,
) -> Vec<(&'a str, Cause)> {
    // An event's time has whole seconds, and a problem can begin or end within one.
    let revision = |event: &Value| event["metadata"]["resourceVersion"].str_or_empty().parse::<u64>().ok();

    let mut newest = BTreeMap::<(&str, &str), (Timestamp, &Value)>::new();
    for event in events {
        if let Some(node) = event["involvedObject"]["name"].as_str()
            && let Some(reason) = event["reason"].as_str()
            && let Some(time) = timestamp(&event["lastTimestamp"])
            && newest
                .get(&(node, reason))
                .is_none_or(|(at, known)| (*at, revision(known)) < (time, revision(event)))
        {
            newest.insert((node, reason), (time, event));
        }
    }

    let mut found = Vec::new();
    for (&(node, reason), (time, event)) in &newest {
        let Some(LastingProblem { problem, what, fix }) = lasting_problems::find(reason) else { continue };

        // One repetition may be lost.
        let is_repeated = time.duration_until(now).unsigned_abs() < problem::REPEAT_INTERVAL * 5 / 2;
        let is_resolved = newest
            .get(&(node, problem.resolved_reason))
            .is_some_and(|(ended, end)| (ended, revision(end)) >= (time, revision(event)));
        if is_repeated && !is_resolved {
            let message = Quoted::new(event["message"].str_or_empty());
            let cause = Cause::new(text!("{}: {}", Text::from(*what), message));
            found.push((node, cause.of_kind(CauseKind::LastingProblem).topic(reason).fix(*fix)));
        }
    }
    found
}

/// The nodes whose clock is wrong. A Lease has the time of its last renewal by the node's clock, and in its managed fields by
/// the server's.
fn wrong_clocks(leases: &[Value]) -> Vec<(&str, Cause)> {
    leases.iter().filter_map(wrong_clock).collect()
}

fn wrong_clock(lease: &Value) -> Option<(&str, Cause)> {
    let by_node = timestamp(&lease["spec"]["renewTime"])?;
    let managers = lease["metadata"]["managedFields"].as_array()?;
    let renewer = managers.iter().find(|entry| entry["fieldsV1"]["f:spec"].get("f:renewTime").is_some())?;
    let skew = timestamp(&renewer["time"])?.duration_until(by_node);
    if skew.abs() <= MAX_CLOCK_SKEW {
        return None;
    }

    let direction = Text::from(if skew.is_positive() { "ahead of" } else { "behind" });
    let cause = Cause::new(text!("its clock is {} s {} the server's", skew.as_secs().abs(), direction))
        .topic("clock")
        .fix("Synchronize the clocks, for example with `timedatectl set-ntp true`. Certificates and tokens depend on them.");
    Some((lease["metadata"]["name"].as_str()?, cause))
}

/// The nodes whose release of Skiff may not run beside the server's, as after a binary was replaced by hand.
fn unsupported_releases<'a>(nodes: &'a [Value], server: &str) -> Vec<(&'a str, Cause)> {
    let mut found = Vec::new();
    for node in nodes {
        if let Err(error) = release::check_adjacent(node.str_at("/status/nodeInfo/kubeletVersion"), server) {
            let cause = Cause::new(text!(
                "its release does not work with the server's: {}",
                Quoted::new(&error.to_string())
            ))
            .topic("release")
            .fix("Run `skiff upgrade` on the older machine, one release at a time.");
            found.push((node.str_at("/metadata/name"), cause));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_node_two_releases_from_its_server_is_a_problem() {
        let node = |name: &str| json!({"metadata": {"name": name}, "status": {"nodeInfo": {"kubeletVersion": name}}});
        let nodes = ["v1.37.1+skiff-0.4.0", "v1.37.1+skiff-0.5.0", "v1.34.3"].map(node);

        let found = unsupported_releases(&nodes, "v1.37.1+skiff-0.6.0");
        let [("v1.37.1+skiff-0.4.0", cause)] = &found[..] else { panic!("expected only the oldest node") };
        assert!(cause.what.verbatim().ends_with("upgrade to 0.5 first"));
    }

    #[test]
    fn failed_checks_and_warnings_get_a_remedy() {
        let report = "[+]ping ok\n[-]etcd failed: no leader\nwarn: the store is nearly full: 91%\nhealthz check failed\n";
        let causes = failed_checks(report);
        let fixes: Vec<&str> = causes.iter().filter_map(|cause| Some(cause.fix.as_ref()?.as_str())).collect();
        assert!(
            matches!(fixes[..], [etcd, space] if etcd.contains("quorum") && space.contains("--store-quota"))
        );
    }

    #[test]
    fn a_failed_disk_is_not_taken_for_a_lost_quorum() {
        let causes = failed_checks("[-]etcd failed: read-only\n[-]storage-disk failed: no writes\n");
        let [Cause { fix: Some(fix), .. }] = &causes[..] else { panic!("expected one cause with a remedy") };
        assert!(fix.as_str().contains("file system") && !fix.as_str().contains("quorum"));
    }

    #[test]
    fn a_full_store_is_a_failure_and_no_lost_quorum() {
        for store in ["[+]etcd ok", "[-]etcd failed: no space left on device"] {
            let failure = store_failure(&format!("{store}\n[-]storage-space failed: full\n")).expect(store);
            assert_eq!(failure.causes[0].fix.as_ref().map(|fix| fix.as_str()), Some(SPACE_REMEDY));
        }
        assert!(store_failure("[+]etcd ok\nwarn: the store is nearly full: 91%\n").is_none());
    }

    #[test]
    fn a_problem_lasts_until_it_is_resolved_or_no_longer_repeated() {
        let event = |node: &str, reason: &str, minute: u8| {
            let time = format!("2026-01-01T00:{minute:02}:00Z");
            json!({"involvedObject": {"name": node}, "reason": reason, "message": "full", "lastTimestamp": time})
        };
        let events = [
            event("lasting", "SnapshotSaved", 24),
            event("lasting", "SnapshotFailed", 25),
            event("lasting", "SnapshotFailed", 1),
            event("resolved", "SnapshotFailed", 25),
            event("resolved", "SnapshotSaved", 26),
            event("silent", "NodeDeleted", 10),
            event("other", "Rebooted", 29),
        ];
        let found = lasting_problems(&events, "2026-01-01T00:30:00Z".parse().expect("a time"));
        let found: Vec<_> = found.iter().map(|(node, cause)| (*node, cause.what.verbatim())).collect();
        assert_eq!(found, [("lasting", "its server cannot take scheduled snapshots: full".to_owned())]);
    }

    #[test]
    fn events_of_the_same_second_count_in_the_order_of_their_writes() {
        let time = "2026-01-01T00:00:00Z";
        let event = |reason: &str, revision: &str| {
            let metadata = json!({"resourceVersion": revision});
            json!({"metadata": metadata, "involvedObject": {"name": "n"}, "reason": reason, "lastTimestamp": time})
        };
        let count = |events: [Value; 2]| lasting_problems(&events, time.parse().expect("a time")).len();

        assert_eq!(count([event("Starting", "99"), event("NodeDeleted", "100")]), 1);
        assert_eq!(count([event("NodeDeleted", "99"), event("Starting", "100")]), 0);
    }

    #[test]
    fn a_nodes_clock_is_compared_with_the_servers() {
        let lease = |name: &str, renewed: &str| {
            let manager =
                json!({"time": "2026-01-01T01:00:00Z", "fieldsV1": {"f:spec": {"f:renewTime": {}}}});
            json!({"metadata": {"name": name, "managedFields": [manager]}, "spec": {"renewTime": renewed}})
        };
        let leases =
            [lease("right", "2026-01-01T01:03:00.000000Z"), lease("slow", "2026-01-01T00:00:00.000000Z")];
        let found = wrong_clocks(&leases);
        let found: Vec<_> = found.iter().map(|(node, cause)| (*node, cause.what.verbatim())).collect();
        assert_eq!(found, [("slow", "its clock is 3600 s behind the server's".to_owned())]);
    }
}
