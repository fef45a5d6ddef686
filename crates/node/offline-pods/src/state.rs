//! What the node last heard from a server, and what the kubelet has reported since.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use api_machinery::literal_json;
use api_machinery::patch::strategic::PatchError;
use api_machinery::value_ext::ValueExt;
use offload::Mutex;
use serde_json::Value;
use tokio::sync::{mpsc, oneshot, watch};

use crate::files::{Objects, Record};
use crate::keys::{self, OWN_PODS, Role};
use crate::needs::Needs;
use crate::pods;

/// The resourceVersion of saved objects and lists.
pub(crate) const SAVED_VERSION: &str = "0";
/// A disk that hangs must not keep a pod from finishing.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// Who responds to the components.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// Requests wait.
    Undecided,
    /// The kubelet is served from the records. The kernel still has the packet rules of the previous agent, which are better
    /// than derived ones.
    KubeletAlone,
    /// All components are served from the records.
    NodeAlone,
    /// A server is back, and its endpoints are outdated until it has the kubelet's reports.
    NetworkAlone,
    Connected,
}

impl Mode {
    /// Whether a client is served from the records.
    pub fn is_alone(self, role: Role) -> bool {
        matches!(
            (self, role),
            (Mode::NodeAlone, _) | (Mode::KubeletAlone, Role::Kubelet) | (Mode::NetworkAlone, Role::Network)
        )
    }
}

/// How an entry differs from its file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Change {
    #[default]
    None,
    Minor,
    Vital,
}

#[derive(Default)]
pub(crate) struct Entry {
    pub objects: Objects,
    /// The server's revision of a list; `None` if it was loaded from the disk.
    pub revision: Option<u64>,
    pub change: Change,
    /// Each open watch has a clone.
    pub watches: Arc<()>,
}

#[derive(Default)]
pub(crate) struct State {
    pub entries: BTreeMap<String, Entry>,
    /// The pages so far of lists that have more, by their key and continue token.
    pub pages: BTreeMap<String, (String, Objects)>,
    /// The statuses that the kubelet has reported until the node has settled, by the pod's UID.
    pub reported: BTreeMap<String, Value>,
    /// Whether one of those has another address than the pod had.
    pub has_moved_pods: bool,
    /// Whether the start is over. From then on, the components deal with outages themselves.
    pub is_settled: bool,
    /// The UIDs of pods that have ended, although the server may not know yet.
    pub finished: BTreeSet<String>,
    /// The boot in which a server last listed the node's pods.
    pub listed_in_boot: String,
    pub is_revoked: bool,
}

pub(crate) fn parse(json: &str) -> Value {
    // Entries hold only what was encoded from a value.
    literal_json::from_slice(json.as_bytes()).unwrap_or_default()
}

pub(crate) fn name_of(object: &Value) -> String {
    format!("{}/{}", object.str_at("/metadata/namespace"), object.str_at("/metadata/name"))
}

/// Of a patch of a pod's status.
pub(crate) fn is_saved_copy(patch: &Value) -> bool {
    patch["metadata"]["resourceVersion"] == SAVED_VERSION
}

/// An object as it is saved: without the fields that change often and that no component needs.
pub(crate) fn reduce(key: &str, mut object: Value) -> (String, Arc<str>) {
    let remove = |parent: Option<&mut Value>, field: &str| parent?.as_object_mut()?.remove(field);
    remove(Some(&mut object), "kind");
    remove(Some(&mut object), "apiVersion");
    remove(object.get_mut("metadata"), "managedFields");
    if let Some(version) = object.pointer_mut("/metadata/resourceVersion") {
        *version = SAVED_VERSION.into();
    }

    if key.starts_with(keys::NODES) {
        remove(object.get_mut("status"), "images");
        for condition in
            object.pointer_mut("/status/conditions").and_then(Value::as_array_mut).into_iter().flatten()
        {
            remove(Some(condition), "lastHeartbeatTime");
        }
    }
    (name_of(&object), object.to_string().into())
}

fn classify_change(key: &str, old: Option<&Arc<str>>, new: Option<&Arc<str>>) -> Change {
    if old == new {
        return Change::None;
    }

    let is_vital = if key == OWN_PODS {
        let [old, new] = [old, new].map(|json| json.map(|json| parse(json)).unwrap_or_default());
        // A pod that is not saved changes no file.
        if !pods::is_resumed(&old) && !pods::is_resumed(&new) {
            return Change::None;
        }
        pods::is_vital_change(&old, &new)
    } else {
        // The access rules admit the addresses of all Nodes.
        keys::guards_access(key) || (key == keys::NODES && new.is_none())
    };
    if is_vital { Change::Vital } else { Change::Minor }
}

impl Entry {
    pub fn set(&mut self, key: &str, name: String, new: Option<Arc<str>>) {
        self.change = self.change.max(classify_change(key, self.objects.get(&name), new.as_ref()));
        match new {
            Some(new) => self.objects.insert(name, new),
            None => self.objects.remove(&name),
        };
    }

    pub fn replace(&mut self, key: &str, objects: Objects) {
        for name in self.objects.keys().chain(objects.keys()) {
            self.change = self.change.max(classify_change(key, self.objects.get(name), objects.get(name)));
        }
        self.objects = objects;
    }
}

impl State {
    pub fn values(&self, key: &str) -> Option<Vec<Value>> {
        Some(self.entries.get(key)?.objects.values().map(|json| parse(json)).collect())
    }

    /// The only object of an entry.
    pub fn object(&self, key: &str) -> Option<Value> {
        self.values(key)?.pop()
    }

    /// Whether a server has listed the node's pods to this process.
    pub fn has_current_pods(&self) -> bool {
        self.entries.get(OWN_PODS).is_some_and(|entry| entry.revision.is_some())
    }

