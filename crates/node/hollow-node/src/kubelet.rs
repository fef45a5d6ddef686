//! A hollow node's kubelet: moves its pods through their phases.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use api_client::Api;
use api_client::controller::{self, Next};
use api_client::errors::is_outdated;
use api_client::informer::{Index, Informer, Selection};
use api_client::selector;
use api_client::workqueue::WorkQueue;
use api_client::{Context, ObjectKey};
use api_machinery::duration;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::{DeleteParams, Patch, PatchParams, Preconditions};
use parking_lot::Mutex;
use pod_rules::partial::PartialPod;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::heartbeat::NodeHeartbeat;
use crate::script::NodeScript;
use crate::status::{self, Running};

/// The retry interval while the API server is unreachable.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The number of pod addresses per node.
const POD_ADDRESSES_PER_NODE: u16 = 1024;

const SIGTERM_EXIT_CODE: i32 = 143;

/// How long a pod takes from being bound to being ready. `None` leaves its status as it is.
pub type StartTimes = Arc<dyn Fn(&PartialPod) -> Option<Duration> + Send + Sync>;

/// A running hollow node. Dropping it simulates a power loss.
pub struct HollowNode {
    alive: CancellationToken,
    faults: Arc<Mutex<PodFaults>>,
    pods: Informer<PartialPod>,
    queue: WorkQueue<ObjectKey>,
}

/// The pod state that a scenario can change.
#[derive(Debug, Default)]
struct PodFaults {
    unready: BTreeSet<ObjectKey>,
    /// How often a pod's container was made to crash.
    crashes: BTreeMap<ObjectKey, i32>,
    /// The offset of the last assigned pod address in the node's range.
    last_address: u16,
}

#[derive(Clone)]
struct Kubelet {
    context: Context,
    script: NodeScript,
    start_times: Option<StartTimes>,
    pods: Informer<PartialPod>,
    by_address: Index<PartialPod>,
    faults: Arc<Mutex<PodFaults>>,
    /// When each pod was first seen, and first seen to be deleted, on the simulated clock.
    seen: Arc<Mutex<BTreeMap<String, PodTimes>>>,
}

#[derive(Clone, Copy, Default)]
struct PodTimes {
    bound: Option<tokio::time::Instant>,
    deleted: Option<tokio::time::Instant>,
}

/// Errors of the API are retried by the queue.
type Outcome = Result<Next, kube::Error>;

impl HollowNode {
    /// Starts a kubelet for a node. It ends with `context.shutdown`, or when it is dropped.
    pub fn start(context: Context, script: NodeScript) -> Self {
        Self::start_with(context, script, None)
    }

    /// Takes over a Ready node of a copied cluster. `start_times` replaces the script's start time. New pods get an address of
    /// each family, since the cluster's Services may have either.
    pub fn adopt(context: Context, script: NodeScript, start_times: StartTimes) -> Self {
        Self::start_with(context, script, Some(start_times))
    }

    fn start_with(mut context: Context, script: NodeScript, start_times: Option<StartTimes>) -> Self {
        let alive = context.shutdown.child_token();
        context.shutdown = alive.clone();
        let faults: Arc<Mutex<PodFaults>> = Arc::default();

        let selection = Selection::from(selector::on_node(&script.name));
        let api = Api::all(context.client.clone());
        let pods = Informer::start_packed(&context.tasks, alive.clone(), api, selection);
        let queue = WorkQueue::new();
        let keys = queue.clone();
        pods.on_change(move |change: api_client::informer::Change<'_, PartialPod>| {
            keys.add(ObjectKey::of(&**change.latest()));
        });

