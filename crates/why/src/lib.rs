//! Why an object does not do what its owner expects: the whole chain of causes in words that a newcomer understands, and what
//! would mend it.
//!
//! The rules are pure functions of what the API shows (a [`World`]); [`ask`] reads that with the rights of whoever asks, so an
//! answer tells nobody what they may not see. They need nothing of a cluster but the usual API. Deliberately absent: mending
//! anything.

mod ask;
mod claims;
mod containers;
mod endings;
mod network_policies;
mod placement;
mod pods;
mod refusals;
mod resource_claims;
mod services;
pub mod terminal;
mod text;
mod workloads;
mod world;

use serde::Serialize;
use serde_json::{Value, json};

pub use ask::{Error, Question, ask, troubled};
pub use network_policies::NetworkView;
pub use resource_claims::DraView;
pub use world::World;

/// Something that stands in an object's way.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Cause {
    /// What this is about, if not the object itself: `Pod web-1`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub objects: Vec<String>,
    /// What is the matter.
    pub what: String,
    /// What would mend it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fix: Option<String>,
    /// What that comes from in turn.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub because: Vec<Cause>,
}

impl Cause {
    fn new(what: impl Into<String>) -> Cause {
        Cause { what: what.into(), ..Cause::default() }
    }

    fn fix(self, fix: impl Into<String>) -> Cause {
        Cause { fix: Some(fix.into()), ..self }
    }

    fn because(self, because: Vec<Cause>) -> Cause {
        Cause { because, ..self }
    }

    fn about(self, object: impl Into<String>) -> Cause {
        Cause { objects: vec![object.into()], ..self }
    }
}

/// Causes that are the same but for whom they concern become one.
fn merged(causes: Vec<Cause>) -> Vec<Cause> {
    let mut merged: Vec<Cause> = Vec::new();
    for cause in causes {
        let same = |known: &&mut Cause| {
            (&known.what, &known.fix, &known.because) == (&cause.what, &cause.fix, &cause.because)
                && !known.objects.is_empty()
        };
        match merged.iter_mut().find(same) {
            Some(known) => known.objects.extend(cause.objects),
            None => merged.push(cause),
        }
    }
    merged
}

/// What there is to say about an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    /// Its API version.
    pub api_version: String,
    /// Its kind.
    pub kind: String,
    /// Its namespace; empty without one.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// How it is, in a few words.
    pub state: String,
    /// What stands in its way; nothing if all is well.
    pub causes: Vec<Cause>,
    /// What could not be looked at, for want of rights.
    pub unseen: Vec<String>,
}

impl Explanation {
    /// The same as an object of the API, in the namespace that was asked about.
    pub fn to_object(&self, asked: &str) -> Value {
        json!({
            "apiVersion": "why.skiff.dev/v1",
            "kind": "Explanation",
            "metadata": {"name": format!("{}.{}", self.kind.to_lowercase(), self.name), "namespace": asked},
            "object": {"apiVersion": self.api_version, "kind": self.kind, "namespace": self.namespace, "name": self.name},
            "state": self.state,
            "causes": self.causes,
            "unseen": self.unseen,
            "text": self.to_string(),
        })
    }
}

/// Explains an object.
pub fn explain(world: &World, object: &Value) -> Explanation {
    let text = |pointer: &str| object.pointer(pointer).and_then(Value::as_str).unwrap_or_default().to_owned();
    let (state, mut causes) = match endings::of(world, object) {
        Some(ending) => ("is being deleted".to_owned(), vec![ending]),
        None => by_kind(world, object),
    };
    causes.extend(network_policies::causes(&world.network, object));
    Explanation {
        api_version: text("/apiVersion"),
        kind: text("/kind"),
        namespace: text("/metadata/namespace"),
        name: text("/metadata/name"),
        state,
        causes: merged(causes),
        unseen: world.unseen.clone(),
    }
}

/// How an object is, and what stands in its way.
type Verdict = (String, Vec<Cause>);

fn by_kind(world: &World, object: &Value) -> Verdict {
    let text = |field: &str| object[field].as_str().unwrap_or_default();
    let group = text("apiVersion").rsplit_once('/').map_or("", |(group, _)| group);
    let known = match (group, text("kind")) {
        ("", "Pod") => world::typed(object).map(|pod| pods::verdict(world, &pod)),
        ("", "PersistentVolumeClaim") => world::typed(object).map(|claim| claims::verdict(world, &claim)),
        ("", "Service") => world::typed(object).map(|service| services::verdict(world, &service)),
        ("", "Node") => world::typed(object).map(|node| pods::node(&node)),
        ("networking.k8s.io", "Ingress") => Some(services::ingress(world, object)),
        ("apps", "Deployment" | "ReplicaSet" | "StatefulSet" | "DaemonSet")
        | ("", "ReplicationController")
        | ("batch", "Job" | "CronJob") => Some(workloads::verdict(world, object)),
        _ => None,
    };
    known.unwrap_or_else(|| conditions(world, object))
}

/// What is said of any object, also of kinds that nobody here knows: conditions that tell of trouble, and warnings.
fn conditions(world: &World, object: &Value) -> Verdict {
    const GOOD: [&str; 10] = [
        "Ready",
        "Available",
        "Established",
        "NamesAccepted",
        "Accepted",
        "Programmed",
        "Synced",
        "Healthy",
        "Succeeded",
        "ScalingActive",
    ];
    const BAD: [&str; 4] = ["Failed", "Degraded", "Stalled", "Denied"];
    let mut causes = Vec::new();
    for condition in object.pointer("/status/conditions").and_then(Value::as_array).into_iter().flatten() {
        let text = |field: &str| condition[field].as_str().unwrap_or_default();
        let (kind, status) = (text("type"), text("status"));
        if (GOOD.contains(&kind) && status == "False") || (BAD.contains(&kind) && status == "True") {
            let said = [text("reason"), text("message")].into_iter().filter(|said| !said.is_empty());
            let said = said.collect::<Vec<_>>().join(": ");
            causes.push(Cause::new(format!("its condition {kind} is {status}: {said}")));
        }
    }
    if causes.is_empty() {
        let uid = object.pointer("/metadata/uid").and_then(Value::as_str).unwrap_or_default();
        causes.extend(world.warning(uid, |_| true).map(|event| Cause::new(world::said(event))));
    }
    let state = if causes.is_empty() { "says nothing of any trouble" } else { "is in trouble" };
    (state.to_owned(), causes)
}

impl std::fmt::Display for Explanation {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        text::write(self, out)
    }
}
