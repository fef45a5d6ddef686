//! Dynamic Resource Allocation: which devices a pod's ResourceClaims get, and when the pod is tried again.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::resource::v1::ResourceClaim;
use scheduler::Settings;
use scheduler::dra::{Reservation, WriteOutcome};
use scheduler::scheduler::{Action, Report, ReportOutcome, Scheduler};
use serde_json::{Value, from_value, json};
use tokio::time::Instant;

use crate::{key, merge, node, pod, profiles, requesting};

const NO_DEVICES: &str = "cannot allocate all claims";

/// A scheduler with the class `gpu`, which selects the driver `gpu.example.com`.
struct Cluster {
    scheduler: Scheduler,
    now: Instant,
}

impl Cluster {
    fn new(nodes: &[&str]) -> Self {
        let mut cluster = Self { scheduler: Scheduler::default(), now: Instant::now() };
        for name in nodes {
            cluster.scheduler.node_changed(name, Some(node(name, &json!({}))));
        }
        cluster.class("gpu", &json!({"selectors": [cel("device.driver == 'gpu.example.com'")]}));
        cluster
    }

    fn class(&mut self, name: &str, spec: &Value) {
        let class = from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap();
        self.scheduler.dra_mut().set_class(name, Some(Arc::new(class)));
    }

    /// A slice that is a whole pool on the node of the same name, changed by `over`.
    fn slice(&mut self, name: &str, devices: &Value, over: &Value) {
        let pool = json!({"name": name, "generation": 1, "resourceSliceCount": 1});
        let mut spec =
            json!({"driver": "gpu.example.com", "nodeName": name, "pool": pool, "devices": devices});
        merge(&mut spec, over);
        let slice = from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap();
        self.scheduler.dra_mut().set_slice(name, Some(Arc::new(slice)));
    }

    fn claim(&mut self, name: &str, devices: &Value, over: &Value) {
        let metadata = json!({"name": name, "namespace": "default", "uid": name, "resourceVersion": "1"});
        let mut claim = json!({"metadata": metadata, "spec": {"devices": devices}});
        merge(&mut claim, over);
        let claim: ResourceClaim = from_value(claim).unwrap();
        self.scheduler.dra_mut().set_claim(&key(name), Some(Arc::new(claim)));
    }

    fn pod(&mut self, name: &str, claim: &str) {
        let spec = json!({"spec": {"resourceClaims": [{"name": "c", "resourceClaimName": claim}]}});
        self.scheduler.pod_changed(&key(name), Some(pod(name, &spec)), self.now);
    }

    /// A pod with a claim of the same name.
    fn pod_with(&mut self, name: &str, devices: &Value) {
        self.claim(name, devices, &json!({}));
        self.pod(name, name);
    }

    /// The next action once every backoff has passed.
    fn next(&mut self) -> Option<Action> {
        self.now += Duration::from_secs(11);
        self.scheduler.requeue_pods(self.now);
        self.scheduler.next(self.now, |_| 0)
    }

    fn decide(&mut self) -> Result<(String, Vec<Reservation>), Box<Report>> {
        match self.next() {
            Some(Action::Bind { node, claims, .. }) => Ok((node, claims)),
            Some(Action::Report(report)) => {
                self.scheduler.report_finished(&report, ReportOutcome::Unchanged, self.now);
                Err(Box::new(report))
            }
            other => panic!("unexpected {other:?}"),
        }
    }

    /// The node and the new allocation.
    fn allocation(&mut self) -> (String, Value) {
        let (node, claims) = self.decide().unwrap();
        (node, json!(claims[0].allocation))
    }

    /// The allocated devices as `request=device`, or the message of the refusal.
    fn outcome(&mut self) -> String {
        match self.decide() {
            Ok((_, claims)) => {
                let results = claims
                    .iter()
                    .flat_map(|claim| &claim.allocation)
                    .flat_map(pod_rules::resource_claims::results);
                results
                    .map(|result| format!("{}={}", result.request, result.device))
                    .collect::<Vec<_>>()
                    .join(" ")
            }
            Err(report) => report.message,
        }
    }

    fn assert_refused(&mut self, reason: &str) {
        let outcome = self.outcome();
        assert!(outcome.contains(reason), "{outcome}");
    }

