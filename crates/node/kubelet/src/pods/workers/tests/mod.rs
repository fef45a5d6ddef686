//! Pod workers against a fake runtime and a fake API server, on virtual time.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};

use api_client::Context;
use api_machinery::clock::Clock;
use host::cgroup::{Driver, Freezer, Groups, Hierarchy};
use pod_rules::eviction::Condition;
use serde_json::{Value, json};

use super::*;
use crate::config::Config;
use crate::containers::pleg::{PlegOutput, RuntimeHealth};
use crate::containers::runtime_manager::UserNamespaceCounts;
use crate::fake_api::FakeApi;
use crate::kubelet::Kubelet;
use crate::node::eviction::Conditions;
use crate::rules::lifecycle::{EVICTED, NodeFacts};
use crate::rules::podspec::{ClusterFacts, NodeResources, PodCgroupNames};
use crate::shared::runtime::fake::{FakeRuntime, Script};
use crate::shared::worker_registry::WorkerRegistry;
use crate::volumes::pod_pauses::PodPauser;

mod admission;
mod cgroups;
mod claims;
mod cpus;
mod evictions;
mod exits;
mod isolation;
mod missing_data;
mod node_status;
mod oom_kills;
mod pauses;
mod pleg;
mod requests;
mod restart_all;
mod runtimes;
mod shutdown;
mod static_pods;
mod updates;
mod upgrade;
mod volumes;

/// Mounts nothing, and counts the calls that are costly on a real node.
#[derive(Default)]
struct NoMounts {
    tmpfs_calls: AtomicUsize,
    table_reads: AtomicUsize,
}

impl host::mount::Mounts for NoMounts {
    fn tmpfs(&self, _: &Path, _: Option<u64>) -> std::io::Result<()> {
        self.tmpfs_calls.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    fn hugetlbfs(&self, _: &Path, _: u64, _: u64) -> std::io::Result<()> {
        Ok(())
    }

    fn bind(&self, _: &Path, _: &Path) -> std::io::Result<()> {
        Ok(())
    }

    fn layers(&self, _: &[PathBuf], _: &Path) -> std::io::Result<()> {
        Ok(())
    }

    fn unmount(&self, _: &Path) -> std::io::Result<()> {
        Ok(())
    }

    fn under(&self, _: &Path) -> std::io::Result<Vec<PathBuf>> {
        self.table_reads.fetch_add(1, Ordering::Relaxed);
        Ok(Vec::new())
    }
}

struct Node {
    api: FakeApi,
    runtime: Arc<FakeRuntime>,
    mounts: Arc<NoMounts>,
    context: Context,
    workers: WorkerRegistry,
    pressure: watch::Sender<Conditions>,
    shutting_down: watch::Sender<bool>,
    begun: tokio::time::Instant,
    facts: NodeFacts,
    /// A directory that stands for the cgroup v1 hierarchy of the CPU controller.
    cpu_hierarchy: Option<PathBuf>,
    /// Freezes the directories below `cgroups` in the data directory.
    pauser: PodPauser,
    /// Of the kubelet that was started last.
    last_day: offload::Mutex<Option<Arc<LastDay>>>,
    _data: tempfile::TempDir,
}

impl Node {
    fn new() -> Self {
        let node = Self::idle();
        node.start(&Config::new("node-1", node._data.path()));
        node
    }

    fn idle() -> Self {
        let api = FakeApi::default();
        api.put(
            "nodes/node-1",
            json!({"metadata": {"uid": "n"}, "status": {"allocatable": {"cpu": "2", "memory": "1Gi", "pods": "110"}}}),
        );
        let context = api.context(Clock::simulated("2026-01-01T00:00:00Z".parse().expect("a time")));
        let runtime = Arc::new(FakeRuntime::new(context.clock.clone(), context.tasks.clone()));
        let data = tempfile::tempdir().expect("a temporary directory");
        let workers = WorkerRegistry::default();
        let pressure = watch::Sender::default();
        let shutting_down = watch::Sender::default();
        let begun = tokio::time::Instant::now();
        let names = PodCgroupNames::new("/k", Driver::Cgroupfs);
        let freezer = Some(Freezer::unified(&data.path().join("cgroups")));
        Self {
            pauser: PodPauser::new(context.clone(), runtime.clone(), names, data.path().to_owned(), freezer),
            api,
            runtime,
            mounts: Arc::default(),
            context,
            workers,
            pressure,
            shutting_down,
            begun,
            facts: NodeFacts { runtime_name: "fake".to_owned(), ..NodeFacts::default() },
            cpu_hierarchy: None,
            last_day: offload::Mutex::default(),
            _data: data,
        }
    }

