//! Upstream's mandatory and suggested FlowSchemas and PriorityLevelConfigurations.

use serde_json::{Value, json};

pub const API_VERSION: &str = "flowcontrol.apiserver.k8s.io/v1";
/// The annotation that says whether the server maintains an object's spec.
pub const AUTO_UPDATE: &str = "apf.kubernetes.io/autoupdate-spec";
pub const EXEMPT: &str = "exempt";
pub const CATCH_ALL: &str = "catch-all";
pub const GLOBAL_DEFAULT: &str = "global-default";
pub const CONTROLLER_MANAGER: &str = "system:kube-controller-manager";
const SCHEDULER: &str = "system:kube-scheduler";

/// A suggested priority level.
struct QueuedLevel {
    name: &'static str,
    shares: u32,
    lendable_percent: u32,
    queues: u32,
    hand_size: u32,
}

const QUEUED_LEVELS: [QueuedLevel; 6] = [
    QueuedLevel { name: "system", shares: 30, lendable_percent: 33, queues: 64, hand_size: 6 },
    QueuedLevel { name: "node-high", shares: 40, lendable_percent: 25, queues: 64, hand_size: 6 },
    QueuedLevel { name: "leader-election", shares: 10, lendable_percent: 0, queues: 16, hand_size: 4 },
    QueuedLevel { name: "workload-high", shares: 40, lendable_percent: 50, queues: 128, hand_size: 6 },
    QueuedLevel { name: "workload-low", shares: 100, lendable_percent: 90, queues: 128, hand_size: 6 },
    QueuedLevel { name: GLOBAL_DEFAULT, shares: 20, lendable_percent: 50, queues: 128, hand_size: 6 },
];

/// Whether the FlowSchema or the level with this name is in effect even if it is not stored.
pub fn is_mandatory(name: &str) -> bool {
    name == EXEMPT || name == CATCH_ALL
}

fn default_object(kind: &str, name: &str, spec: Value) -> Value {
    let metadata = json!({"name": name, "annotations": {AUTO_UPDATE: "true"}});
    json!({"apiVersion": API_VERSION, "kind": kind, "metadata": metadata, "spec": spec})
}

fn priority_level(name: &str, spec: Value) -> Value {
    default_object("PriorityLevelConfiguration", name, spec)
}

fn limited_level(name: &str, shares: u32, lendable_percent: u32, response: Value) -> Value {
    let limited = json!({"nominalConcurrencyShares": shares, "lendablePercent": lendable_percent, "limitResponse": response});
    priority_level(name, json!({"type": "Limited", "limited": limited}))
}

pub fn levels() -> Vec<Value> {
    let exempt = json!({"type": "Exempt", "exempt": {"nominalConcurrencyShares": 0, "lendablePercent": 0}});
    let mut levels =
        vec![priority_level(EXEMPT, exempt), limited_level(CATCH_ALL, 5, 0, json!({"type": "Reject"}))];

    for QueuedLevel { name, shares, lendable_percent, queues, hand_size } in QUEUED_LEVELS {
        let queuing = json!({"queues": queues, "handSize": hand_size, "queueLengthLimit": 50});
        let response = json!({"type": "Queue", "queuing": queuing});
        levels.push(limited_level(name, shares, lendable_percent, response));
    }
    levels
}

fn flow_schema(
    name: &str,
    level: &str,
    precedence: u32,
    distinguisher: &str,
    subjects: &[&Value],
    rule: &Value,
) -> Value {
    let mut rule = rule.clone();
    rule["subjects"] = subjects.iter().copied().cloned().collect();
    let mut spec = json!({"priorityLevelConfiguration": {"name": level}, "matchingPrecedence": precedence, "rules": [rule]});
    if !distinguisher.is_empty() {
        spec["distinguisherMethod"] = json!({"type": distinguisher});
    }
    default_object("FlowSchema", name, spec)
}

fn resource_rule(verbs: &[&str], group: &str, resources: &[&str], cluster_scope: bool) -> Value {
    let mut rule = json!({"verbs": verbs, "apiGroups": [group], "resources": resources, "namespaces": ["*"]});
    if cluster_scope {
        rule["clusterScope"] = true.into();
    }
    rule
}

fn user_subject(name: &str) -> Value {
    json!({"kind": "User", "user": {"name": name}})
}

fn group_subject(name: &str) -> Value {
    json!({"kind": "Group", "group": {"name": name}})
}

pub fn schemas() -> Vec<Value> {
    let manager = user_subject(CONTROLLER_MANAGER);
    let scheduler = user_subject(SCHEDULER);
    let system_accounts =
        json!({"kind": "ServiceAccount", "serviceAccount": {"namespace": "kube-system", "name": "*"}});
    let masters = group_subject("system:masters");
    let nodes = group_subject("system:nodes");
    let accounts = group_subject("system:serviceaccounts");
    let all_users = [&group_subject("system:unauthenticated"), &group_subject("system:authenticated")];
    let leaders = [&manager, &scheduler, &system_accounts];

    let everything = json!({
        "resourceRules": [resource_rule(&["*"], "*", &["*"], true)],
        "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["*"]}],
    });
    let probes = json!({"nonResourceRules": [{"verbs": ["get"], "nonResourceURLs": ["/healthz", "/readyz", "/livez"]}]});
    let leases = |verbs: &[&str]| resource_rule(verbs, "coordination.k8s.io", &["leases"], false);
    let elections = json!({"resourceRules": [leases(&["get", "create", "update"])]});
    let heartbeats = json!({"resourceRules": [resource_rule(&["*"], "", &["nodes", "nodes/status"], true), leases(&["*"])]});

    vec![
        flow_schema(EXEMPT, EXEMPT, 1, "", &[&masters], &everything),
        flow_schema("probes", EXEMPT, 2, "", &all_users, &probes),
        flow_schema("system-leader-election", "leader-election", 100, "ByUser", &leaders, &elections),
        flow_schema("system-node-high", "node-high", 400, "ByUser", &[&nodes], &heartbeats),
        flow_schema("system-nodes", "system", 500, "ByUser", &[&nodes], &everything),
        flow_schema("kube-controller-manager", "workload-high", 800, "ByNamespace", &[&manager], &everything),
        flow_schema("kube-scheduler", "workload-high", 800, "ByNamespace", &[&scheduler], &everything),
        flow_schema(
            "kube-system-service-accounts",
            "workload-high",
            900,
            "ByNamespace",
            &[&system_accounts],
            &everything,
        ),
        flow_schema("service-accounts", "workload-low", 9000, "ByUser", &[&accounts], &everything),
        flow_schema(GLOBAL_DEFAULT, GLOBAL_DEFAULT, 9900, "ByUser", &all_users, &everything),
        flow_schema(CATCH_ALL, CATCH_ALL, 10000, "ByUser", &all_users, &everything),
    ]
}