    fn finish(&mut self, claim: &str, outcome: WriteOutcome) {
        self.scheduler.dra_mut().finish_write(&key(claim), outcome, self.now);
    }
}

fn cel(expression: &str) -> Value {
    json!({"cel": {"expression": expression}})
}

fn request(name: &str, over: &Value) -> Value {
    let mut exactly = json!({"deviceClassName": "gpu"});
    merge(&mut exactly, over);
    json!({"name": name, "exactly": exactly})
}

fn one(over: &Value) -> Value {
    json!({"requests": [request("r", over)]})
}

fn selecting(expression: &str) -> Value {
    one(&json!({"selectors": [cel(expression)]}))
}

fn plain(count: usize) -> Value {
    (0..count).map(|index| json!({"name": format!("d{index}")})).collect()
}

fn four_gpus() -> Value {
    let gpu = |name: &str, numa: i64, memory: &str, version: &str| {
        let attributes = json!({"numa": {"int": numa}, "other.example.com/driver": {"version": version}});
        json!({"name": name, "attributes": attributes, "capacity": {"memory": {"value": memory}}})
    };
    json!([
        gpu("a", 0, "8Gi", "1.0.0"),
        gpu("b", 1, "8Gi", "1.10.0"),
        gpu("c", 1, "80Gi", "1.2.0"),
        gpu("d", 2, "8Gi", "1.0.0")
    ])
}

#[test]
fn requests_select_count_and_constrain_devices() {
    let numa = "gpu.example.com/numa";
    let big = json!({"selectors": [cel("device.capacity['gpu.example.com'].memory.isGreaterThan(quantity('10Gi'))")]});
    let sub = |name: &str, count: u32| json!({"name": name, "deviceClassName": "gpu", "count": count});
    let cases = [
        (one(&json!({})), "r=a"),
        (one(&json!({"count": 3})), "r=a r=b r=c"),
        (one(&json!({"allocationMode": "All"})), "r=a r=b r=c r=d"),
        (one(&big), "r=c"),
        (selecting("device.attributes['other.example.com'].driver.isGreaterThan(semver('1.9.0'))"), "r=b"),
        (selecting("cel.bind(gpu, device.attributes['gpu.example.com'], gpu.numa == 2)"), "r=d"),
        (selecting("!has(device.attributes['absent.example.com'].model)"), "r=a"),
        (selecting("device.capacity['absent.example.com'].size() == 0 && !('x' in device.capacity)"), "r=a"),
        (
            json!({"requests": [request("r", &json!({"count": 2}))], "constraints": [{"matchAttribute": numa}]}),
            "r=b r=c",
        ),
        (
            json!({"requests": [request("r", &json!({"count": 3}))], "constraints": [{"distinctAttribute": numa}]}),
            "r=a r=b r=d",
        ),
        // The first request has to give up its first choices.
        (json!({"requests": [request("x", &json!({"count": 3})), request("y", &big)]}), "x=a x=b x=d y=c"),
        (
            json!({"requests": [request("x", &json!({})), request("y", &big), request("z", &json!({}))],
                "constraints": [{"matchAttribute": numa, "requests": ["x", "y"]}]}),
            "x=b y=c z=a",
        ),
        (
            json!({"requests": [{"name": "r", "firstAvailable": [sub("five", 5), sub("two", 2), sub("one", 1)]}]}),
            "r/two=a r/two=b",
        ),
        (
            json!({"requests": [{"name": "r", "firstAvailable": [sub("three", 3), sub("two", 2)]}],
                "constraints": [{"matchAttribute": numa, "requests": ["r"]}]}),
            "r/two=b r/two=c",
        ),
        (json!({}), ""),
    ];
    for (devices, expected) in cases {
        let mut cluster = Cluster::new(&["n"]);
        cluster.slice("n", &four_gpus(), &json!({}));
        cluster.pod_with("p", &devices);
        assert_eq!(cluster.outcome(), expected, "{devices}");
    }
}

