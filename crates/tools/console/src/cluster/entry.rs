//! A watched object: what pages read of all objects is decoded, and the rest is compressed or dropped.

use std::sync::Arc;

use api_machinery::clock;
use api_machinery::selector::LabelSelector;
use api_machinery::value_ext::ValueExt;
use pod_rules::amounts::{self, Amounts, Side};
use pod_rules::node_problems;
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

use super::discovery::{Resource, WORKLOADS};
use super::volume::{self, VolumeSummary};
use crate::{api, containment};

/// With the workloads, the resources whose objects are kept whole. Of others, such as Secrets, only metadata is read.
const KEPT_WHOLE: [&str; 10] = [
    "pods",
    "nodes",
    "events",
    "services",
    "persistentvolumes",
    "persistentvolumeclaims",
    "replicasets.apps",
    "ingresses.networking.k8s.io",
    "endpointslices.discovery.k8s.io",
    "leases.coordination.k8s.io",
];
const MAX_CELL_CHARACTERS: usize = 400;
/// The most cells of one row. A CRD can have any number of printer columns.
pub const MAX_CELLS: usize = 64;
/// The most containers that are read of one pod.
pub const MAX_CONTAINERS: usize = 256;
/// For [`containment::spend`]: comparing two names, and decoding one byte of JSON.
pub const COMPARISON_COST: usize = 16;
const DECODING_COST: usize = 16;

pub fn is_kept_whole(resource: &Resource) -> bool {
    KEPT_WHOLE.iter().chain(&WORKLOADS).any(|id| *id == resource.id)
}

/// Worst first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    Broken,
    Changing,
    /// It could not be read, or the rules have not confirmed that it is healthy.
    Unknown,
    Healthy,
    /// Finished, scaled to zero, or of a kind without a state.
    #[default]
    Neutral,
}

impl Health {
    pub fn of(is_healthy: bool) -> Health {
        if is_healthy { Health::Healthy } else { Health::Broken }
    }
}

/// An object's state in a word or two.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State {
    pub health: Health,
    pub text: String,
}

impl State {
    pub fn new(health: Health, text: &str) -> State {
        State { health, text: shorten(text, MAX_CELL_CHARACTERS) }
    }

    /// What the object says of itself. [`health`](super::health) has the last word.
    pub fn of(resource: &Resource, object: &Value) -> State {
        if object["metadata"]["deletionTimestamp"].is_string() {
            return State::new(Health::Changing, "Terminating");
        }

        let status = &object["status"];
        match resource.id.as_str() {
            "pods" => pod_state(object),
            "nodes" if condition_status(object, "Ready") != "True" => State::new(Health::Broken, "Not ready"),
            "nodes"
                if node_problems::ALL
                    .iter()
                    .chain([&node_problems::SERVER_PROCESS_PROBLEM, &node_problems::KUBELET_UNREACHABLE])
                    .any(|problem| condition_status(object, problem) == "True") =>
            {
                State::new(Health::Broken, "Has a problem")
            }
            "nodes" if object["spec"]["unschedulable"] == true => State::new(Health::Changing, "Cordoned"),
            "nodes" => State::new(Health::Healthy, "Ready"),
            "deployments.apps" | "statefulsets.apps" | "replicasets.apps" => {
                replica_state(object, &status["readyReplicas"], &object["spec"]["replicas"])
            }
            "daemonsets.apps" => {
                replica_state(object, &status["numberReady"], &status["desiredNumberScheduled"])
            }
            "jobs.batch" if condition_status(object, "Failed") == "True" => {
                State::new(Health::Broken, "Failed")
            }
            "jobs.batch" if condition_status(object, "Complete") == "True" => {
                State::new(Health::Neutral, "Complete")
            }
            "jobs.batch" | "cronjobs.batch" if object["spec"]["suspend"] == true => {
                State::new(Health::Neutral, "Suspended")
            }
            "jobs.batch" => State::new(Health::Healthy, "Running"),
            "cronjobs.batch" => State::new(Health::Healthy, "Scheduled"),
            "persistentvolumes" | "persistentvolumeclaims" => match status.str_field("phase") {
                phase @ ("Bound" | "Available") => State::new(Health::Healthy, phase),
                phase @ ("Lost" | "Failed") => State::new(Health::Broken, phase),
                phase => State::new(Health::Changing, phase),
            },
            "ingresses.networking.k8s.io" if status.array_at("/loadBalancer/ingress").is_empty() => {
                State::new(Health::Changing, "No address")
            }
            "events" if object["type"] == "Warning" => {
                State::new(Health::Changing, object.str_field("reason"))
            }
            "events" => State::new(Health::Neutral, object.str_field("reason")),
            _ => State::default(),
        }
    }
}