    fn start(&self, config: &Config) -> UserNamespaceCounts {
        let context = &self.context;
        let workers = self.workers.clone();
        for directory in [config.paths().pods_dir(), config.paths().logs_dir()] {
            std::fs::create_dir_all(directory).expect("a directory");
        }
        let listener = PlegOutput {
            health: watch::Sender::new(RuntimeHealth::Down(String::new())),
            workers: workers.clone(),
        };
        let follow = crate::containers::pleg::run(context.clone(), self.runtime.clone(), listener);
        context.tasks.spawn(context.shutdown.clone().run_until_cancelled_owned(follow));
        let mut kubelet = Kubelet::new(
            context.clone(),
            config.clone(),
            self.runtime.clone(),
            self.mounts.clone(),
            workers.clone(),
        );
        kubelet.cpus = Arc::new(crate::resources::cpu_manager::tests::load(config).expect("a CPU manager"));
        kubelet.pauser = self.pauser.clone();
        kubelet.start_cpu_manager();
        let node = NodeInfo {
            cluster: ClusterFacts {
                domain: "cluster.local".to_owned(),
                dns_servers: Vec::new(),
                groups: PodCgroupNames::new("/k", Driver::Cgroupfs),
                seccomp_default: false,
                oom_group: false,
            },
            facts: NodeFacts { addresses: vec!["192.0.2.1".to_owned()], ..self.facts.clone() },
            resources: NodeResources {
                cpu_millis: 2000,
                memory: 1 << 30,
                cfs_period: config.cfs_period,
                ..NodeResources::default()
            },
        };
        let hierarchy =
            self.cpu_hierarchy.clone().map(|root| Hierarchy::V1([("cpu".to_owned(), root)].into()));
        let cgroups = hierarchy.map(|hierarchy| Groups::new(hierarchy, Driver::Cgroupfs));
        let deps = kubelet.worker_deps(node, cgroups).expect("there are no pull records yet");
        *self.last_day.lock() = Some(deps.last_day.clone());
        let counts = deps.runtime_manager.user_namespaced.clone();
        let nodes = crate::node::informer(context, "node-1");
        let state = super::NodeConditions {
            pressure: self.pressure.subscribe(),
            shutting_down: self.shutting_down.subscribe(),
        };
        let pods = SyncLoop::new(context, config, deps, informer(context, "node-1"), nodes, workers, state);
        context.tasks.spawn(pods.run());
        counts
    }

    /// Creates a pod with one container.
    fn pod(&self, more: Value, pod: Value) -> String {
        self.named_pod("p", "u", more, pod)
    }

    fn named_pod(&self, name: &str, uid: &str, more: Value, pod: Value) -> String {
        let mut container = json!({"name": "main", "image": "image:1", "imagePullPolicy": "IfNotPresent"});
        add(&mut container, more);
        let mut spec = json!({"nodeName": "node-1", "containers": [container]});
        add(&mut spec, pod);
        let path = format!("namespaces/default/pods/{name}");
        self.api.put(&path, json!({"metadata": {"generation": 1, "uid": uid}, "spec": spec}));
        path
    }

    async fn status(&self, path: &str, what: &str, check: impl Fn(&Value) -> bool) -> Value {
        let found = |pod: Option<&Value>| {
            pod.and_then(|pod| pod.get("status")).filter(|status| check(status)).cloned()
        };
        self.api.until(path, what, found).await
    }

    async fn gone(&self, path: &str) {
        self.api.until(path, "gone", |found| found.is_none().then_some(())).await;
    }