#[test]
fn rejections_name_their_cause() {
    let none = json!({"allocationMode": "All", "selectors": [cel("false")]});
    let cases = [
        (
            one(&json!({"count": 5})),
            "0/1 nodes are available: 1 cannot allocate all claims. still not schedulable, preemption",
        ),
        (one(&none), NO_DEVICES),
        (
            json!({"requests": [request("r", &json!({}))], "constraints": [{"matchAttribute": "a.b/c"}]}),
            NO_DEVICES,
        ),
        (one(&json!({"deviceClassName": "tpu"})), "request r: device class tpu does not exist"),
        (one(&json!({"count": 33})), "number of requested devices 33 exceeds the claim limit of 32"),
        (
            selecting("device.attributes['gpu.example.com'].model == 'x'"),
            "selector #0: CEL runtime error: no such key: model",
        ),
        (
            selecting("device.attributes['gpu.example.com'].numa"),
            "CEL result of type int could not be converted to bool",
        ),
    ];
    for (devices, expected) in cases {
        let mut cluster = Cluster::new(&["n"]);
        cluster.slice("n", &four_gpus(), &json!({}));
        cluster.pod_with("p", &devices);
        cluster.assert_refused(expected);
    }
}

#[test]
fn a_selector_that_fails_on_one_node_keeps_the_pod_from_all() {
    let mut cluster = Cluster::new(&["a", "b"]);
    cluster.slice("a", &json!([{"name": "d", "attributes": {"exists": {"bool": true}}}]), &json!({}));
    cluster.slice("b", &plain(1), &json!({}));
    cluster.pod_with("p", &selecting("device.attributes['gpu.example.com'].exists"));
    let report = cluster.decide().unwrap_err();
    let expected = "running \"DynamicResources\" filter plugin: claim default/p: selector #0: CEL runtime error: no such key: exists";
    assert_eq!((report.reason, report.message.as_str()), ("SchedulerError", expected));
    assert!(cluster.next().is_some(), "an error is retried without a change in the cluster");
}

#[test]
fn a_hopeless_search_ends() {
    // Twelve requests for distinct values of an attribute that has eleven.
    let device = |index: i64| json!({"name": format!("d{index}"), "attributes": {"v": {"int": index % 11}}});
    let requests: Vec<Value> = (0..12).map(|index| request(&format!("r{index}"), &json!({}))).collect();
    let mut cluster = Cluster::new(&["n"]);
    cluster.slice("n", &(0..22).map(device).collect(), &json!({}));
    cluster.pod_with(
        "p",
        &json!({"requests": requests, "constraints": [{"distinctAttribute": "gpu.example.com/v"}]}),
    );
    cluster.assert_refused("reached the search limit");
    cluster.slice("n", &plain(11), &json!({}));
    cluster.assert_refused(NO_DEVICES);
}

#[test]
fn only_the_newest_generation_of_a_valid_pool_counts() {
    let pool = |generation: i64, count: i64| json!({"nodeName": "n", "pool": {"name": "p", "generation": generation, "resourceSliceCount": count}});
    let mut cluster = Cluster::new(&["n"]);
    cluster.slice("old", &json!([{"name": "old"}]), &pool(1, 1));
    cluster.slice("s1", &json!([{"name": "x"}]), &pool(2, 2));
    cluster.pod_with("p", &one(&json!({"allocationMode": "All"})));
    cluster.assert_refused("resource pool gpu.example.com/p is currently being updated");
    cluster.slice("s2", &json!([{"name": "x"}]), &pool(2, 2));
    cluster.assert_refused("resource pool gpu.example.com/p is currently invalid");
    cluster.slice("s2", &json!([{"name": "y"}]), &pool(2, 2));
    assert_eq!(cluster.outcome(), "r=x r=y");
}