        let kubelet = Kubelet {
            context: context.clone(),
            script: script.clone(),
            start_times,
            pods: pods.clone(),
            by_address: pods.index(|pod| Vec::from_iter(pod_ip(pod))),
            faults: faults.clone(),
            seen: Arc::default(),
        };
        NodeHeartbeat::start(context.clone(), script);
        controller::run(&context.tasks, alive.clone(), "hollow-node", queue.clone(), 1, move |key| {
            let kubelet = kubelet.clone();
            async move { kubelet.sync(&key).await }
        });
        Self { alive, faults, pods, queue }
    }

    /// The pods that it knows.
    pub fn pods(&self) -> &Informer<PartialPod> {
        &self.pods
    }

    /// Makes a pod ready or not.
    pub fn set_ready(&self, pod: &ObjectKey, ready: bool) {
        let mut faults = self.faults.lock();
        if ready {
            faults.unready.remove(pod);
        } else {
            faults.unready.insert(pod.clone());
        }
        self.queue.add(pod.clone());
    }

    /// Crashes a pod's container once; it runs again at once, with its restart count one higher.
    pub fn crash(&self, pod: &ObjectKey) {
        *self.faults.lock().crashes.entry(pod.clone()).or_default() += 1;
        self.queue.add(pod.clone());
    }
}

impl Drop for HollowNode {
    fn drop(&mut self) {
        self.alive.cancel();
    }
}

impl Kubelet {
    /// Advances one pod by one step. While the API server is unreachable, it retries at a fixed interval.
    async fn sync(&self, key: &ObjectKey) -> Outcome {
        match self.step(key).await {
            Err(kube::Error::Service(_)) => Ok(Next::After(RETRY_INTERVAL)),
            outcome => outcome,
        }
    }

    async fn step(&self, key: &ObjectKey) -> Outcome {
        let Some(pod) = self.pods.get(key) else { return Ok(Next::Done) };
        let now = tokio::time::Instant::now();
        let seen = self.observe_pod(&pod, now);
        if let Some(deleted) = seen.deleted {
            return self.terminate(key, &pod, deleted + self.script.stop).await;
        }

        let start_time = match &self.start_times {
            Some(start_times) => start_times(&pod),
            None => Some(self.script.start),
        };
        let Some(start_time) = start_time else { return Ok(Next::Done) };
        let ready_at = seen.bound.unwrap_or(now) + start_time;
        if now < ready_at {
            return Ok(Next::After(ready_at - now));
        }

        let Some(exit) = ScriptedExit::of(&pod) else { return self.report_running(key, &pod).await };
        let exits_at = ready_at + exit.after;
        if now < exits_at {
            self.report_running(key, &pod).await?;
            return Ok(Next::After(exits_at - now));
        }
        self.report_exited(key, &pod, exit.code).await
    }

    fn observe_pod(&self, pod: &PartialPod, now: tokio::time::Instant) -> PodTimes {
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        let mut seen = self.seen.lock();
        let times = seen.entry(uid).or_default();

        times.bound.get_or_insert(now);
        if pod.metadata.deletion_timestamp.is_some() {
            times.deleted.get_or_insert(now);
        }
        *times
    }

    /// Reports that all containers exited with this code and are not restarted.
    async fn report_exited(&self, key: &ObjectKey, pod: &PartialPod, code: i32) -> Outcome {
        if pod_rules::status::is_terminal(pod) {
            return Ok(Next::Done);
        }
        self.patch_status(key, status::exited(pod, code, &Time(self.context.clock.now()))).await
    }

    async fn patch_status(&self, key: &ObjectKey, patch: Value) -> Outcome {
        let patch = Patch::Strategic(patch);
        let pods: Api<PartialPod> = Api::namespaced(self.context.client.clone(), &key.namespace);
        match pods.patch_status(&key.name, &PatchParams::default(), &patch).await {
            Ok(_) => Ok(Next::Done),
            Err(error) if is_outdated(&error) => Ok(Next::Done),
            Err(error) => Err(error),
        }
    }