fn condition_status<'a>(object: &'a Value, kind: &str) -> &'a str {
    let found = object.array_at("/status/conditions").iter().find(|condition| condition["type"] == kind);
    found.map_or("", |condition| condition.str_field("status"))
}

fn replica_state(object: &Value, ready: &Value, desired: &Value) -> State {
    let ready = ready.as_i64().unwrap_or(0);
    let desired = desired.as_i64().unwrap_or(0);
    let has_surplus = object["status"]["replicas"].as_i64().unwrap_or(0) > desired;

    let health = match ready {
        _ if condition_status(object, "Progressing") == "False" => Health::Broken,
        0 if desired == 0 => Health::Neutral,
        // Every rollout begins with a ReplicaSet that has no ready pod, which is no fault.
        0 if object["kind"] == "ReplicaSet" && condition_status(object, "ReplicaFailure") != "True" => {
            Health::Changing
        }
        0 => Health::Broken,
        _ if ready < desired || has_surplus => Health::Changing,
        _ => Health::Healthy,
    };
    State { health, text: format!("{ready}/{desired} ready{}", if has_surplus { ", updating" } else { "" }) }
}

/// At most [`MAX_CONTAINERS`].
pub fn all_containers(pod: &Value) -> impl Iterator<Item = &Value> {
    ["containers", "initContainers", "ephemeralContainers"]
        .into_iter()
        .flat_map(|list| pod["spec"].array_field(list))
        .take(MAX_CONTAINERS)
}

pub fn container_status<'a>(pod: &'a Value, name: &str) -> &'a Value {
    let lists = ["containerStatuses", "initContainerStatuses", "ephemeralContainerStatuses"];
    let mut statuses = lists.into_iter().flat_map(|list| pod["status"].array_field(list));
    statuses.find(|status| status["name"] == name).unwrap_or(&Value::Null)
}

/// The container that kubectl chooses.
pub fn default_container(pod: &Value) -> &str {
    let annotated = pod["metadata"]["annotations"].str_field("kubectl.kubernetes.io/default-container");
    if all_containers(pod).any(|container| container["name"] == annotated) {
        annotated
    } else {
        pod.str_at("/spec/containers/0/name")
    }
}

/// The selector of a Service or a workload, if it selects any pods.
pub fn pod_selector(object: &Value) -> Option<LabelSelector> {
    let field = object.pointer("/spec/selector")?;
    let selector = match object.str_field("kind") {
        "Service" => LabelSelector::from_set(field.as_object()?),
        _ => LabelSelector::from_object(Some(field)).ok()?,
    };
    if selector.is_empty() || selector.is_nothing() { None } else { Some(selector) }
}

pub fn pod_state(pod: &Value) -> State {
    match pod.str_at("/status/phase") {
        "Succeeded" => return State::new(Health::Neutral, "Completed"),
        "Failed" => return State::new(Health::Broken, pod["status"]["reason"].as_str().unwrap_or("Failed")),
        _ if condition_status(pod, "Ready") == "True" => return State::new(Health::Healthy, "Running"),
        _ if !pod.array_at("/spec/schedulingGates").is_empty() => {
            return State::new(Health::Changing, "Gated");
        }
        _ if condition_status(pod, "PodScheduled") == "False" => {
            return State::new(Health::Broken, "Not scheduled");
        }
        _ => {}
    }

    let initializers = pod.array_at("/status/initContainerStatuses");
    for container in initializers.iter().chain(pod.array_at("/status/containerStatuses")) {
        let waiting = container.str_at("/state/waiting/reason");
        if !["", "ContainerCreating", "PodInitializing"].contains(&waiting) {
            return State::new(Health::Broken, waiting);
        }
        let terminated = &container["state"]["terminated"];
        if terminated["exitCode"].as_i64().is_some_and(|code| code != 0) {
            return State::new(Health::Broken, terminated["reason"].as_str().unwrap_or("Error"));
        }
    }

    State::new(Health::Changing, if pod["status"]["phase"] == "Running" { "Not ready" } else { "Starting" })
}