#[test]
fn an_allocation_has_the_node_selector_and_configuration_of_its_devices() {
    let opaque = |value: &str| json!({"driver": "gpu.example.com", "parameters": {"v": value}});
    let term =
        json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["b"]}]});
    let local = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["b"]}]});
    let cases = [
        (json!({"nodeName": "b"}), "b", json!({"nodeSelectorTerms": [local]})),
        (
            json!({"nodeName": null, "nodeSelector": {"nodeSelectorTerms": [term]}}),
            "b",
            json!({"nodeSelectorTerms": [term]}),
        ),
        (json!({"nodeName": null, "allNodes": true}), "a", Value::Null),
    ];
    for (placement, expected_node, selector) in cases {
        let mut cluster = Cluster::new(&["a", "b"]);
        cluster.class("tuned", &json!({"config": [{"opaque": opaque("class")}]}));
        cluster.slice("s", &plain(2), &placement);
        let alternatives = json!([{"name": "many", "deviceClassName": "gpu", "count": 9}, {"name": "one", "deviceClassName": "tuned"}]);
        let config = json!([{"opaque": opaque("all")}, {"requests": ["y/many"], "opaque": opaque("many")}, {"requests": ["y"], "opaque": opaque("y")}]);
        cluster.pod_with("p", &json!({"requests": [request("x", &json!({})), {"name": "y", "firstAvailable": alternatives}], "config": config}));
        let (node, allocation) = cluster.allocation();
        assert_eq!((node.as_str(), &allocation["nodeSelector"]), (expected_node, &selector));
        let expected = json!([
            {"source": "FromClass", "requests": ["y/one"], "opaque": opaque("class")},
            {"source": "FromClaim", "opaque": opaque("all")},
            {"source": "FromClaim", "requests": ["y"], "opaque": opaque("y")},
        ]);
        assert_eq!(allocation["devices"]["config"], expected);
    }
}

#[test]
fn the_node_with_the_earliest_subrequest_is_preferred() {
    let mut cluster = Cluster::new(&["a", "b", "c"]);
    for (name, count) in [("a", 1), ("b", 2), ("c", 1)] {
        cluster.slice(name, &plain(count), &json!({}));
    }
    let alternatives = json!([{"name": "two", "deviceClassName": "gpu", "count": 2}, {"name": "one", "deviceClassName": "gpu"}]);
    cluster.pod_with("p", &json!({"requests": [{"name": "r", "firstAvailable": alternatives}]}));
    assert_eq!(cluster.allocation().0, "b");
}

#[test]
fn admin_access_neither_needs_nor_takes_a_free_device() {
    let mut cluster = Cluster::new(&["n"]);
    cluster.slice("n", &plain(1), &json!({}));
    for (name, admin) in [("first", true), ("user", false), ("second", true)] {
        cluster.pod_with(name, &one(&json!({"adminAccess": admin})));
        let result = &cluster.allocation().1["devices"]["results"][0];
        assert_eq!((&result["device"], result["adminAccess"] == true), (&json!("d0"), admin));
    }
    cluster.pod_with("late", &one(&json!({})));
    cluster.assert_refused(NO_DEVICES);
}

#[test]
fn tainted_devices_need_a_toleration() {
    let taint =
        |effect: &str| json!([{"name": "d", "taints": [{"key": "k", "value": "v", "effect": effect}]}]);
    let cases = [
        ("None", json!([]), "r=d"),
        ("NoSchedule", json!([]), NO_DEVICES),
        ("NoSchedule", json!([{"key": "k", "value": "other"}]), NO_DEVICES),
        ("NoExecute", json!([{"operator": "Exists", "effect": "NoSchedule"}]), NO_DEVICES),
        ("NoSchedule", json!([{"key": "k", "value": "v"}]), "r=d"),
        ("NoExecute", json!([{"operator": "Exists"}]), "r=d"),
    ];
    for (effect, tolerations, expected) in cases {
        let mut cluster = Cluster::new(&["n"]);
        cluster.slice("n", &taint(effect), &json!({}));
        cluster.pod_with("p", &one(&json!({"tolerations": tolerations})));
        let outcome = cluster.outcome();
        assert!(outcome.contains(expected), "{effect} {tolerations}: {outcome}");
    }
}

/// One device, assumed for the claim `first`, and a second pod that waits for it.
fn contended() -> (Cluster, Value) {
    let mut cluster = Cluster::new(&["n"]);
    cluster.slice("n", &plain(1), &json!({}));
    cluster.pod_with("first", &one(&json!({})));
    let allocation = cluster.allocation().1;
    cluster.pod_with("second", &one(&json!({})));
    cluster.assert_refused(NO_DEVICES);
    (cluster, allocation)
}

fn version(version: &str, status: &Value) -> Value {
    json!({"metadata": {"resourceVersion": version}, "status": status})
}

