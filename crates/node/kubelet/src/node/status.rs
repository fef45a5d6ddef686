//! Computes the node status. Pure.

use std::collections::BTreeMap;
use std::net::IpAddr;

use api_machinery::quantity::Notation;
use cri::messages::{RuntimeStatus, StatusResponse};
use host::system::Machine;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    ContainerImage, DaemonEndpoint, NodeCondition, NodeDaemonEndpoints, NodeFeatures, NodeRuntimeHandler,
    NodeRuntimeHandlerFeatures, NodeStatus, NodeSwapStatus, NodeSystemInfo,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use pod_rules::declared_features;
use pod_rules::eviction::{Condition, Signal};
use pod_rules::resources::is_extended;
use serde_json::{Value, json};
use small_code::{CollectBTree, StableSort};

use super::{NodeObservation, cloud};
use crate::config::Config;
use crate::config::self_test_link::Verdict as SelfTest;
use crate::rules::podspec::NodeResources;

const MAX_IMAGE_NAMES: usize = 5;

/// Allocatable resources: capacity less reservations and hard eviction thresholds.
pub(crate) fn allocatable_resources(config: &Config, machine: &Machine, disk_total: u64) -> NodeResources {
    let reserved = &config.reserved;
    let allocatable = |signal, capacity: u64, reserved: u64| {
        let threshold = config.pressure.hard_threshold_reservation(signal, capacity);
        capacity.saturating_sub(threshold).saturating_sub(reserved)
    };
    let storage = allocatable(Signal::NodeFsAvailable, disk_total, reserved.ephemeral_storage);

    // Huge pages are a resource of their own, so upstream's `MachineInfo` takes them out of the allocatable memory.
    let huge_pages = machine.huge_pages.values().sum();
    let memory =
        allocatable(Signal::MemoryAvailable, machine.memory, reserved.memory).saturating_sub(huge_pages);

    let signed = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
    NodeResources {
        huge_page_sizes: machine.huge_pages.keys().sum(),
        cpu_millis: signed((machine.cpus as u64 * 1000).saturating_sub(reserved.cpu_millis)),
        cpu_quota_disabled: !config.cpu_cfs_quota,
        cfs_period: config.cfs_period,
        memory: signed(memory),
        memory_capacity: signed(machine.memory),
        ephemeral_storage: signed(storage),
        ..NodeResources::default()
    }
}

pub(super) fn node_labels(config: &Config, machine: &Machine) -> BTreeMap<String, String> {
    let mut labels = config.labels.clone();
    labels.entry(super::metadata::HOSTNAME_LABEL.to_owned()).or_insert_with(|| config.node_name.clone());

    let well_known = [
        ("kubernetes.io/os", "linux"),
        ("kubernetes.io/arch", &machine.architecture),
        ("beta.kubernetes.io/os", "linux"),
        ("beta.kubernetes.io/arch", &machine.architecture),
    ];
    labels.extend(well_known.map(|(key, value)| (key.to_owned(), value.to_owned())));
    labels
}

pub(super) fn node_status(
    config: &Config,
    addresses: &[IpAddr],
    port: Option<u16>,
    facts: &NodeObservation,
    old: &NodeStatus,
    now: Timestamp,
) -> NodeStatus {
    let (mut capacity, mut allocatable) = capacity_and_allocatable(config, facts);

    // Extended resources that a client added to the capacity are allocatable.
    let advertised = old.capacity.iter().flatten().filter(|(name, _)| is_extended(name));
    allocatable.extend(advertised.map(|(name, amount)| (name.clone(), amount.clone())));
    for (name, amount) in &facts.devices {
        capacity.insert(name.clone(), Quantity(amount.capacity.to_string()));
        allocatable.insert(name.clone(), Quantity(amount.allocatable.to_string()));
    }
    for (page_size, bytes) in &facts.machine.huge_pages {
        let name = format!("hugepages-{}", binary_quantity(*page_size));
        let amount = Quantity(binary_quantity(*bytes));
        capacity.insert(name.clone(), amount.clone());
        allocatable.insert(name, amount);
    }

    let (runtime_handlers, features) = match &facts.runtime {
        Ok((_, status)) => runtime_features(status),
        Err(_) => (old.runtime_handlers.clone(), old.features.clone()),
    };
    NodeStatus {
        runtime_handlers,
        features,
        declared_features: Some(declared_features::OF_KUBELET.map(str::to_owned).into()),
        addresses: cloud::addresses(config, addresses, old),
        capacity: Some(capacity),
        allocatable: Some(allocatable),
        conditions: Some(node_conditions(facts, old, now)),
        daemon_endpoints: port.map(|port| NodeDaemonEndpoints {
            kubelet_endpoint: Some(DaemonEndpoint { port: i32::from(port) }),
        }),
        images: Some(largest_images(facts, config.images.max_in_status)),
        volumes_in_use: volumes_in_use(facts, old),
        node_info: Some(node_info(config, facts, old)),
        ..NodeStatus::default()
    }
}

