//! The result of the rules: an object's state and a tree of causes.
//!
//! This part also owns remedies, and how explanations are printed. It has no rule.

pub(crate) mod advice;
pub(crate) mod cause_kind;
pub(crate) mod culprit;
pub(crate) mod diff;
pub mod hazards;
pub(crate) mod remedy;
pub(crate) mod root_causes;
pub(crate) mod similar;
pub(crate) mod tree;
pub(crate) mod users;

use api_machinery::value_ext::ValueExt;
use serde_json::{Value, json};

use self::advice::Advice;
use self::cause_kind::CauseKind;
use self::culprit::ObjectName;
pub(crate) use self::culprit::object_label;
use self::remedy::{Command, Effect, Suggestion};
use crate::snapshot::unseen::Unseen;
use crate::text::Text;

/// A longer command is not suggested: nobody could check it before pasting it.
const MAX_COMMAND_BYTES: usize = 4 << 10;
/// A cause is compared with so many others to find its equal.
const MAX_MERGE_CANDIDATES: usize = 200;

/// How much a cause matters, in increasing order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Intended, in normal progress, or only background.
    Note,
    /// Something is wrong.
    Problem,
    /// Something that should serve does not.
    Outage,
}

impl Severity {
    /// Its name in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Severity::Note => "note",
            Severity::Problem => "problem",
            Severity::Outage => "outage",
        }
    }
}

/// Whether a cause is a problem.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Weight {
    #[default]
    Problem,
    Note,
    /// Switched off on purpose: a note, but a problem for whatever depends on it.
    Dormant,
    /// A problem if one of its underlying causes is. Without any it is dropped.
    Summary,
    /// Like a summary, but a note without any.
    Step,
}

/// One node in the tree of causes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cause {
    /// The objects concerned, if not the explained one: `Pod web-1`.
    pub objects: Vec<Text>,
    /// What it is, for code.
    pub kind: CauseKind,
    /// The problem.
    pub what: Text,
    /// Whether it is inferred, and could be wrong.
    pub is_guess: bool,
    /// What to do about it.
    pub fix: Option<Advice>,
    /// The command that does so.
    pub command: Option<Command>,
    /// The underlying causes.
    pub because: Vec<Cause>,
    pub(crate) weight: Weight,
    /// `what` without the alternatives that it lists, if it lists any.
    pub(crate) essence: Option<Text>,
    /// If set, this is a placeholder for the problems of these objects, if they have any.
    pub(crate) reference: Option<Reference>,
    /// The object whose own problem this is, if not that of the cause above it.
    pub(crate) culprit: Option<Box<ObjectName>>,
    /// Sets it apart from problems that its culprit may have at the same time.
    pub(crate) topic: Option<Box<str>>,
}

/// Objects that are not in the snapshot. A resource is named as for kubectl: `deployments.apps`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reference {
    /// An object that must exist and be healthy.
    Object { resource: String, namespace: String, name: String },
    /// An object that only has to exist.
    Existing { resource: String, namespace: String, name: String },
    /// The same, from a field of a kind without rules. It is dropped if its resource was guessed wrong.
    Mentioned { resource: String, namespace: String, name: String },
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
                if cause.weight != Weight::Summary || !cause.because.is_empty() {
                    causes.push(cause);
                }
            }
        }
    }
}

impl Cause {
    pub(crate) fn new(what: impl Into<Text>) -> Cause {
        Cause { what: what.into(), ..Cause::default() }
    }

    pub(crate) fn summary(what: impl Into<Text>, because: Vec<Cause>) -> Cause {
        Cause { weight: Weight::Summary, because, ..Cause::new(what) }
    }

    pub(crate) fn step(what: impl Into<Text>, because: Vec<Cause>) -> Cause {
        Cause { weight: Weight::Step, because, ..Cause::new(what) }
    }

    pub(crate) fn note(self) -> Cause {
        Cause { weight: Weight::Note, ..self }
    }

    pub(crate) fn dormant(self) -> Cause {
        Cause { weight: Weight::Dormant, ..self }
    }

    /// The cause as seen by a dependent object, for which whatever is dormant is a problem.
    pub(crate) fn required(self) -> Cause {
        let weight = if self.weight == Weight::Dormant { Weight::Problem } else { self.weight };
        Cause { weight, because: self.because.into_iter().map(Cause::required).collect(), ..self }
    }