#[test]
fn a_device_is_in_use_from_the_decision_until_it_is_deallocated() {
    let (mut cluster, allocation) = contended();
    cluster.claim("first", &one(&json!({})), &version("2", &json!({})));
    cluster.finish("first", WriteOutcome::Written(3));
    assert!(cluster.next().is_none(), "the watch has only shown the finalizer");
    cluster.claim("first", &one(&json!({})), &version("3", &json!({"allocation": allocation})));
    assert!(cluster.next().is_none());
    cluster.claim("first", &one(&json!({})), &version("4", &json!({})));
    assert_eq!(cluster.outcome(), "r=d0");
}

#[test]
fn a_write_without_a_response_holds_its_device_until_it_can_no_longer_succeed() {
    let (mut cluster, _) = contended();
    cluster.finish("first", WriteOutcome::NotWritten);
    assert_eq!(cluster.outcome(), "r=d0");

    let (mut cluster, _) = contended();
    cluster.finish("first", WriteOutcome::Uncertain(1));
    assert!(cluster.next().is_none());
    cluster.scheduler.bind_failed(&key("first"), "uid-first", None, cluster.now);
    assert_eq!(cluster.outcome(), "r=d0", "the same claim may try again");
    cluster.finish("first", WriteOutcome::NotWritten);
    assert!(cluster.next().is_none());
    cluster.claim("first", &one(&json!({})), &version("2", &json!({})));
    assert_eq!(cluster.outcome(), "r=d0");

    let (mut cluster, _) = contended();
    cluster.finish("first", WriteOutcome::Uncertain(1));
    cluster.now += Duration::from_secs(600);
    assert_eq!(cluster.outcome(), "r=d0");
}

#[test]
fn pods_that_share_a_claim_follow_its_allocation() {
    let mut cluster = Cluster::new(&["a", "b"]);
    cluster.slice("b", &plain(1), &json!({}));
    cluster.pod("first", "shared");
    cluster.assert_refused("could not find ResourceClaim \"default/shared\"");
    cluster.claim("shared", &one(&json!({})), &json!({}));
    let allocation = cluster.allocation().1;
    cluster.pod("second", "shared");
    cluster.assert_refused("is in the process of being allocated");
    let consumer = |uid: String| json!({"resource": "pods", "name": "first", "uid": uid});
    let reserved = |count: usize| {
        let consumers: Vec<Value> = (0..count).map(|index| consumer(format!("u{index}"))).collect();
        version("3", &json!({"allocation": allocation, "reservedFor": consumers}))
    };
    cluster.finish("shared", WriteOutcome::Written(3));
    cluster.claim("shared", &one(&json!({})), &reserved(256));
    cluster.assert_refused("resourceclaim in use");
    cluster.claim("shared", &one(&json!({})), &reserved(1));
    assert_eq!(cluster.allocation(), ("b".to_owned(), Value::Null));

    cluster.scheduler.node_changed("b", None);
    cluster.pod("third", "shared");
    let report = cluster.decide().unwrap_err();
    assert!(report.message.contains("resourceclaim not available on the node") && report.release.is_none());
    cluster.claim("shared", &one(&json!({})), &reserved(0));
    assert!(cluster.decide().unwrap_err().release.is_some(), "no other pod uses it");
}

#[test]
fn a_pod_waits_for_its_generated_claim_and_must_own_it() {
    let mut cluster = Cluster::new(&["n"]);
    cluster.slice("n", &plain(1), &json!({}));
    let update = |cluster: &mut Cluster, statuses: Value| {
        let spec = json!({"resourceClaims": [{"name": "c", "resourceClaimTemplateName": "t"}]});
        let pod = pod("p", &json!({"spec": spec, "status": {"resourceClaimStatuses": statuses}}));
        cluster.scheduler.pod_changed(&key("p"), Some(pod), cluster.now);
    };
    update(&mut cluster, json!([]));
    assert!(cluster.next().is_none());
    cluster.claim("foreign", &one(&json!({})), &json!({}));
    let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "uid-p", "controller": true});
    cluster.claim("own", &one(&json!({})), &json!({"metadata": {"ownerReferences": [owner]}}));
    update(&mut cluster, json!([{"name": "c", "resourceClaimName": "foreign"}]));
    cluster.assert_refused("pod is not owner");
    update(&mut cluster, json!([{"name": "c", "resourceClaimName": "own"}]));
    assert_eq!(cluster.outcome(), "r=d0");
}