fn binary_quantity(bytes: u64) -> String {
    let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
    api_machinery::quantity::Quantity::from_units(bytes, Notation::BinarySi).to_string()
}

fn runtime_features(status: &StatusResponse) -> (Option<Vec<NodeRuntimeHandler>>, Option<NodeFeatures>) {
    let handlers = status.runtime_handlers.iter().map(|handler| NodeRuntimeHandler {
        name: Some(handler.name.clone()),
        features: handler.features.map(|features| NodeRuntimeHandlerFeatures {
            recursive_read_only_mounts: Some(features.recursive_read_only_mounts),
            user_namespaces: Some(features.user_namespaces),
        }),
    });
    let mut handlers: Vec<_> = handlers.collect();
    // containerd lists them in random order.
    handlers.stable_sort_by(|a, b| a.name.cmp(&b.name));

    let features = status.features.map(|features| NodeFeatures {
        supplemental_groups_policy: Some(features.supplemental_groups_policy),
    });
    ((!handlers.is_empty()).then_some(handlers), features)
}

/// Entries of other volume plugins than CSI are preserved.
fn volumes_in_use(facts: &NodeObservation, old: &NodeStatus) -> Option<Vec<String>> {
    let Some(csi_volumes) = &facts.volumes else { return old.volumes_in_use.clone() };
    let old = old.volumes_in_use.as_ref();
    let others = old.into_iter().flatten().filter(|volume| !volume.starts_with("kubernetes.io/csi/"));
    let all: Vec<String> = others.chain(csi_volumes).cloned().collect();
    (old.is_some() || !all.is_empty()).then_some(all)
}

type Amounts = BTreeMap<String, Quantity>;

fn capacity_and_allocatable(config: &Config, facts: &NodeObservation) -> (Amounts, Amounts) {
    let kibi = |bytes: u64| format!("{}Ki", bytes / 1024);
    let disk = facts.disk.total;
    let capacity = basic_amounts(
        facts.machine.cpus.to_string(),
        kibi(facts.machine.memory),
        kibi(disk),
        config.max_pods,
    );

    let usable = allocatable_resources(config, &facts.machine, disk);
    let cpu = api_machinery::quantity::Quantity::from_millis(usable.cpu_millis).to_string();
    let memory = kibi(u64::try_from(usable.memory).unwrap_or(0));
    (capacity, basic_amounts(cpu, memory, usable.ephemeral_storage.to_string(), config.max_pods))
}

fn basic_amounts(cpu: String, memory: String, storage: String, pods: u32) -> Amounts {
    let list = [("cpu", cpu), ("memory", memory), ("ephemeral-storage", storage), ("pods", pods.to_string())];
    list.into_iter().map(|(name, amount)| (name.to_owned(), Quantity(amount))).collect_btree()
}

fn node_info(config: &Config, facts: &NodeObservation, old: &NodeStatus) -> NodeSystemInfo {
    let machine = &facts.machine;
    let known = old.node_info.as_ref().map(|info| info.container_runtime_version.clone());
    let reported_name = config.reported_runtime_name.as_deref();
    let runtime = match &facts.runtime {
        Ok((version, _)) => {
            format!("{}://{}", reported_name.unwrap_or(&version.runtime_name), version.runtime_version)
        }
        Err(_) => known.filter(|known| !known.is_empty()).unwrap_or_else(|| {
            format!("{}://Unknown", reported_name.unwrap_or(config.runtime_kind.cri_name()))
        }),
    };

    NodeSystemInfo {
        architecture: machine.architecture.clone(),
        boot_id: machine.boot_id.clone(),
        container_runtime_version: runtime,
        kernel_version: machine.kernel.clone(),
        // Deprecated and without meaning here, but required: empty, as upstream has it.
        kube_proxy_version: String::new(),
        kubelet_version: config.version.clone(),
        machine_id: machine.machine_id.clone(),
        operating_system: "linux".to_owned(),
        os_image: machine.os_image.clone(),
        system_uuid: machine.system_uuid.clone(),
        swap: i64::try_from(facts.swap_bytes)
            .ok()
            .filter(|bytes| *bytes > 0)
            .map(|bytes| NodeSwapStatus { capacity: Some(bytes) }),
        ..NodeSystemInfo::default()
    }
}