/// CPU in cores and memory in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Compute {
    pub cpu: f32,
    pub memory: f32,
}

impl Compute {
    fn from_amounts(amounts: &Amounts) -> Compute {
        let amount = |name: &str| amounts.get(name).map_or(0.0, |quantity| quantity.nanos() as f32 / 1e9);
        Compute { cpu: amount("cpu"), memory: amount("memory") }
    }

    pub fn parse(resource_list: &Value) -> Compute {
        Compute::from_amounts(&amounts::read(Some(resource_list)))
    }

    pub fn plus(self, other: Compute) -> Compute {
        Compute { cpu: self.cpu + other.cpu, memory: self.memory + other.memory }
    }
}

/// Times are Unix seconds.
#[derive(Clone, Default)]
pub struct Entry {
    pub namespace: String,
    pub name: String,
    pub uid: String,
    /// The `resourceVersion`, if it is a number.
    pub version: u64,
    pub created: i64,
    /// When an Event was last seen, or about when another object was last edited.
    pub changed: i64,
    pub owner_uids: Vec<String>,
    /// `key=value`, separated by spaces.
    pub labels: String,
    /// The server's table row.
    pub cells: Vec<String>,
    pub state: State,
    /// The name of a pod's node, or of an Event's object.
    pub refers_to: String,
    /// The kind of an Event's object.
    pub referred_kind: String,
    /// What an unfinished pod requests, or a node can allocate.
    pub compute: Compute,
    /// The state of a PVC's local-path volume.
    pub volume: Option<Box<VolumeSummary>>,
    compressed_json: Arc<[u8]>,
}

/// What is read of an object that cannot be decoded as a whole.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Identity {
    metadata: Option<Box<Identity>>,
    namespace: String,
    name: String,
}

impl Entry {
    /// An object that cannot be decoded keeps its place in the list, with the reason as its state.
    pub fn decode(resource: &Resource, object: &RawValue, cells: &[&RawValue]) -> Entry {
        let json = object.get().as_bytes();
        let decoded = containment::run(|| {
            let cells = cells.iter().take(MAX_CELLS).map(|cell| decode_cell(cell)).collect();
            api::parse(json).map(|object| Entry::new(resource, object, cells))
        });

        let problem = match decoded {
            Ok(Ok(entry)) => return entry,
            Ok(Err(problem)) => problem,
            Err(failure) => failure.into(),
        };

        let identity: Identity = serde_json::from_slice(json).unwrap_or_default();
        let Identity { namespace, name, .. } = *identity.metadata.unwrap_or_default();
        let state = State::new(Health::Broken, &format!("Unreadable: {problem}"));
        Entry { namespace, name, state, ..Entry::default() }
    }

    fn new(resource: &Resource, mut object: Value, cells: Vec<String>) -> Entry {
        let metadata = &object["metadata"];
        let labels = metadata["labels"].as_object().into_iter().flatten();
        let labels: Vec<String> =
            labels.map(|(key, value)| format!("{key}={}", value.str_or_empty())).collect();
        let owners = metadata.array_field("ownerReferences").iter();

        let mut entry = Entry {
            namespace: metadata.str_field("namespace").to_owned(),
            name: metadata.str_field("name").to_owned(),
            uid: metadata.str_field("uid").to_owned(),
            version: metadata.str_field("resourceVersion").parse().unwrap_or(0),
            created: seconds(&metadata["creationTimestamp"]),
            changed: change_time(&object),
            owner_uids: owners.map(|owner| owner.str_field("uid").to_owned()).collect(),
            labels: labels.join(" "),
            cells,
            state: State::of(resource, &object),
            ..Entry::default()
        };

        match resource.id.as_str() {
            "pods" => {
                entry.refers_to = object.str_at("/spec/nodeName").to_owned();
                if !matches!(object.str_at("/status/phase"), "Succeeded" | "Failed") {
                    entry.compute = Compute::from_amounts(&amounts::of_pod(&object, Side::Requests));
                }
            }
            "nodes" => entry.compute = Compute::parse(&object["status"]["allocatable"]),
            "persistentvolumeclaims" => {
                entry.volume = volume::status(&object).map(|status| Box::new(VolumeSummary::of(&status)));
            }
            "events" => {
                entry.refers_to = shorten(object.str_at("/involvedObject/name"), MAX_CELL_CHARACTERS);
                entry.referred_kind = shorten(object.str_at("/involvedObject/kind"), MAX_CELL_CHARACTERS);
            }
            _ => {}
        }

        if is_kept_whole(resource) {
            api::strip_managed_fields(&mut object);
            let json = serde_json::to_vec(&object).expect("a Value can be written");
            // A copy, because the compressor's buffer is larger than its input.
            entry.compressed_json = lz4_flex::block::compress_prepend_size(&json).as_slice().into();
        }
        entry
    }