/// The outcomes for pods with these claims, one after the other.
fn outcomes(cluster: &mut Cluster, claims: &[Value]) -> Vec<String> {
    let outcome = |(index, devices): (usize, &Value)| {
        cluster.pod_with(&format!("p{index}"), devices);
        Some(cluster.outcome()).filter(|outcome| !outcome.contains(NO_DEVICES)).unwrap_or_default()
    };
    claims.iter().enumerate().map(outcome).collect()
}

#[test]
fn partitions_share_the_counters_and_compatibility_groups_of_their_pool() {
    let partition = |name: &str, memory: &str, groups: &[&str]| {
        let consumes = json!({"counterSet": "gpu", "counters": {"memory": {"value": memory}}, "compatibilityGroups": groups});
        json!({"name": name, "consumesCounters": [consumes]})
    };
    let halves =
        json!([partition("whole", "8Gi", &[]), partition("a", "4Gi", &[]), partition("b", "4Gi", &[])]);
    let groups = json!([
        partition("a", "1Gi", &["x"]),
        partition("b", "1Gi", &[]),
        partition("c", "1Gi", &["x", "y"])
    ]);
    let single = one(&json!({}));
    let pair = one(&json!({"count": 2}));
    let cases = [
        (&halves, [&single, &single], ["r=whole", ""]),
        (&halves, [&pair, &single], ["r=a r=b", ""]),
        (&groups, [&pair, &single], ["r=a r=c", ""]),
        (&groups, [&single, &single], ["r=a", "r=c"]),
    ];
    for (devices, claims, expected) in cases {
        let mut cluster = Cluster::new(&["n"]);
        let mut pool = json!({"nodeName": "n", "pool": {"name": "p", "resourceSliceCount": 2}});
        cluster.slice("devices", devices, &pool);
        pool["sharedCounters"] = json!([{"name": "gpu", "counters": {"memory": {"value": "8Gi"}}}]);
        cluster.slice("counters", &Value::Null, &pool);
        assert_eq!(outcomes(&mut cluster, &claims.map(Value::clone)), expected, "{devices}");
    }
}

#[test]
fn shares_of_a_device_never_exceed_its_capacity() {
    let wanting = |amount: &str| json!({"capacity": {"requests": {"gpu.example.com/memory": amount}}});
    let range = json!({"default": "1Gi", "validRange": {"min": "1Gi", "step": "1Gi", "max": "4Gi"}});
    let values = json!({"default": "2Gi", "validValues": ["2Gi", "4Gi"]});
    let cluster = |shared: bool, policy: &Value| {
        let mut cluster = Cluster::new(&["n"]);
        let capacity = json!({"memory": {"value": "8Gi", "requestPolicy": policy}});
        cluster.slice(
            "n",
            &json!([{"name": "d", "allowMultipleAllocations": shared, "capacity": capacity}]),
            &json!({}),
        );
        cluster
    };
    let cases = [
        (&Value::Null, json!({}), "8Gi"),
        (&Value::Null, wanting("1500Mi"), "1500Mi"),
        (&range, json!({}), "1Gi"),
        (&range, wanting("1500Mi"), "2Gi"),
        (&values, wanting("3Gi"), "4Gi"),
    ];
    for (policy, request, consumed) in cases {
        let mut cluster = cluster(true, policy);
        cluster.pod_with("p", &one(&request));
        let result = &cluster.allocation().1["devices"]["results"][0];
        assert_eq!(
            (&result["consumedCapacity"]["memory"], result["shareID"].as_str().map(str::len)),
            (&json!(consumed), Some(36))
        );
    }
    let twice =
        |amount: &str| json!({"requests": [request("x", &wanting(amount)), request("y", &wanting(amount))]});
    let claims = [one(&wanting("5Gi")), twice("3Gi"), twice("2Gi"), one(&wanting("2Gi")), one(&wanting("1"))];
    assert_eq!(outcomes(&mut cluster(true, &range), &claims), ["", "x=d y=d", "", "r=d", ""]);
    let claims = [one(&wanting("9Gi")), one(&wanting("1Gi")), one(&wanting("1Gi"))];
    assert_eq!(outcomes(&mut cluster(false, &Value::Null), &claims), ["", "r=d", ""]);
}