fn largest_images(facts: &NodeObservation, max: usize) -> Vec<ContainerImage> {
    let mut images: Vec<_> = facts.images.iter().collect();
    // The largest first, as upstream. The ID breaks ties, so that an unchanged list causes no write.
    images.stable_sort_by(|a, b| (b.size, &a.id).cmp(&(a.size, &b.id)));
    images.truncate(max);

    let listed = images.into_iter().map(|image| ContainerImage {
        names: Some(
            image.repo_digests.iter().chain(&image.repo_tags).take(MAX_IMAGE_NAMES).cloned().collect(),
        ),
        size_bytes: i64::try_from(image.size).ok(),
    });
    listed.collect()
}

struct Verdict {
    kind: &'static str,
    is_true: bool,
    reason: &'static str,
    message: String,
}

fn node_conditions(facts: &NodeObservation, old: &NodeStatus, now: Timestamp) -> Vec<NodeCondition> {
    let verdicts = [
        pressure_verdict(facts, Condition::MemoryPressure),
        pressure_verdict(facts, Condition::DiskPressure),
        pressure_verdict(facts, Condition::PidPressure),
        ready_verdict(facts, is_ready(old)),
    ];
    let old = old.conditions.as_deref().unwrap_or_default();
    verdicts.into_iter().map(|verdict| to_node_condition(verdict, old, now)).collect()
}

fn pressure_verdict(facts: &NodeObservation, condition: Condition) -> Verdict {
    use Condition::{DiskPressure, MemoryPressure, PidPressure};
    let is_true = facts.pressure.contains(&condition);
    let (reason, message) = match condition {
        MemoryPressure if is_true => {
            ("KubeletHasInsufficientMemory", "kubelet has insufficient memory available")
        }
        MemoryPressure => ("KubeletHasSufficientMemory", "kubelet has sufficient memory available"),
        DiskPressure if is_true => ("KubeletHasDiskPressure", "kubelet has disk pressure"),
        DiskPressure => ("KubeletHasNoDiskPressure", "kubelet has no disk pressure"),
        PidPressure if is_true => ("KubeletHasInsufficientPID", "kubelet has insufficient PID available"),
        PidPressure => ("KubeletHasSufficientPID", "kubelet has sufficient PID available"),
    };
    Verdict { kind: condition.name(), is_true, reason, message: message.to_owned() }
}

fn ready_verdict(facts: &NodeObservation, was_ready: bool) -> Verdict {
    let not_ready =
        |message: String| Verdict { kind: "Ready", is_true: false, reason: "KubeletNotReady", message };
    if facts.shutting_down {
        return not_ready("node is shutting down".to_owned());
    }
    if !facts.unmet.is_empty() {
        let down = facts.runtime.as_ref().err().map(|error| format!("container runtime is down: {error}"));
        return not_ready(facts.unmet.iter().cloned().chain(down).collect::<Vec<_>>().join("; "));
    }

    let runtime_problem = match &facts.runtime {
        Err(error) => Some(format!("container runtime is down: {error}")),
        Ok((_, status)) => runtime_not_ready_message(&status.status.clone().unwrap_or_default()),
    };
    if let Some(message) = runtime_problem {
        return not_ready(message);
    }

    match &facts.self_test {
        Some(SelfTest::NotReady(reason)) => not_ready(reason.clone()),
        Some(SelfTest::Pending) if !was_ready => {
            not_ready("the node's self-test has not finished".to_owned())
        }
        _ => Verdict {
            kind: "Ready",
            is_true: true,
            reason: "KubeletReady",
            message: "kubelet is posting ready status".to_owned(),
        },
    }
}