    /// Whether it could be decoded.
    pub fn is_readable(&self) -> bool {
        !self.uid.is_empty()
    }

    /// Whether it could be decoded, and its resource [is kept whole](is_kept_whole).
    pub fn has_json(&self) -> bool {
        !self.compressed_json.is_empty()
    }

    /// Empty unless it [has JSON](Entry::has_json).
    pub fn json(&self) -> Vec<u8> {
        let json = lz4_flex::block::decompress_size_prepended(&self.compressed_json).unwrap_or_default();
        containment::spend(json.len() * DECODING_COST);
        json
    }

    /// Null unless it [has JSON](Entry::has_json).
    pub fn object(&self) -> Value {
        api::parse(&self.json()).unwrap_or_default()
    }

    pub fn label(&self, key: &str) -> Option<&str> {
        containment::spend(COMPARISON_COST + self.labels.len());
        self.labels.split(' ').find_map(|label| label.strip_prefix(key)?.strip_prefix('='))
    }

    pub fn is_owned_by(&self, uid: &str) -> bool {
        containment::spend(COMPARISON_COST * (1 + self.owner_uids.len()));
        self.owner_uids.iter().any(|owner| owner == uid)
    }

    /// Whether a lowercase word occurs in the name, namespace, labels or cells.
    pub fn mentions(&self, word: &str) -> bool {
        let node = self.volume.as_ref().map(|volume| &volume.node);
        let mut texts =
            [&self.name, &self.namespace, &self.labels].into_iter().chain(&self.cells).chain(node);
        texts.any(|text| text.to_lowercase().contains(word))
    }

    /// About how much memory it takes.
    pub fn size(&self) -> usize {
        let fields = [
            &self.name,
            &self.namespace,
            &self.uid,
            &self.labels,
            &self.refers_to,
            &self.referred_kind,
            &self.state.text,
        ];
        let texts = fields.into_iter().chain(&self.cells).chain(&self.owner_uids);
        let volume = self.volume.as_ref().map_or(0, |volume| volume.size());
        size_of::<Entry>()
            + volume
            + self.compressed_json.len()
            + texts.map(|text| text.len() + 32).sum::<usize>()
    }
}

/// A timestamp in Unix seconds; 0 without one.
pub fn seconds(timestamp: &Value) -> i64 {
    timestamp.as_str().and_then(clock::parse).map_or(0, |time| time.as_second())
}

fn change_time(object: &Value) -> i64 {
    // Scaling records no time, but the status that follows it does. A node's status is only its heartbeat.
    let managers = object.array_at("/metadata/managedFields").iter();
    let edits = managers.filter(|entry| object["kind"] != "Node" || entry["subresource"] != "status");
    let others = [
        &object["metadata"]["creationTimestamp"],
        &object["lastTimestamp"],
        &object["series"]["lastObservedTime"],
    ];
    edits.map(|entry| &entry["time"]).chain(others).map(seconds).max().unwrap_or(0)
}

/// A list or a map in a cell stays as the server wrote it.
fn decode_cell(cell: &RawValue) -> String {
    match serde_json::from_slice::<Option<String>>(cell.get().as_bytes()) {
        Ok(text) => shorten(&text.unwrap_or_default(), MAX_CELL_CHARACTERS),
        Err(_) => shorten(cell.get(), MAX_CELL_CHARACTERS),
    }
}

/// A value as text of a limited length, which says how much is missing.
pub fn abbreviate(value: &Value, max_characters: usize) -> String {
    let text = match value {
        Value::String(text) => text,
        Value::Null => return String::new(),
        other => &other.to_string(),
    };
    match text.chars().count().saturating_sub(max_characters) {
        0 => text.clone(),
        omitted => format!("{} ({omitted} more characters in the YAML)", shorten(text, max_characters)),
    }
}

pub fn shorten(text: &str, max_characters: usize) -> String {
    match text.char_indices().nth(max_characters) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}