#[test]
fn a_nominated_pod_gives_up_a_claim_that_no_node_reaches() {
    let mut cluster = Cluster::new(&["a"]);
    let term = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["gone"]}]});
    let status = json!({"allocation": {"nodeSelector": {"nodeSelectorTerms": [term]}}});
    cluster.claim("c", &one(&json!({})), &json!({"status": status}));
    let spec =
        json!({"preemptionPolicy": "Never", "resourceClaims": [{"name": "c", "resourceClaimName": "c"}]});
    let nominee = pod("p", &json!({"spec": spec, "status": {"nominatedNodeName": "a"}}));
    cluster.scheduler.pod_changed(&key("p"), Some(nominee), cluster.now);
    let report = cluster.decide().unwrap_err();
    assert!(
        report.message.contains("on the node. still not schedulable, preemption: "),
        "{}",
        report.message
    );
    assert!(report.release.is_some());
}

const GPU: &str = "example.com/gpu";

impl Cluster {
    fn with_extended_resource(nodes: &[&str]) -> Self {
        let mut cluster = Cluster::new(nodes);
        cluster.class("gpu", &json!({"extendedResourceName": GPU}));
        cluster
    }

    fn add_devices(&mut self, node: &str, count: usize) {
        let devices = (0..count).map(|index| json!({"name": format!("d{index}")})).collect();
        self.slice(node, &devices, &json!({}));
    }

    fn request_one(&mut self, name: &str, resource: &str) {
        self.scheduler.pod_changed(
            &key(name),
            Some(pod(name, &requesting(json!({resource: "1"})))),
            self.now,
        );
    }
}

#[test]
fn init_containers_borrow_the_devices_of_extended_resources() {
    let mut cluster = Cluster::with_extended_resource(&["n"]);
    cluster.add_devices("n", 4);
    let container =
        |name: &str, count: &str| json!({"name": name, "resources": {"requests": {"cpu": "1m", GPU: count}}});
    let mut sidecar = container("sidecar", "1");
    sidecar["restartPolicy"] = "Always".into();
    let init = [container("first", "2"), sidecar, container("small", "2"), container("large", "3")];
    let spec =
        json!({"initContainers": init, "containers": [container("main", "1"), container("none", "0")]});
    cluster.scheduler.pod_changed(&key("p"), Some(pod("p", &json!({"spec": spec}))), cluster.now);

    let (_, claims) = cluster.decide().unwrap();
    assert_eq!(pod_rules::resource_claims::results(claims[0].allocation.as_ref().unwrap()).len(), 4);
    let mappings = claims[0].extended.as_ref().unwrap().request_mappings.iter();
    let mappings: Vec<String> =
        mappings.map(|one| format!("{} {}", one.container_name, one.request_name)).collect();
    let expected = [
        ("sidecar", 1),
        ("main", 4),
        ("first", 1),
        ("first", 4),
        ("small", 4),
        ("large", 4),
        ("small", 3),
        ("large", 3),
    ];
    assert_eq!(mappings, expected.map(|(name, index)| format!("{name} container-{index}-request-1")));

    cluster.request_one("q", "deviceclass.resource.kubernetes.io/gpu");
    cluster.assert_refused(NO_DEVICES);
    cluster.finish("p-extended-resources-uidp", WriteOutcome::NotWritten);
    assert_eq!(cluster.outcome(), "container-0-request-0=d0");
}

#[test]
fn a_node_that_advertises_an_extended_resource_needs_no_claim() {
    let mut cluster = Cluster::with_extended_resource(&[]);
    cluster.scheduler.node_changed("n", Some(node("n", &json!({"status": {"allocatable": {GPU: "1"}}}))));
    cluster.add_devices("n", 4);

    cluster.request_one("p", GPU);
    assert!(cluster.decide().unwrap().1.is_empty());
    cluster.request_one("q", GPU);
    cluster.assert_refused("Insufficient example.com/gpu");
}