/// Why the runtime is not ready, from its conditions.
fn runtime_not_ready_message(status: &RuntimeStatus) -> Option<String> {
    for (kind, subject) in
        [("RuntimeReady", "container runtime"), ("NetworkReady", "container runtime network")]
    {
        let detail = match status.conditions.iter().find(|condition| condition.r#type == kind) {
            Some(found) if found.status => continue,
            Some(found) => format!("{kind}=false reason:{} message:{}", found.reason, found.message),
            None => format!("missing {kind} condition"),
        };
        return Some(format!("{subject} not ready: {detail}"));
    }
    None
}

fn to_node_condition(verdict: Verdict, old: &[NodeCondition], now: Timestamp) -> NodeCondition {
    let now = Timestamp::from_second(now.as_second()).unwrap_or(now);
    let status = if verdict.is_true { "True" } else { "False" };
    let before = old.iter().find(|condition| condition.type_ == verdict.kind && condition.status == status);

    NodeCondition {
        type_: verdict.kind.to_owned(),
        status: status.to_owned(),
        reason: Some(verdict.reason.to_owned()),
        message: Some(verdict.message),
        last_heartbeat_time: Some(Time(now)),
        last_transition_time: before
            .and_then(|before| before.last_transition_time.clone())
            .or(Some(Time(now))),
    }
}

pub(super) fn is_ready(status: &NodeStatus) -> bool {
    is_condition_true(status, "Ready")
}

fn is_condition_true(status: &NodeStatus, kind: &str) -> bool {
    status.conditions.iter().flatten().any(|condition| condition.type_ == kind && condition.status == "True")
}

/// The event reasons for the conditions that changed between two statuses.
pub(super) fn transition_reasons(before: &NodeStatus, after: &NodeStatus) -> Vec<String> {
    let mut reasons = Vec::new();
    for NodeCondition { type_, reason, .. } in after.conditions.iter().flatten() {
        // The condition's `KubeletHasDiskPressure` is the event's `NodeHasDiskPressure`.
        if is_condition_true(before, type_) != is_condition_true(after, type_)
            && let Some(reason) = reason
            && let Some(suffix) = reason.strip_prefix("Kubelet")
        {
            reasons.push(format!("Node{suffix}"));
        }
    }
    reasons
}

/// Whether the stored status differs from the wanted one, ignoring heartbeat times.
pub(super) fn differs(stored: Option<&NodeStatus>, desired: &NodeStatus) -> bool {
    let Some(stored) = stored else { return true };
    conditions_differ(stored, desired)
        || amounts_differ(stored.capacity.as_ref(), desired.capacity.as_ref())
        || amounts_differ(stored.allocatable.as_ref(), desired.allocatable.as_ref())
        || !withdrawn_resources(stored, desired).is_empty()
        || other_fields_differ(stored, desired)
}

fn conditions_differ(stored: &NodeStatus, desired: &NodeStatus) -> bool {
    let without_heartbeat =
        |condition: &NodeCondition| NodeCondition { last_heartbeat_time: None, ..condition.clone() };
    desired.conditions.iter().flatten().any(|desired| {
        let stored = stored.conditions.iter().flatten().find(|condition| condition.type_ == desired.type_);
        stored.map(without_heartbeat) != Some(without_heartbeat(desired))
    })
}

/// Compares only the desired resources: other writers may add some that the kubelet does not know.
fn amounts_differ(stored: Option<&Amounts>, desired: Option<&Amounts>) -> bool {
    // The API server stores quantities in their canonical form: `1000` as `1k`.
    let millis = |list, name| crate::rules::podspec::quantity(list, name).map(|amount| amount.millis());
    let mut names = desired.into_iter().flat_map(BTreeMap::keys).map(String::as_str);
    names.any(|name| millis(stored, name) != millis(desired, name))
}

/// The API server stores no empty list of names and no size of zero.
fn comparable_images(status: &NodeStatus) -> Vec<(Vec<String>, i64)> {
    let images = status.images.iter().flatten();
    images.map(|image| (image.names.clone().unwrap_or_default(), image.size_bytes.unwrap_or(0))).collect()
}

/// The API server fills in a port of zero.
fn comparable_port(status: &NodeStatus) -> i32 {
    let endpoint = status.daemon_endpoints.as_ref().and_then(|all| all.kubelet_endpoint.as_ref());
    endpoint.map_or(0, |endpoint| endpoint.port)
}