    pub(crate) fn of_kind(self, kind: CauseKind) -> Cause {
        Cause { kind, ..self }
    }

    pub(crate) fn blame(self, culprit: ObjectName) -> Cause {
        Cause { culprit: Some(Box::new(culprit)), ..self }
    }

    pub(crate) fn topic(self, topic: &str) -> Cause {
        Cause { topic: Some(topic.into()), ..self }
    }

    /// Adds what exists in place of what is missing.
    pub(crate) fn listing(self, alternatives: Text) -> Cause {
        Cause { what: text!("{}; {}", self.what, alternatives), essence: Some(self.what), ..self }
    }

    /// Whether both state the same problem. The alternatives that they list may differ.
    pub fn states_same_problem(&self, other: &Cause) -> bool {
        self.essence.as_ref().unwrap_or(&self.what) == other.essence.as_ref().unwrap_or(&other.what)
    }

    pub(crate) fn pending_change(self) -> Cause {
        self.of_kind(CauseKind::PendingChange)
    }

    pub(crate) fn blocks_change(&self) -> bool {
        self.kind == CauseKind::PendingChange || self.because.iter().any(Cause::blocks_change)
    }

    /// Whether it is a placeholder for an object of this name, or leads to one.
    pub(crate) fn follows(&self, wanted: &str) -> bool {
        match &self.reference {
            Some(Reference::Object { name, .. } | Reference::Existing { name, .. }) => name == wanted,
            _ => self.because.iter().any(|cause| cause.follows(wanted)),
        }
    }

    /// Whether it is a problem that keeps the object from serving, unlike a certificate that has yet to expire.
    pub(crate) fn stops_service(&self) -> bool {
        self.is_problem()
            && !self.kind.spares_service()
            && (!self.is_summary() || self.because.iter().any(Cause::stops_service))
    }

    pub(crate) fn guess(self) -> Cause {
        Cause { is_guess: true, ..self }
    }

    pub(crate) fn command(self, effect: Effect, suggestion: impl Into<Suggestion>) -> Cause {
        let Suggestion { line, action } = suggestion.into();
        if line.arguments().concat().len() > MAX_COMMAND_BYTES {
            return self;
        }
        Cause { command: Some(Command { line, effect, action }), ..self }
    }

    /// Like [`Cause::command`], for one that changes `object`. Warns if somebody else will undo that.
    pub(crate) fn edit(self, object: &Value, effect: Effect, suggestion: Suggestion) -> Cause {
        match hazards::overwrite_warning(object) {
            Some(warning) => self.warn(warning).command(Effect::MayFix, suggestion),
            None => self.command(effect, suggestion),
        }
    }

    /// States what the fix costs.
    pub(crate) fn warn(self, consequence: &'static str) -> Cause {
        Cause { fix: self.fix.map(|fix| fix.after(consequence)), ..self }
    }

    /// Whether it is more than a note.
    pub fn is_problem(&self) -> bool {
        match self.weight {
            Weight::Problem => self.reference.is_none(),
            Weight::Summary | Weight::Step => self.because.iter().any(Cause::is_problem),
            Weight::Note | Weight::Dormant => false,
        }
    }

    /// Whether it only leads to the causes below it.
    pub fn is_summary(&self) -> bool {
        matches!(self.weight, Weight::Summary | Weight::Step)
    }

    /// The problem, which begins with "probably" if it is a guess.
    pub fn statement(&self) -> Text {
        if self.is_guess { text!("probably {}", self.what) } else { self.what.clone() }
    }

    /// The fix with its command. That ends the line, so that no punctuation is copied with it.
    pub fn remedy(&self) -> Option<String> {
        let fix = self.fix.as_ref()?.as_str();
        Some(match &self.command {
            Some(command) => format!("{}: {}", fix.trim_end_matches('.'), command.line),
            None => fix.to_owned(),
        })
    }

    /// The remedy, if the cause is a volume on a node that its pod cannot use. That consists of Skiff's words and of names.
    pub fn stranded_volume_remedy(&self) -> Option<Text> {
        if self.kind == CauseKind::StrandedVolume {
            self.remedy().map(|remedy| Text::own(&remedy))
        } else {
            None
        }
    }