#[test]
fn extended_resources_wait_for_their_class() {
    let mut cluster = Cluster::new(&[]);
    cluster.scheduler.node_changed("n", Some(node("n", &json!({}))));
    cluster.add_devices("n", 1);
    cluster.request_one("p", GPU);
    cluster.assert_refused("Insufficient example.com/gpu");

    cluster.class("gpu", &json!({"extendedResourceName": GPU}));
    assert_eq!(cluster.outcome(), "container-0-request-0=d0");
}

#[test]
fn the_devices_of_an_extended_resource_are_scored() {
    for (strategy, expected) in [("MostAllocated", "few"), ("LeastAllocated", "many")] {
        let args = json!({"scoringStrategy": {"type": strategy, "resources": [{"name": GPU}]}});
        let profiles =
            profiles::read(json!([{"pluginConfig": [{"name": "NodeResourcesFit", "args": args}]}])).unwrap();
        let scheduler = Scheduler::new(Settings { profiles, ..Settings::default() });
        let mut cluster = Cluster { scheduler, now: Instant::now() };
        cluster.class("gpu", &json!({"extendedResourceName": GPU}));
        for (name, count) in [("few", 2), ("many", 8)] {
            cluster.scheduler.node_changed(name, Some(node(name, &json!({}))));
            cluster.add_devices(name, count);
        }

        cluster.request_one("p", GPU);
        assert_eq!(cluster.allocation().0, expected);
    }
}

#[test]
fn a_subrequest_leaves_devices_of_the_claim_for_later_requests() {
    let subrequests = json!([
        {"name": "many", "deviceClassName": "gpu", "count": 32},
        {"name": "few", "deviceClassName": "gpu", "count": 1},
    ]);
    let mut cluster = Cluster::new(&["n"]);
    cluster.slice("n", &plain(64), &json!({}));
    cluster.pod_with(
        "p",
        &json!({"requests": [{"name": "a", "firstAvailable": subrequests}, request("b", &json!({}))]}),
    );
    assert_eq!(cluster.outcome(), "a/few=d0 b=d1");
}

#[test]
fn a_request_for_all_devices_leaves_out_full_shared_ones() {
    let shared = |name: &str| json!({"name": name, "allowMultipleAllocations": true, "capacity": {"memory": {"value": "1"}}});
    let mut cluster = Cluster::new(&["n"]);
    cluster.slice("n", &json!([shared("a"), shared("b")]), &json!({}));

    let claims = [one(&json!({})), one(&json!({"allocationMode": "All"}))];
    assert_eq!(outcomes(&mut cluster, &claims), ["r=a", "r=b"]);
}

#[test]
fn an_incomplete_pool_is_not_used() {
    let mut cluster = Cluster::new(&["n"]);
    cluster.slice("a", &json!([{"name": "a"}]), &json!({"nodeName": "n", "pool": {"resourceSliceCount": 2}}));
    cluster.slice("b", &json!([{"name": "b"}]), &json!({"nodeName": "n"}));
    assert_eq!(outcomes(&mut cluster, &[one(&json!({}))]), ["r=b"]);

    cluster.pod_with("second", &one(&json!({})));
    cluster.assert_refused("cannot allocate all claims");
}

#[test]
fn pools_that_have_binding_conditions_come_last() {
    let mut cluster = Cluster::new(&["n"]);
    cluster.slice(
        "b",
        &json!([{"name": "b1", "bindingConditions": ["Ready"]}, {"name": "b2"}]),
        &json!({"nodeName": "n"}),
    );
    cluster.slice("c", &json!([{"name": "c"}]), &json!({"nodeName": "n"}));

    cluster.pod_with("p", &one(&json!({"count": 3})));
    assert_eq!(cluster.outcome(), "r=c r=b1 r=b2");
}

#[test]
fn an_unknown_counter_is_named() {
    let consumed = json!([{"counterSet": "gpu", "counters": {"memory": {"value": "1"}}}]);
    let mut cluster = Cluster::new(&["n"]);
    cluster.slice("n", &json!([{"name": "a", "consumesCounters": consumed}]), &json!({}));

    cluster.pod_with("p", &one(&json!({})));
    cluster.assert_refused("device a consumes the unknown counter gpu/memory");
}