/// The default handler's empty name may be stored as no name.
fn comparable_handlers(status: &NodeStatus) -> Vec<(String, Option<NodeRuntimeHandlerFeatures>)> {
    let handlers = status.runtime_handlers.clone().into_iter().flatten();
    handlers.map(|handler| (handler.name.unwrap_or_default(), handler.features)).collect()
}

fn other_fields_differ(stored: &NodeStatus, desired: &NodeStatus) -> bool {
    // Without desired addresses, the cloud provider sets them.
    let stored_addresses = stored.addresses.as_deref().unwrap_or_default();
    let addresses_differ =
        desired.addresses.as_deref().is_some_and(|addresses| addresses != stored_addresses);

    addresses_differ
        || stored.node_info != desired.node_info
        || stored.features != desired.features
        // An API server that lacks the field drops it, which must not cause a write in every round.
        || (stored.declared_features.is_some() && stored.declared_features != desired.declared_features)
        || comparable_images(stored) != comparable_images(desired)
        || comparable_port(stored) != comparable_port(desired)
        || comparable_handlers(stored) != comparable_handlers(desired)
        || stored.volumes_in_use.iter().flatten().ne(desired.volumes_in_use.iter().flatten())
}

/// Extended resources that are still allocatable although a client removed them from the capacity, and sizes of huge pages
/// that the kernel no longer has.
pub(super) fn withdrawn_resources<'a>(stored: &'a NodeStatus, desired: &NodeStatus) -> Vec<&'a str> {
    let is_wanted = |name: &str| desired.allocatable.as_ref().is_some_and(|list| list.contains_key(name));
    let names = stored.allocatable.iter().flat_map(BTreeMap::keys).map(String::as_str);
    names.filter(|name| (is_extended(name) || name.starts_with("hugepages-")) && !is_wanted(name)).collect()
}

/// The strategic merge patch that writes this status. It keeps the conditions of other writers.
pub(super) fn patch(desired: &NodeStatus) -> Value {
    let mut status = api_client::api::to_json_value(desired).unwrap_or_default();
    // Addresses are merged by their kind, of which there may be two: replace the list.
    if let Some(addresses) = status.get_mut("addresses").and_then(Value::as_array_mut) {
        addresses.push(json!({"$patch": "replace"}));
    }

    // Null removes what an earlier runtime supported.
    status["runtimeHandlers"] = json!(desired.runtime_handlers);
    status["features"] = json!(desired.features);
    status["nodeInfo"]["swap"] = json!(desired.node_info.as_ref().and_then(|info| info.swap.as_ref()));
    json!({"status": status})
}

#[cfg(test)]
mod tests {
    use cri::messages::{RuntimeCondition, VersionResponse};
    use host::system::Disk;

    use super::*;
    use crate::config::Reserved;
    use crate::node::eviction::Conditions;
    use crate::resources::devices::Amount;