    pub(crate) fn to_value(&self) -> Value {
        let command = self
            .command
            .as_ref()
            .map(|command| json!({"arguments": command.line.arguments(), "effect": command.effect.name()}));
        let mut value = json!({
            "objects": verbatim(&self.objects), "what": self.what.verbatim(), "guess": self.is_guess, "note": !self.is_problem(),
            "fix": self.remedy(), "command": command, "because": self.because.iter().map(Cause::to_value).collect::<Vec<_>>(),
        });

        if let Some(fields) = value.as_object_mut() {
            fields.retain(|_, field| !field.is_null() && *field != false && *field != json!([]));
        }
        value
    }

    fn select_cluster(&mut self, flags: &[String]) {
        if let Some(command) = &mut self.command {
            command.line = remedy::select_cluster(command.line.clone(), flags);
        }
        for cause in &mut self.because {
            cause.select_cluster(flags);
        }
    }

    pub(crate) fn fix(self, fix: impl Into<Advice>) -> Cause {
        Cause { fix: Some(fix.into()), ..self }
    }

    pub(crate) fn because(self, because: Vec<Cause>) -> Cause {
        Cause { because, ..self }
    }

    pub(crate) fn about(self, object: impl Into<Text>) -> Cause {
        Cause { objects: vec![object.into()], ..self }
    }
}

/// Whether a tree has a cause of this kind.
pub(crate) fn has_kind(causes: &[Cause], kind: CauseKind) -> bool {
    causes.iter().any(|cause| cause.kind == kind || has_kind(&cause.because, kind))
}

/// Whether a tree shows this message already. A quotation may have only its start.
pub(crate) fn quotes(causes: &[Cause], message: &str) -> bool {
    let start = message[..message.floor_char_boundary(200)].trim();
    !start.is_empty()
        && causes.iter().any(|cause| cause.what.contains(start) || quotes(&cause.because, start))
}

/// Merges causes that differ only in the objects concerned.
pub(crate) fn merge_causes(causes: Vec<Cause>) -> Vec<Cause> {
    let mut merged: Vec<Cause> = Vec::new();
    for cause in causes {
        let mut candidates = merged.iter_mut().take(MAX_MERGE_CANDIDATES);
        match candidates.find(|known| !known.objects.is_empty() && is_same_problem(known, &cause)) {
            Some(known) => known.objects.extend(cause.objects),
            None => merged.push(cause),
        }
    }
    merged
}

fn is_same_problem(one: &Cause, other: &Cause) -> bool {
    one.what == other.what
        && one.fix == other.fix
        && one.because == other.because
        && one.weight == other.weight
        && one.command == other.command
}

/// The state of an object and the causes of its problems.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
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
    pub state: Text,
    /// Whether it serves nothing, if it has a problem.
    pub is_down: bool,
    /// For a connection, the parts of the way that were checked.
    pub steps: Vec<Text>,
    /// Its problems, and notes.
    pub causes: Vec<Cause>,
    /// The resources that could not be read.
    pub unseen: Vec<Unseen>,
}

/// The states of an object without rules of its own.
pub(crate) const NO_PROBLEM: &str = "reports no problem";
pub(crate) const PROBLEM: &str = "has a problem";

impl Explanation {
    /// An explanation that only names its object.
    pub(crate) fn about(object: &Value) -> Explanation {
        Explanation {
            api_version: object.str_at("/apiVersion").to_owned(),
            kind: object.str_at("/kind").to_owned(),
            namespace: object.str_at("/metadata/namespace").to_owned(),
            name: object.str_at("/metadata/name").to_owned(),
            ..Explanation::default()
        }
    }

    /// Whether it has more than notes.
    pub fn has_problem(&self) -> bool {
        self.causes.iter().any(Cause::is_problem)
    }

    /// A guess is never an outage.
    pub fn severity(&self) -> Severity {
        if self.is_down && self.causes.iter().any(|cause| cause.stops_service() && !cause.is_guess) {
            Severity::Outage
        } else if self.has_problem() {
            Severity::Problem
        } else {
            Severity::Note
        }
    }

    /// Drops the causes that are stated in full by an earlier explanation, as a crash is by its workload and its Service.
    /// Returns whether a problem of its own is left.
    pub fn drop_causes_of(&mut self, earlier: &[Explanation]) -> bool {
        let others =
            earlier.iter().take(MAX_MERGE_CANDIDATES).filter(|other| other.namespace == self.namespace);
        let others = Vec::from_iter(others);
        drop_repeated(&mut self.causes, &others);
        self.has_problem()
    }