    /// The pod `NAMESPACE/NAME`, unless it has another UID.
    pub fn own_pod(&self, name: &str, uid: &str) -> Option<Value> {
        let pod = parse(self.entries.get(OWN_PODS)?.objects.get(name)?);
        (pods::uid(&pod) == uid).then_some(pod)
    }

    fn own_pods_where(&self, is_wanted: &dyn Fn(&Value) -> bool) -> Objects {
        let mut objects = self.entries.get(OWN_PODS).map(|entry| entry.objects.clone()).unwrap_or_default();
        objects.retain(|_, json| is_wanted(&parse(json)));
        objects
    }

    /// The pods that a start without a server would run.
    pub fn resumed_pods(&self) -> Objects {
        self.own_pods_where(&|pod| pods::is_resumed(pod) && !self.finished.contains(pods::uid(pod)))
    }

    pub fn needs_of(&self, pods: &Objects) -> Needs {
        let mut needs = Needs::default();
        for json in pods.values() {
            needs.add(json, &|path| self.object(path));
        }
        needs
    }

    /// Forgets what no pod needs, or will need once it has started.
    pub fn prune(&mut self) {
        let needs = self.needs_of(&self.own_pods_where(&|pod| !pods::is_terminal(pod)));
        self.entries.retain(|key, entry| needs.contains(key) || Arc::strong_count(&entry.watches) > 1);

        let pods = self.values(OWN_PODS).unwrap_or_default();
        self.finished.retain(|uid| pods.iter().any(|pod| pods::uid(pod) == uid));
    }
}

/// A request to save all vital changes now.
pub(crate) type Flush = oneshot::Sender<()>;

/// What the clients and the tasks share.
pub(crate) struct Shared {
    pub node: String,
    pub boot: String,
    /// Whether the machine has booted since a server last listed its pods, as of this agent's start.
    pub has_rebooted: bool,
    pub state: Mutex<State>,
    /// Notified after each change of the state.
    pub changes: watch::Sender<()>,
    pub mode: watch::Sender<Mode>,
    flushes: mpsc::UnboundedSender<Flush>,
}

impl Shared {
    pub fn new(node: &str, boot: String, saved: Vec<Record>) -> (Self, mpsc::UnboundedReceiver<Flush>) {
        let mut state = State::default();
        for Record { key, boot, objects } in saved {
            if key == OWN_PODS {
                state.listed_in_boot = boot;
            }
            state.entries.insert(key, Entry { objects, ..Entry::default() });
        }

        state.is_settled = state.resumed_pods().is_empty();
        let mode = if state.is_settled { Mode::Connected } else { Mode::Undecided };
        let (flushes, receiver) = mpsc::unbounded_channel();
        let shared = Self {
            node: node.to_owned(),
            has_rebooted: state.listed_in_boot != boot,
            boot,
            state: Mutex::new(state),
            changes: watch::Sender::new(()),
            mode: watch::Sender::new(mode),
            flushes,
        };
        (shared, receiver)
    }

    pub fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let result = change(&mut self.state.lock());
        self.changes.send_replace(());
        result
    }

    /// Saves a single object or a token.
    pub fn set_object(&self, key: &str, object: Value) {
        self.update(|state| {
            if !state.is_revoked {
                state.entries.entry(key.to_owned()).or_default().replace(key, [reduce(key, object)].into());
            }
        });
    }

    /// Notes the kubelet's patch of a status, whether or not a server gets it, and returns the pod as the kubelet sees it.
    /// `None` if the pod is unknown, or the node has settled.
    pub fn note_report(&self, name: &str, patch: &Value) -> Result<Option<Value>, PatchError> {
        let uid = pods::uid(patch);
        let mut state = self.state.lock();
        if state.is_settled {
            return Ok(None);
        }
        let Some(mut pod) = state.own_pod(name, uid) else { return Ok(None) };

        // The patch of a saved copy builds on the earlier ones, and any other on what the server has.
        let old = match state.reported.get(uid) {
            Some(reported) if is_saved_copy(patch) => reported,
            _ => &pod["status"],
        };
        let new = pods::patch_status(old, patch)?;
        let has_moved = new["podIP"] != old["podIP"];
        state.has_moved_pods |= has_moved;
        state.reported.insert(uid.to_owned(), new.clone());
        drop(state);
        self.changes.send_replace(());

        // The kernel's rules are outdated without a boot too, as after `skiff stop`.
        self.mode.send_if_modified(|mode| {
            let needs_rules = has_moved && *mode == Mode::KubeletAlone;
            if needs_rules {
                *mode = Mode::NodeAlone;
            }
            needs_rules
        });

        pod["status"] = new;
        Ok(Some(pod))
    }

    /// Returns once a power cut cannot bring the pod back.
    pub async fn finish(&self, uid: &str) {
        self.update(|state| {
            let is_saved = state.resumed_pods().values().any(|json| pods::uid(&parse(json)) == uid);
            state.finished.insert(uid.to_owned());
            if is_saved && let Some(entry) = state.entries.get_mut(OWN_PODS) {
                entry.change = Change::Vital;
            }
        });
        self.flush().await;
    }

    /// Returns once the vital changes are on the disk. The saver reports its failures, and saves once more at shutdown.
    pub async fn flush(&self) {
        let (flush, done) = oneshot::channel();
        if self.flushes.send(flush).is_ok() && tokio::time::timeout(FLUSH_TIMEOUT, done).await.is_err() {
            tracing::warn!("timed out saving the pods for a start without a server");
        }
    }

    /// Erases everything, and records nothing more.
    pub async fn revoke(&self) {
        self.mode.send_replace(Mode::Connected);
        self.update(|state| *state = State { is_revoked: true, is_settled: true, ..State::default() });
        self.flush().await;
    }
}
