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
pub(crate) fn merged(causes: Vec<Cause>) -> Vec<Cause> {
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

impl Explanation {
    /// Converts it to an API object in the requested namespace.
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

/// The state of an object and its problems.
pub(crate) type Diagnosis = (String, Vec<Cause>);