    async fn terminate(&self, key: &ObjectKey, pod: &PartialPod, at: tokio::time::Instant) -> Outcome {
        let now = tokio::time::Instant::now();
        if now < at {
            return Ok(Next::After(at - now));
        }

        if pod.spec.as_ref().and_then(|spec| spec.restart_policy.as_deref()) != Some("Always") {
            self.report_exited(key, pod, SIGTERM_EXIT_CODE).await?;
        }

        let pods: Api<PartialPod> = Api::namespaced(self.context.client.clone(), &key.namespace);
        let preconditions = Preconditions { uid: pod.metadata.uid.clone(), resource_version: None };
        let parameters = DeleteParams::default().grace_period(0).preconditions(preconditions);
        match pods.delete(&key.name, &parameters).await {
            Ok(_) => Ok(Next::Done),
            Err(error) if is_outdated(&error) => Ok(Next::Done),
            Err(error) => Err(error),
        }
    }

    async fn report_running(&self, key: &ObjectKey, pod: &PartialPod) -> Outcome {
        let running = {
            let faults = self.faults.lock();
            Running {
                is_ready: !faults.unready.contains(key),
                restarts: faults.crashes.get(key).copied().unwrap_or(0),
            }
        };
        // Tests finish pods by setting their phase.
        if pod_rules::status::is_terminal(pod) || running.is_reported(pod) {
            return Ok(Next::Done);
        }

        let address = pod_ip(pod).unwrap_or_else(|| self.free_address());
        let now = Time(self.context.clock.now());
        let mut patch = running.patch(pod, &address, self.script.address(), &now);
        if self.start_times.is_some()
            && let Ok(ipv4) = address.parse::<Ipv4Addr>()
        {
            let ipv6 = Ipv6Addr::from((0xfd00 << 112) | u128::from(ipv4.to_bits()));
            patch["status"]["podIPs"] = json!([{"ip": address}, {"ip": ipv6.to_string()}]);
        }
        self.patch_status(key, patch).await
    }

    /// Addresses are reused when they wrap around, and after a restart. If all are taken, two pods share one.
    fn free_address(&self) -> String {
        let first = u32::from(Ipv4Addr::new(10, 0, 0, 0))
            + u32::from(self.script.number) * u32::from(POD_ADDRESSES_PER_NODE);
        let mut faults = self.faults.lock();

        let mut address = String::new();
        for _ in 0..POD_ADDRESSES_PER_NODE {
            faults.last_address = faults.last_address % (POD_ADDRESSES_PER_NODE - 1) + 1;
            address = Ipv4Addr::from(first + u32::from(faults.last_address)).to_string();
            if self.by_address.count(&address) == 0 {
                break;
            }
        }
        address
    }
}

fn pod_ip(pod: &PartialPod) -> Option<String> {
    pod.status.as_ref()?.pod_ip.clone()
}

/// When and how a pod exits, from its annotations: `simulation/ends-after: 5s`, `simulation/exit: "1"`, and
/// `simulation/fails: "0,3"` for the Job indexes that exit with that code while the others succeed.
#[derive(Clone, Copy, Debug)]
struct ScriptedExit {
    after: Duration,
    code: i32,
}

impl ScriptedExit {
    fn of(pod: &PartialPod) -> Option<ScriptedExit> {
        let annotation = |key: &str| pod.metadata.annotations.as_ref()?.get(key).map(String::as_str);
        let nanoseconds = duration::parse_nanoseconds(annotation("simulation/ends-after")?)?;
        let after = Duration::from_nanos(u64::try_from(nanoseconds).ok()?);

        let code = annotation("simulation/exit").and_then(|code| code.parse().ok()).unwrap_or(0);
        let index = annotation("batch.kubernetes.io/job-completion-index").unwrap_or_default();
        let failing_indexes = annotation("simulation/fails");
        let fails = failing_indexes.is_none_or(|indexes| indexes.split(',').any(|failing| failing == index));
        Some(ScriptedExit { after, code: if fails { code } else { 0 } })
    }
}
