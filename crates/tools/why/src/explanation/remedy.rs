//! The commands that explanations suggest.

use api_machinery::shell::ShellCommand;
use api_machinery::value_ext::ValueExt;
use serde_json::{Value, json};

/// What a command does about a cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// It removes the cause.
    Fixes,
    /// It changes something, and the user must judge whether that is right.
    MayFix,
    /// It only prints.
    Inspects,
}

impl Effect {
    /// Its name in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Effect::Fixes => "fixes",
            Effect::MayFix => "mayFix",
            Effect::Inspects => "inspects",
        }
    }
}

/// A command of `kubectl`, `skiff` or `helm`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Command {
    /// It names the namespace and, once [selected](crate::Explanation::select_cluster), the context.
    pub line: ShellCommand,
    /// What it does.
    pub effect: Effect,
    /// The same for a program, if the command is one of the common ones.
    pub action: Option<Box<Action>>,
}

/// What a command does to one object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Action {
    /// The operation.
    pub verb: Verb,
    /// The object's API version. It may be empty for a built-in kind.
    pub api_version: String,
    /// Its kind.
    pub kind: String,
    /// Its namespace; empty without one.
    pub namespace: String,
    /// Its name.
    pub name: String,
}

/// An operation on an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verb {
    /// A strategic merge patch, or the operations of a JSON patch.
    Patch(Value),
    /// Replaces a workload's pods.
    Restart,
    /// Goes back to this revision of a workload.
    RollBack(u64),
    /// Goes on with a paused rollout.
    ResumeRollout,
    /// Sets a workload's replicas.
    Scale(u32),
    /// Lets pods onto a node.
    Uncordon,
    /// Deletes a pod.
    DeletePod,
    /// Undoes the update with this revision in the history.
    Revert(u64),
    /// Undoes the deletion with this revision.
    Recreate(u64),
    /// Shows the log of a pod's container.
    Logs {
        /// Its name.
        container: String,
        /// Whether the run before the current one is meant.
        is_previous: bool,
    },
    /// Explains the object.
    Explain,
}

/// A command whose effect depends on the cause.
pub(crate) struct Suggestion {
    pub line: ShellCommand,
    pub action: Option<Box<Action>>,
}

impl From<ShellCommand> for Suggestion {
    fn from(line: ShellCommand) -> Suggestion {
        Suggestion { line, action: None }
    }
}

/// The command and the action come from one value, so that they do the same.
pub(crate) fn suggest(verb: Verb, object: &Value) -> Suggestion {
    let name = object.str_at("/metadata/name");
    let namespace = object.str_at("/metadata/namespace");
    let line = match &verb {
        Verb::Patch(patch) => {
            let line = on("kubectl patch", object).option("-p", &patch.to_string());
            if patch.is_array() { line.flag("--type=json") } else { line }
        }
        Verb::Restart => on("kubectl rollout restart", object),
        Verb::RollBack(revision) => {
            on("kubectl rollout undo", object).flag(&format!("--to-revision={revision}"))
        }
        Verb::ResumeRollout => on("kubectl rollout resume", object),
        Verb::Scale(replicas) => on("kubectl scale", object).flag(&format!("--replicas={replicas}")),
        Verb::Uncordon => ShellCommand::new("kubectl uncordon").operand(name),
        Verb::DeletePod => ShellCommand::new("kubectl delete pod").operand(name).in_namespace(namespace),
        Verb::Revert(revision) | Verb::Recreate(revision) => {
            on("skiff history", object).flag("--revert").flag(&format!("--change={revision}"))
        }
        Verb::Logs { container, is_previous } => {
            let line = ShellCommand::new("kubectl logs")
                .operand(name)
                .option("-c", container)
                .in_namespace(namespace);
            if *is_previous { line.flag("--previous") } else { line }
        }
        Verb::Explain => on("skiff why", object),
    };

    let action = Action {
        verb,
        api_version: object.str_field("apiVersion").to_owned(),
        kind: object.str_field("kind").to_owned(),
        namespace: namespace.to_owned(),
        name: name.to_owned(),
    };
    Suggestion { line, action: Some(Box::new(action)) }
}

/// A command that acts on an object as `KIND/NAME`.
fn on(program: &'static str, object: &Value) -> ShellCommand {
    let mut kind = object.str_field("kind").to_lowercase();
    // A custom kind may have the name of a built-in one.
    if let Some((group, _)) = object.str_field("apiVersion").split_once('/')
        && group.contains('.')
        && !group.ends_with(".k8s.io")
    {
        kind = format!("{kind}.{group}");
    }

    let name = object.str_at("/metadata/name");
    ShellCommand::new(program)
        .operand(&format!("{kind}/{name}"))
        .in_namespace(object.str_at("/metadata/namespace"))
}

/// A strategic merge patch, or the operations of a JSON patch.
pub(crate) fn patch(object: &Value, patch: &Value) -> Suggestion {
    suggest(Verb::Patch(patch.clone()), object)
}

/// Sets one field, also in a list that a strategic merge patch would replace or merge by the wrong key.
pub(crate) fn set_field(object: &Value, pointer: &str, value: Value) -> Suggestion {
    // By the time that it is pasted, the index may be another item's, or the list that it creates may exist.
    let parent = pointer.rsplit_once('/').map_or("", |(parent, _)| parent);
    let needs_test = value.is_array() || parent.split('/').any(|step| step.parse::<usize>().is_ok());

    let mut operations = Vec::new();
    if needs_test {
        operations.push(json!({"op": "test", "path": parent, "value": object.pointer(parent)}));
    }
    operations.push(json!({"op": "add", "path": pointer, "value": value}));
    patch(object, &operations.into())
}

/// Adds kubectl's flags that select a cluster.
pub fn select_cluster(mut line: ShellCommand, flags: &[String]) -> ShellCommand {
    let is_helm = matches!(line.arguments()[..], ["helm", ..] | ["env", _, "helm", ..]);
    for flag in flags {
        line = match flag.strip_prefix("--context=") {
            Some(context) if is_helm => line.flag(&format!("--kube-context={context}")),
            _ => line.flag(flag),
        };
    }
    line
}
