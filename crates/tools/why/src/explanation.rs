//! The result of the rules: an object's state and a tree of causes.

use serde::Serialize;
use serde_json::{Value, json};

/// One node in the tree of causes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Cause {
    /// The objects concerned, if not the explained one: `Pod web-1`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub objects: Vec<String>,
    /// The problem.
    pub what: String,
    /// A suggested fix.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fix: Option<String>,
    /// The underlying causes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub because: Vec<Cause>,
    /// If set, this is a placeholder for the problems of these objects, if they have any.
    #[serde(skip)]
    pub(crate) reference: Option<Reference>,
}

/// Objects that are not in the snapshot. A resource is named as for kubectl: `deployments.apps`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reference {
    /// An object that must exist and be healthy.
    Object { resource: String, namespace: String, name: String },
    /// An object that only has to exist.
    Existing { resource: String, namespace: String, name: String },
    /// All objects of a resource in a namespace.
    All { resource: String, namespace: String },
    /// The Service of the admission webhook with this name.
    Webhook(String),
}

impl Reference {
    pub fn object(resource: &str, namespace: &str, name: &str) -> Cause {
        Cause::from(Self::Object {
            resource: resource.into(),
            namespace: namespace.into(),
            name: name.into(),
        })
    }

    pub fn existing(resource: &str, namespace: &str, name: &str) -> Cause {
        Cause::from(Self::Existing {
            resource: resource.into(),
            namespace: namespace.into(),
            name: name.into(),
        })
    }

    pub fn all(resource: &str, namespace: &str) -> Cause {
        Cause::from(Self::All { resource: resource.into(), namespace: namespace.into() })
    }
}

impl From<Reference> for Cause {
    fn from(reference: Reference) -> Self {
        Cause { reference: Some(reference), ..Cause::default() }
    }
}

/// Replaces each placeholder in a tree with any number of causes.
pub(crate) fn replace_placeholders(
    causes: &mut Vec<Cause>,
    replacement: &mut impl FnMut(Reference) -> Vec<Cause>,
) {
    for mut cause in std::mem::take(causes) {
        match cause.reference.take() {
            Some(reference) => causes.extend(replacement(reference)),
            None => {
                replace_placeholders(&mut cause.because, replacement);
                causes.push(cause);
            }
        }
    }
}

impl Cause {
    pub(crate) fn new(what: impl Into<String>) -> Cause {
        Cause { what: what.into(), ..Cause::default() }
    }

    pub(crate) fn fix(self, fix: impl Into<String>) -> Cause {
        Cause { fix: Some(fix.into()), ..self }
    }

    pub(crate) fn because(self, because: Vec<Cause>) -> Cause {
        Cause { because, ..self }
    }

    pub(crate) fn about(self, object: impl Into<String>) -> Cause {
        Cause { objects: vec![object.into()], ..self }
    }
}

/// Merges causes that differ only in the objects concerned.
pub(crate) fn merge_causes(causes: Vec<Cause>) -> Vec<Cause> {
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

/// The state of an object and the causes of its problems.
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
    /// A short description of its state.
    pub state: String,
    /// Its problems; empty if it is healthy.
    pub causes: Vec<Cause>,
    /// The resources that could not be read.
    pub unseen: Vec<String>,
}

/// The states of an object without rules of its own.
pub(crate) const NO_PROBLEM: &str = "reports no problem";
pub(crate) const PROBLEM: &str = "has a problem";

impl Explanation {
    /// Adds causes that were found after the object's own.
    pub(crate) fn add_causes(&mut self, causes: impl IntoIterator<Item = Cause>) {
        self.causes.extend(causes);
        if self.state == NO_PROBLEM && !self.causes.is_empty() {
            self.state = PROBLEM.to_owned();
        }
    }

    /// Converts it to a cause in the explanation of an object in `namespace`.
    pub(crate) fn into_cause(self, namespace: &str) -> Cause {
        let label = object_label(
            &self.kind,
            if self.namespace == namespace { "" } else { &self.namespace },
            &self.name,
        );
        Cause::new(self.state).about(label).because(self.causes)
    }

    /// Converts it to an API object in the requested namespace.
    pub fn to_object(&self, requested: &str) -> Value {
        json!({
            "apiVersion": "why.skiff.dev/v1",
            "kind": "Explanation",
            "metadata": {"name": format!("{}.{}", self.kind.to_lowercase(), self.name), "namespace": requested},
            "object": {"apiVersion": self.api_version, "kind": self.kind, "namespace": self.namespace, "name": self.name},
            "state": self.state,
            "causes": self.causes,
            "unseen": self.unseen,
            "text": self.to_string(),
        })
    }
}

/// How a cause names an object: `Service shop/web`.
pub(crate) fn object_label(kind: &str, namespace: &str, name: &str) -> String {
    if namespace.is_empty() { format!("{kind} {name}") } else { format!("{kind} {namespace}/{name}") }
}

/// The state of an object and its problems.
pub(crate) type Diagnosis = (String, Vec<Cause>);