    fn seconds(&self) -> u64 {
        self.begun.elapsed().as_secs()
    }

    fn events(&self, reason: &str) -> Vec<String> {
        let all = self.api.under("namespaces/default/events/");
        let fitting = all.iter().filter(|event| event["reason"] == reason);
        fitting.map(|event| event["message"].as_str().unwrap_or_default().to_owned()).collect()
    }

    /// The different waiting reasons that the pod's container had, in order.
    fn reasons(&self, path: &str) -> Vec<String> {
        let mut reasons: Vec<String> = Vec::new();
        for pod in self.api.history(path) {
            let reason =
                pod.pointer("/status/containerStatuses/0/state/waiting/reason").and_then(Value::as_str);
            if let Some(reason) = reason.filter(|reason| reasons.last().is_none_or(|last| last != reason)) {
                reasons.push(reason.to_owned());
            }
        }
        reasons
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.context.shutdown.cancel();
    }
}

fn add(object: &mut Value, more: Value) {
    let Value::Object(fields) = more else { return };
    object.as_object_mut().expect("an object").extend(fields);
}

/// The part of a container that mounts these volumes.
fn mounting(volumes: &[&str]) -> Value {
    let mounts = volumes.iter().map(|name| json!({"name": name, "mountPath": format!("/{name}")}));
    json!({"volumeMounts": mounts.collect::<Vec<_>>()})
}

fn restarts(status: &Value) -> u64 {
    status.pointer("/containerStatuses/0/restartCount").and_then(Value::as_u64).unwrap_or(0)
}

fn is_ready(status: &Value) -> bool {
    status.pointer("/containerStatuses/0/ready") == Some(&json!(true))
}

fn seconds(calls: &[String]) -> Vec<u64> {
    calls.iter().map(|call| call.split(' ').next().expect("a time").parse().expect("a number")).collect()
}

#[tokio::test(start_paused = true)]
async fn a_crashing_container_backs_off() {
    let node = Node::new();
    node.runtime.set_script(Script { life: Some((Duration::from_secs(1), 1)), ..Script::default() });
    let path = node.pod(json!({}), json!({}));
    node.status(&path, "restarted ten times", |status| restarts(status) == 10).await;
    let starts = seconds(&node.runtime.calls("start"));
    let gaps: Vec<_> = starts.windows(2).map(|pair| pair[1] - pair[0]).collect();
    // Each instance runs for one second; the first restart is immediate.
    let expected = [1, 11, 21, 41, 81, 161, 301, 301, 301, 301];
    for (gap, expected) in gaps.iter().zip(expected) {
        assert!(*gap == expected || *gap == expected + 1, "{gaps:?}");
    }
    assert_eq!(node.events("BackOff").len(), 1, "repeated, but counted in one event");
    assert!(node.runtime.calls("remove ").len() >= 7, "old containers are removed");
}

#[tokio::test(start_paused = true)]
async fn backoff_resets_after_ten_minutes_of_running() {
    let node = Node::new();
    node.runtime.set_script(Script { life: Some((Duration::from_secs(601), 1)), ..Script::default() });
    let path = node.pod(json!({}), json!({}));
    node.status(&path, "restarted three times", |status| restarts(status) == 3).await;
    let starts = seconds(&node.runtime.calls("start"));
    assert!(starts.windows(2).all(|pair| (601..=602).contains(&(pair[1] - pair[0]))), "{starts:?}");
}

#[tokio::test(start_paused = true)]
async fn the_hook_and_the_stop_share_the_grace_period() {
    let node = Node::new();
    node.runtime.set_script(Script { stop: Duration::from_secs(100), ..Script::default() });
    let hook = json!({"lifecycle": {"preStop": {"sleep": {"seconds": 3}}}});
    let path = node.pod(hook, json!({"terminationGracePeriodSeconds": 10}));
    node.status(&path, "ready", is_ready).await;
    let begun = node.seconds();
    node.api.delete_pod(&path, 10);
    node.gone(&path).await;
    let took = node.seconds() - begun;
    assert!((10..=11).contains(&took), "{took}");
    assert!(node.runtime.calls("stop ")[0].ends_with("stop 7"), "{:?}", node.runtime.calls("stop "));
    assert_eq!(node.events("Killing"), ["Stopping container main"]);
    let last = node.api.history(&path).pop().expect("it was there");
    assert_eq!(last.pointer("/status/containerStatuses/0/state/terminated/exitCode"), Some(&json!(137)));
    assert_eq!(last.pointer("/status/phase"), Some(&json!("Failed")));
}

#[tokio::test(start_paused = true)]
async fn a_sidecars_hook_runs_once_when_termination_begins_and_its_signal_comes_last() {
    let node = Node::new();
    node.runtime.set_script(Script { stop: Duration::from_secs(10), ..Script::default() });
    let sidecar = json!({"name": "proxy", "image": "image:1", "imagePullPolicy": "IfNotPresent",
        "restartPolicy": "Always", "lifecycle": {"preStop": {"exec": {"command": ["drain"]}}}});
    let path = node.pod(json!({}), json!({"initContainers": [sidecar]}));
    node.status(&path, "ready", is_ready).await;
    node.api.delete_pod(&path, 60);
    node.gone(&path).await;
    let stops = seconds(&node.runtime.calls("stop "));
    assert_eq!(seconds(&node.runtime.calls("exec drain")), [stops[0]]);
    assert_eq!(stops[1], stops[0] + 10);
}

#[tokio::test(start_paused = true)]
async fn the_active_deadline_is_enforced() {
    let node = Node::new();
    let path = node.pod(json!({}), json!({"activeDeadlineSeconds": 60, "terminationGracePeriodSeconds": 1}));
    let begun = node.seconds();
    let over = node.status(&path, "failed", |status| status["phase"] == "Failed").await;
    assert!((59..=61).contains(&(node.seconds() - begun)));
    assert_eq!(over["reason"], "DeadlineExceeded");
    assert!(over.pointer("/containerStatuses/0/state/terminated").is_some(), "{over}");
    tokio::time::sleep(Duration::from_secs(100)).await;
    let message = "Pod was active on the node longer than the specified deadline";
    assert_eq!(node.events("DeadlineExceeded"), [message]);
    assert_eq!(node.events("Killing"), ["Stopping container main"]);
}

#[tokio::test(start_paused = true)]
async fn a_second_deletion_can_only_shorten_the_first() {
    let node = Node::new();
    node.runtime.set_script(Script { stop: Duration::from_secs(1000), ..Script::default() });
    let path = node.pod(json!({}), json!({}));
    node.status(&path, "ready", is_ready).await;
    let begun = node.seconds();
    node.api.delete_pod(&path, 300);
    tokio::time::sleep(Duration::from_secs(20)).await;
    node.api.delete_pod(&path, 30);
    node.gone(&path).await;
    let took = node.seconds() - begun;
    assert!((30..=31).contains(&took), "{took}: {:?}", node.runtime.calls("stop "));
    assert_eq!(node.events("Killing").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_failing_liveness_probe_restarts_and_readiness_does_not() {
    let node = Node::new();
    let probe = |failures: u32| json!({"exec": {"command": ["check"]}, "periodSeconds": 5, "failureThreshold": failures});
    let path = node.pod(json!({"livenessProbe": probe(3), "readinessProbe": probe(1)}), json!({}));
    node.status(&path, "ready", is_ready).await;
    node.runtime.set_exec_code(1);
    let unready = node.status(&path, "not ready", |status| !is_ready(status)).await;
    assert_eq!(restarts(&unready), 0, "readiness costs no container its life");
    let begun = node.seconds();
    node.status(&path, "restarted", |status| restarts(status) == 1).await;
    assert!((9..=11).contains(&(node.seconds() - begun)), "the third failure counts");
    assert_eq!(node.events("Killing"), ["Container main failed liveness probe, will be restarted"]);
    assert!(node.events("Unhealthy").iter().any(|note| note.starts_with("Liveness probe failed")));
    node.runtime.set_exec_code(0);
    node.status(&path, "ready again", |status| is_ready(status) && restarts(status) == 1).await;
}

#[tokio::test(start_paused = true)]
async fn a_startup_probe_holds_the_others_back() {
    let node = Node::new();
    node.runtime.set_exec_code(1);
    let probe = |word: &str, failures: u32| json!({"exec": {"command": [word]}, "periodSeconds": 1, "failureThreshold": failures});
    let probes = json!({"startupProbe": probe("up", 20), "livenessProbe": probe("alive", 1)});
    let path = node.pod(probes, json!({}));
    node.status(&path, "running", |status| status["phase"] == "Running").await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert!(node.runtime.calls("exec alive").is_empty() && !node.runtime.calls("exec up").is_empty());
    node.runtime.set_exec_code(0);
    node.status(&path, "started", |status| {
        status.pointer("/containerStatuses/0/started") == Some(&json!(true))
    })
    .await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert!(!node.runtime.calls("exec alive").is_empty());
    let requested = node.runtime.calls("exec up").len();
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(node.runtime.calls("exec up").len(), requested, "started is started");
}

#[tokio::test(start_paused = true)]
async fn pulls_of_a_missing_image_back_off() {
    let node = Node::new();
    let path = node.pod(json!({"image": "nothing:1"}), json!({}));
    tokio::time::sleep(Duration::from_secs(1500)).await;
    let pulls = seconds(&node.runtime.calls("pull"));
    let gaps: Vec<_> = pulls.windows(2).map(|pair| pair[1] - pair[0]).collect();
    let expected = [10, 20, 40, 80, 160, 300, 300];
    assert!(gaps.len() >= expected.len(), "{gaps:?}");
    for (gap, expected) in gaps.iter().zip(expected) {
        assert!((expected..=expected + 1).contains(gap), "{gaps:?}");
    }
    let reasons = node.reasons(&path);
    assert_eq!(reasons[..3], ["ContainerCreating", "ErrImagePull", "ImagePullBackOff"]);
    assert_eq!(node.events("BackOff"), ["Back-off pulling image \"nothing:1\""]);
    assert!(node.events("Failed").contains(&"Error: ImagePullBackOff".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn a_present_image_does_not_wait_for_another_pods_pull() {
    let node = Node::new();
    node.runtime.set_pull_delay(Duration::from_secs(1000));
    node.named_pod("always", "a", json!({"imagePullPolicy": "Always"}), json!({}));
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(node.runtime.calls("pull").len(), 1);
    let path = node.pod(json!({}), json!({}));
    node.status(&path, "ready", is_ready).await;
    assert!(node.seconds() < 10, "{}", node.seconds());
}

#[tokio::test(start_paused = true)]
async fn an_unreachable_runtime_is_waited_for() {
    let node = Node::new();
    let path = node.pod(
        json!({"livenessProbe": {"exec": {"command": ["check"]}, "failureThreshold": 1, "periodSeconds": 1}}),
        json!({}),
    );
    node.status(&path, "ready", is_ready).await;
    node.runtime.set_away(true);
    tokio::time::sleep(Duration::from_secs(600)).await;
    node.runtime.set_away(false);
    tokio::time::sleep(Duration::from_secs(10)).await;
    let status = node.api.get(&path).expect("it is there")["status"].clone();
    assert_eq!(
        (restarts(&status), is_ready(&status)),
        (0, true),
        "probes that cannot be carried out say nothing"
    );
    assert_eq!(node.runtime.calls("sandbox").len(), 1);
    assert!(node.runtime.calls("stop").is_empty());
}

#[tokio::test(start_paused = true)]
async fn containers_restart_without_the_api_and_are_reported_later() {
    let node = Node::new();
    node.runtime.set_script(Script { life: Some((Duration::from_secs(100), 1)), ..Script::default() });
    let path = node.pod(json!({}), json!({}));
    node.status(&path, "ready", is_ready).await;
    node.api.set_away(true);
    node.runtime.set_script(Script::default());
    tokio::time::sleep(Duration::from_secs(300)).await;
    assert_eq!(node.runtime.calls("start").len(), 2);
    assert_eq!(restarts(&node.api.get(&path).expect("it is there")["status"]), 0);
    node.api.set_away(false);
    node.status(&path, "told", |status| restarts(status) == 1 && is_ready(status)).await;
}

#[tokio::test(start_paused = true)]
async fn a_running_pod_is_resized_as_far_as_the_node_allows() {
    let node = Node::new();
    let resources = |cpu: &str, memory: &str| {
        let list = json!({"cpu": cpu, "memory": memory});
        json!({"resources": {"requests": list, "limits": list}})
    };
    let resize = |path: &str, cpu: &str, memory: &str| {
        let mut pod = node.api.get(path).expect("it is there");
        add(&mut pod["spec"]["containers"][0], resources(cpu, memory));
        pod["metadata"]["generation"] = json!(pod["metadata"]["generation"].as_u64().expect("a number") + 1);
        node.api.put(path, pod);
    };
    let path = node.pod(resources("1", "100Mi"), json!({}));
    let has = |status: &Value, cpu: &str| {
        status.pointer("/containerStatuses/0/resources/limits/cpu") == Some(&json!(cpu))
    };
    let condition = |status: &Value, kind: &str| {
        let all = status["conditions"].as_array().cloned().unwrap_or_default();
        all.into_iter().find(|found| found["type"] == kind)
    };
    node.status(&path, "ready", |status| is_ready(status) && has(status, "1")).await;

    resize(&path, "1500m", "200Mi");
    let status = node.status(&path, "resized", |status| has(status, "1500m")).await;
    assert_eq!(status.pointer("/containerStatuses/0/allocatedResources/memory"), Some(&json!("200Mi")));
    assert_eq!(node.runtime.calls("update").len(), 1);
    assert!(node.runtime.calls("update")[0].ends_with("quota=150000 memory=209715200"));
    node.status(&path, "through", |status| condition(status, "PodResizeInProgress").is_none()).await;

    resize(&path, "3", "200Mi");
    let status =
        node.status(&path, "refused", |status| condition(status, "PodResizePending").is_some()).await;
    let pending = condition(&status, "PodResizePending").expect("it is there");
    assert_eq!(pending["reason"], "Infeasible");
    assert_eq!(pending["message"], "Node didn't have enough capacity: cpu, requested: 3000, capacity: 2000");
    assert!(has(&status, "1500m") && is_ready(&status));

    node.runtime.set_memory(150 << 20);
    resize(&path, "1", "100Mi");
    let failed = |status: &Value| {
        condition(status, "PodResizeInProgress").is_some_and(|found| found["reason"] == "Error")
    };
    let status = node.status(&path, "too small for what it uses", failed).await;
    assert!(condition(&status, "PodResizePending").is_none() && has(&status, "1500m"));
    node.runtime.set_memory(0);
    node.status(&path, "smaller after all", |status| has(status, "1")).await;
    for (reason, count) in
        [("ResizeStarted", 2), ("ResizeCompleted", 2), ("ResizeInfeasible", 1), ("ResizeError", 1)]
    {
        assert_eq!(node.events(reason).len(), count, "{reason}: {:?}", node.events(reason));
    }
    let reported = "Pod resize started: {\"containers\":[{\"name\":\"main\",\"resources\":{\"limits\":{\"cpu\":\"1500m\"";
    assert!(node.events("ResizeStarted")[0].starts_with(reported), "{:?}", node.events("ResizeStarted"));
    assert_eq!(node.runtime.calls("start").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn static_pods_need_no_api_and_their_mirrors_follow() {
    const WEB: &str = "{apiVersion: v1, kind: Pod, metadata: {name: web}, spec: {containers: \
        [{name: c, image: 'image:1', imagePullPolicy: IfNotPresent}]}}";
    let node = Node::idle();
    let directory = node._data.path().join("manifests");
    std::fs::create_dir(&directory).expect("a folder");
    std::fs::write(directory.join("web.yaml"), WEB).expect("a manifest");
    node.api.set_away(true);
    let config = Config::new("node-1", node._data.path());
    node.start(&Config { static_pod_path: Some(directory.clone()), ..config });
    while node.runtime.calls("start").is_empty() {
        assert!(node.seconds() < 60, "it does not start");
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    node.api.set_away(false);
    let path = "namespaces/default/pods/web-node-1";
    node.status(path, "ready", is_ready).await;
    let uid = |pod: &Value| pod["metadata"]["uid"].clone();
    let before = uid(&node.api.get(path).expect("a mirror"));
    node.api.delete_pod(path, 30);
    let another =
        |pod: Option<&Value>| pod.filter(|pod| uid(pod) != before && is_ready(&pod["status"])).map(drop);
    node.api.until(path, "another mirror", another).await;
    assert!(node.runtime.calls("stop").is_empty(), "a mirror's end is nothing to the pod");

    std::fs::write(directory.join("web.yaml"), WEB.replace("name: c", "name: d")).expect("another manifest");
    let renamed = |status: &Value| is_ready(status) && status["containerStatuses"][0]["name"] == "d";
    node.status(path, "another pod", renamed).await;
    assert_eq!((node.runtime.calls("start").len(), node.runtime.calls("remove sandbox").len()), (2, 1));
    std::fs::remove_file(directory.join("web.yaml")).expect("no manifest");
    node.gone(path).await;
    assert_eq!(node.runtime.calls("remove sandbox").len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_pod_of_the_same_name_is_another_pod() {
    let node = Node::new();
    let path = node.pod(json!({}), json!({"terminationGracePeriodSeconds": 1}));
    node.status(&path, "ready", is_ready).await;
    node.api.delete_pod(&path, 0);
    let mut spec = json!({"nodeName": "node-1", "containers": [{"name": "main", "image": "image:1", "imagePullPolicy": "IfNotPresent"}]});
    spec["terminationGracePeriodSeconds"] = json!(1);
    node.api.put(&path, json!({"metadata": {"generation": 1, "uid": "other"}, "spec": spec}));
    let status = node.status(&path, "ready", is_ready).await;
    assert_eq!(restarts(&status), 0, "a life of its own");
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(node.runtime.calls("sandbox").len(), 2);
    assert_eq!(node.runtime.calls("remove sandbox").len(), 1, "the old one is gone");
    assert!(is_ready(&node.api.get(&path).expect("it is there")["status"]));
}

#[tokio::test(start_paused = true)]
async fn a_post_start_hook_has_no_time_limit_and_does_not_hold_up_deletion() {
    for hook in [json!({"exec": {"command": ["hang"]}}), json!({"sleep": {"seconds": 5000}})] {
        let node = Node::new();
        let path = node.pod(json!({"lifecycle": {"postStart": hook}}), json!({}));
        tokio::time::sleep(Duration::from_secs(1000)).await;
        assert!(!is_ready(&node.api.get(&path).expect("it is there")["status"]), "{hook}");
        assert_eq!(node.runtime.calls("start").len(), 1, "{hook}");

        node.api.delete_pod(&path, 5);
        node.gone(&path).await;
        assert!(node.seconds() <= 1005, "{hook}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_running_init_container_is_resized() {
    let node = Node::new();
    let resources = json!({"requests": {"cpu": "10m"}, "limits": {"cpu": "1"}});
    let init = json!({"name": "init", "image": "image:1", "imagePullPolicy": "IfNotPresent", "resources": resources});
    let path = node.pod(json!({}), json!({"initContainers": [init]}));
    node.status(&path, "initializing", |status| status["initContainerStatuses"][0]["started"] == true).await;

    let mut pod = node.api.get(&path).expect("it is there");
    pod["spec"]["initContainers"][0]["resources"]["limits"]["cpu"] = json!("2");
    pod["metadata"]["generation"] = json!(2);
    node.api.put(&path, pod);
    node.status(&path, "resized", |status| {
        status["initContainerStatuses"][0]["resources"]["limits"]["cpu"] == "2"
    })
    .await;
    assert_eq!(node.runtime.calls("update c2 quota=200000").len(), 1);
    assert_eq!(node.runtime.calls("start").len(), 1);
}