    /// Adds kubectl's flags that select the cluster to all commands.
    pub fn select_cluster(&mut self, flags: &[String]) {
        for cause in &mut self.causes {
            cause.select_cluster(flags);
        }
    }

    /// Adds causes that were found after the object's own.
    pub(crate) fn add_causes(&mut self, causes: impl IntoIterator<Item = Cause>) {
        self.causes.extend(causes);
        update_states(&mut self.causes);
        if self.state == NO_PROBLEM.into() && self.has_problem() {
            self.state = PROBLEM.into();
        }
    }

    /// Converts it to a cause in the explanation of an object in `namespace`.
    pub(crate) fn into_cause(self, namespace: &str) -> Cause {
        let other_namespace = if self.namespace == namespace { "" } else { &self.namespace };
        let label = object_label(&self.kind, other_namespace, &self.name);
        let culprit = self.object_name();
        Cause::summary(self.state, self.causes).about(label).blame(culprit)
    }

    /// The explained object.
    pub fn object_name(&self) -> ObjectName {
        ObjectName::new(&self.kind, &self.namespace, &self.name)
    }

    /// Converts it to an API object in the requested namespace.
    pub fn to_object(&self, requested: &str) -> Value {
        // Scripts take an empty list of causes for health.
        let problems = self.causes.iter().filter(|cause| cause.is_problem()).map(Cause::to_value);
        let notes = self.causes.iter().filter(|cause| !cause.is_problem()).map(Cause::to_value);
        let name = format!("{}.{}", self.kind.to_lowercase(), self.name);
        let unseen = Vec::from_iter(self.unseen.iter().map(Unseen::to_text));

        json!({
            "apiVersion": "why.skiff.dev/v1",
            "kind": "Explanation",
            "metadata": {"name": name, "namespace": requested},
            "object": {"apiVersion": self.api_version, "kind": self.kind, "namespace": self.namespace, "name": self.name},
            "state": self.state.verbatim(),
            "severity": if self.has_problem() { self.severity().name() } else { "none" },
            "causes": Vec::from_iter(problems),
            "notes": Vec::from_iter(notes),
            "steps": verbatim(&self.steps),
            "unseen": verbatim(&unseen),
            "cells": [text!("{}", name).line(), self.state.line(), self.brief_cause().line()],
            "text": self.to_string(),
        })
    }

    /// The first problem, and its root cause.
    fn brief_cause(&self) -> Text {
        let mut problems = self.causes.iter().filter(|cause| cause.is_problem());
        let mut chain = Vec::from_iter(problems.next());
        // A condition stands beside what it follows from.
        if chain.first().is_some_and(|first| first.because.is_empty()) {
            chain.extend(problems.find(|cause| cause.is_summary()));
        }
        while let Some(next) = chain.last().and_then(|cause| cause.because.first()) {
            chain.push(next);
        }
        match chain.as_slice() {
            [] => Text::default(),
            [only] => only.statement(),
            [first, .., root] => text!("{}: {}", first.statement(), root.statement()),
        }
    }
}

/// An object without conditions of its own has a problem if what it depends on has one.
fn update_states(causes: &mut [Cause]) {
    for cause in causes {
        if cause.what == NO_PROBLEM.into() && cause.is_problem() {
            cause.what = PROBLEM.into();
        }
        update_states(&mut cause.because);
    }
}

fn drop_repeated(causes: &mut Vec<Cause>, others: &[&Explanation]) {
    causes.retain_mut(|cause| {
        // Only the object's name makes two causes the same one.
        let is_repeated = |other: &&Explanation| {
            cause.objects == [object_label(&other.kind, "", &other.name)] || has_cause(&other.causes, cause)
        };
        if !cause.objects.is_empty() && others.iter().any(is_repeated) {
            return false;
        }

        drop_repeated(&mut cause.because, others);
        cause.weight != Weight::Summary || !cause.because.is_empty()
    });
}

fn has_cause(tree: &[Cause], wanted: &Cause) -> bool {
    tree.iter().any(|cause| {
        (cause.objects == wanted.objects && cause.what == wanted.what) || has_cause(&cause.because, wanted)
    })
}

fn verbatim(texts: &[Text]) -> Vec<String> {
    texts.iter().map(Text::verbatim).collect()
}

/// The state of an object and its problems.
pub(crate) type Diagnosis = (Text, Vec<Cause>);