    fn facts() -> NodeObservation {
        let condition =
            |kind: &str| RuntimeCondition { r#type: kind.into(), status: true, ..Default::default() };
        let status = RuntimeStatus { conditions: vec![condition("RuntimeReady"), condition("NetworkReady")] };
        let version = VersionResponse {
            runtime_name: "containerd".into(),
            runtime_version: "1.6".into(),
            ..Default::default()
        };
        let machine =
            Machine { cpus: 2, memory: 4 << 30, architecture: "amd64".into(), ..Machine::default() };
        let disk =
            Disk { total: 100 << 30, available: 50 << 30, reserved: 0, inodes: 1000, inodes_free: 900 };
        NodeObservation {
            volumes: Some(Vec::new()),
            machine,
            swap_bytes: 0,
            disk,
            pressure: Conditions::new(),
            shutting_down: false,
            unmet: Vec::new(),
            self_test: None,
            devices: crate::resources::devices::Amounts::new(),
            runtime: Ok((version, StatusResponse { status: Some(status), ..StatusResponse::default() })),
            images: Vec::new(),
        }
    }

    fn status(facts: &NodeObservation, old: &NodeStatus, second: i64) -> NodeStatus {
        reported(&Config::new("n", "/d"), facts, old, second)
    }

    fn reported(config: &Config, facts: &NodeObservation, old: &NodeStatus, second: i64) -> NodeStatus {
        let now = Timestamp::from_second(second).expect("a time");
        node_status(config, &["192.0.2.1".parse().expect("an address")], Some(10250), facts, old, now)
    }

    #[test]
    fn the_stored_form_of_a_status_is_no_change() {
        let mut desired = status(&facts(), &NodeStatus::default(), 1);
        desired.daemon_endpoints = None;
        desired.images = Some(vec![ContainerImage { names: Some(Vec::new()), size_bytes: Some(0) }]);
        let mut stored = desired.clone();
        stored.daemon_endpoints =
            Some(NodeDaemonEndpoints { kubelet_endpoint: Some(DaemonEndpoint { port: 0 }) });
        stored.images = Some(vec![ContainerImage::default()]);
        assert!(!differs(Some(&stored), &desired));
    }

    fn condition(status: &NodeStatus, kind: &str) -> (String, String, String, i64) {
        let found = status
            .conditions
            .iter()
            .flatten()
            .find(|condition| condition.type_ == kind)
            .expect("it is there");
        let since = found.last_transition_time.as_ref().expect("a time").0.as_second();
        let text = |field: &Option<String>| field.clone().unwrap_or_default();
        (found.status.clone(), text(&found.reason), text(&found.message), since)
    }

    #[test]
    fn extended_resources_are_allocatable_while_they_are_in_the_capacity() {
        let mut stored = status(&facts(), &NodeStatus::default(), 0);
        stored.capacity.get_or_insert_default().insert("x.io/dongle".to_owned(), Quantity("4".to_owned()));
        let desired = status(&facts(), &stored, 0);
        assert_eq!(desired.allocatable.as_ref().expect("a list")["x.io/dongle"].0, "4");
        assert!(differs(Some(&stored), &desired));
        let stored = &desired;
        let desired = status(&facts(), &desired, 0);
        assert!(differs(Some(stored), &desired));
        assert_eq!(withdrawn_resources(stored, &desired), ["x.io/dongle"]);
    }

    #[test]
    fn huge_pages_are_a_resource_and_not_allocatable_memory() {
        let config = Config::new("n", "/d");
        let mut facts = facts();
        let before = allocatable_resources(&config, &facts.machine, 0).memory;
        facts.machine.huge_pages = [(2 << 20, 64 << 20), (1 << 30, 0)].into();
        assert_eq!(allocatable_resources(&config, &facts.machine, 0).memory, before - (64 << 20));
        let allocatable = status(&facts, &NodeStatus::default(), 0).allocatable.expect("amounts");
        assert_eq!([&allocatable["hugepages-2Mi"].0, &allocatable["hugepages-1Gi"].0], ["64Mi", "0"]);
    }

    #[test]
    fn each_problem_is_reported_in_its_condition() {
        type Break = fn(&mut NodeObservation);
        let cases: [(&str, &str, &str, Break); 6] = [
            ("Ready", "False", "node is shutting down", |facts| facts.shutting_down = true),
            ("Ready", "False", "container runtime is down: gone", |facts| {
                facts.runtime = Err(anyhow::anyhow!("gone"))
            }),
            (
                "Ready",
                "False",
                "container runtime network not ready: NetworkReady=false reason:R message:M",
                |facts| {
                    let (_, status) = facts.runtime.as_mut().expect("it runs");
                    status.status.as_mut().expect("conditions").conditions[1] = RuntimeCondition {
                        r#type: "NetworkReady".into(),
                        status: false,
                        reason: "R".into(),
                        message: "M".into(),
                    };
                },
            ),
            ("MemoryPressure", "True", "kubelet has insufficient memory available", |facts| {
                facts.pressure = [Condition::MemoryPressure].into()
            }),
            ("DiskPressure", "True", "kubelet has disk pressure", |facts| {
                facts.pressure = [Condition::DiskPressure].into()
            }),
            ("PIDPressure", "True", "kubelet has insufficient PID available", |facts| {
                facts.pressure = [Condition::PidPressure].into()
            }),
        ];
        let good = status(&facts(), &NodeStatus::default(), 1);
        assert!(is_ready(&good));
        for (kind, value, message, damage) in cases {
            let mut broken = facts();
            damage(&mut broken);
            let bad = status(&broken, &good, 2);
            let (found, _, detail, since) = condition(&bad, kind);
            assert_eq!((found.as_str(), detail.as_str(), since), (value, message, 2), "{kind}");
            assert!(differs(Some(&good), &bad));
            let same = status(&broken, &bad, 3);
            assert_eq!(condition(&same, kind).3, 2, "nothing changed since");
            assert!(!differs(Some(&bad), &same), "a heartbeat is no change");
        }
    }

    #[test]
    fn events_report_which_conditions_began_and_ended() {
        let good = status(&facts(), &NodeStatus::default(), 1);
        let mut broken = facts();
        broken.pressure = [Condition::DiskPressure].into();
        broken.runtime = Err(anyhow::anyhow!("gone"));
        let bad = status(&broken, &good, 2);
        assert_eq!(transition_reasons(&NodeStatus::default(), &good), ["NodeReady"]);
        assert_eq!(transition_reasons(&good, &bad), ["NodeHasDiskPressure", "NodeNotReady"]);
        assert_eq!(transition_reasons(&bad, &good), ["NodeHasNoDiskPressure", "NodeReady"]);
        assert!(transition_reasons(&good, &good).is_empty());
    }

    #[test]
    fn pods_get_what_is_not_reserved() {
        let status = status(&facts(), &NodeStatus::default(), 1);
        let amount = |list: &Option<Amounts>, name: &str| list.as_ref().expect("amounts")[name].0.clone();
        assert_eq!(amount(&status.capacity, "memory"), "4194304Ki");
        assert_eq!(amount(&status.allocatable, "memory"), "4091904Ki");
        assert_eq!(amount(&status.allocatable, "cpu"), "2");
        assert_eq!(amount(&status.allocatable, "pods"), "110");
        assert_eq!(amount(&status.allocatable, "ephemeral-storage"), (90_u64 << 30).to_string());
        let mut config = Config::new("n", "/d");
        config.reserved = Reserved { cpu_millis: 250, memory: 1 << 30, ephemeral_storage: 10 << 30, pids: 0 };
        let less = reported(&config, &facts(), &NodeStatus::default(), 1);
        assert_eq!(less.capacity, status.capacity);
        assert_eq!(amount(&less.allocatable, "memory"), "3043328Ki");
        assert_eq!(amount(&less.allocatable, "cpu"), "1750m");
        assert_eq!(amount(&less.allocatable, "ephemeral-storage"), (80_u64 << 30).to_string());
        assert_eq!(
            status.daemon_endpoints.and_then(|all| all.kubelet_endpoint).map(|found| found.port),
            Some(10250)
        );
    }

    #[test]
    fn extended_resources_come_from_plugins_and_from_patches() {
        let name = "example.com/gpu".to_owned();
        let mut facts = facts();
        facts.devices.insert(name.clone(), Amount { capacity: 3, allocatable: 2, is_served: true });
        let with = status(&facts, &NodeStatus::default(), 1);
        let amounts =
            [&with.capacity, &with.allocatable].map(|list| list.as_ref().expect("amounts")[&name].0.clone());
        assert_eq!(amounts, ["3", "2"]);
        let mut stored = with.clone();
        let dongles = ("example.com/dongle".to_owned(), Quantity("4".to_owned()));
        stored.capacity.as_mut().expect("amounts").extend([dongles]);
        assert!(!differs(Some(&stored), &with), "an administrator's word stays");
        facts.devices.insert(name, Amount::default());
        assert!(differs(Some(&stored), &status(&facts, &NodeStatus::default(), 1)));
    }

    #[test]
    fn canonical_quantities_are_no_change_and_lost_huge_pages_are() {
        let desired = status(&facts(), &NodeStatus::default(), 1);
        let mut stored = desired.clone();
        stored.capacity.get_or_insert_default().insert("memory".to_owned(), Quantity("4Gi".to_owned()));
        assert!(!differs(Some(&stored), &desired));
        stored
            .allocatable
            .get_or_insert_default()
            .insert("hugepages-1Gi".to_owned(), Quantity("2Gi".to_owned()));
        assert_eq!(withdrawn_resources(&stored, &desired), ["hugepages-1Gi"]);
    }

    #[test]
    fn swap_is_reported_while_there_is_some() {
        let swap = |swap_bytes| {
            patch(&status(&NodeObservation { swap_bytes, ..facts() }, &NodeStatus::default(), 1))
                .pointer("/status/nodeInfo/swap")
                .cloned()
        };
        assert_eq!([swap(4096), swap(0)], [Some(json!({"capacity": 4096})), Some(Value::Null)]);
    }
}
