//! Priority: resolves a pod's PriorityClass, allows at most one default class, and protects the system classes from
//! deletion.

use api_machinery::meta;
use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use super::{forbidden, is_core_resource};
use crate::types::{AdmissionRequest, Lookup, Operation};

const GROUP: &str = "scheduling.k8s.io";
const CLASSES: &str = "priorityclasses";
const PREEMPT: &str = "PreemptLowerPriority";
const SYSTEM_CLASSES: [&str; 2] = ["system-node-critical", "system-cluster-critical"];

/// Resolves the class of a new pod; an update that leaves priority out keeps it.
pub async fn admit(lookup: &dyn Lookup, request: &mut AdmissionRequest<'_>) -> Result<(), ApiError> {
    if !is_core_resource(request, "pods", "") {
        return Ok(());
    }

    match request.operation {
        Operation::Create => admit_new_pod(lookup, request).await,
        Operation::Update => {
            if let (Some(pod), Some(old)) = (request.object.as_deref_mut(), request.old) {
                preserve_priority(pod, old);
            }
            Ok(())
        }
        Operation::Delete | Operation::Connect => Ok(()),
    }
}

/// Admission sets these fields and they are immutable, so a client that omits them would fail validation. Upstream's
/// `admitPod` restores them too.
fn preserve_priority(pod: &mut Value, old: &Value) {
    let Some(spec) = pod.get_mut("spec") else { return };
    for field in ["priority", "preemptionPolicy"] {
        let stored = &old["spec"][field];
        if spec[field].is_null() && !stored.is_null() {
            spec[field] = stored.clone();
        }
    }
}

struct ResolvedPriority {
    name: String,
    priority: i64,
    policy: String,
}

async fn admit_new_pod(lookup: &dyn Lookup, request: &mut AdmissionRequest<'_>) -> Result<(), ApiError> {
    let Some(spec) = request.object.as_deref().and_then(|pod| pod.get("spec")) else { return Ok(()) };
    let requested = spec.str_field("priorityClassName").to_owned();
    let given = spec.get("priority").and_then(Value::as_i64);
    let given_policy = spec.get("preemptionPolicy").and_then(Value::as_str).map(str::to_owned);

    let Some(resolved) = resolve_priority(lookup, &requested).await? else {
        return Err(forbidden(request, format_args!("no PriorityClass with name {requested} was found")));
    };

    if let Some(given) = given.filter(|given| *given != resolved.priority) {
        return Err(forbidden(
            request,
            format_args!(
                "the integer value of priority ({given}) must not be provided in pod spec; priority admission controller computed {} from the given PriorityClass name",
                resolved.priority
            ),
        ));
    }
    if let Some(given_policy) = given_policy.filter(|given| *given != resolved.policy) {
        return Err(forbidden(
            request,
            format_args!(
                "the string value of PreemptionPolicy ({given_policy}) must not be provided in pod spec; priority admission controller computed {} from the given PriorityClass name",
                resolved.policy
            ),
        ));
    }

    let Some(spec) = request.object.as_deref_mut().and_then(|pod| pod.get_mut("spec")) else { return Ok(()) };
    if !resolved.name.is_empty() {
        spec["priorityClassName"] = resolved.name.into();
    }
    spec["priority"] = resolved.priority.into();
    spec["preemptionPolicy"] = resolved.policy.into();
    Ok(())
}

/// The named class or else the default; `None` if the named one does not exist.
async fn resolve_priority(
    lookup: &dyn Lookup,
    requested: &str,
) -> Result<Option<ResolvedPriority>, ApiError> {
    let class = if requested.is_empty() {
        default_class(lookup).await?
    } else {
        let found = lookup.get(GROUP, CLASSES, "", requested).await?;
        if found.is_none() {
            return Ok(None);
        }
        found
    };
    let Some(class) = class else {
        return Ok(Some(ResolvedPriority { name: String::new(), priority: 0, policy: PREEMPT.to_owned() }));
    };

    let policy = class.str_field("preemptionPolicy");
    Ok(Some(ResolvedPriority {
        name: meta::name(&class).to_owned(),
        priority: class.get("value").and_then(Value::as_i64).unwrap_or(0),
        policy: if policy.is_empty() { PREEMPT } else { policy }.to_owned(),
    }))
}

/// The default class. If a race created several, the one with the lowest value, as in upstream's `getDefaultPriorityClass`.
async fn default_class(lookup: &dyn Lookup) -> Result<Option<std::sync::Arc<Value>>, ApiError> {
    let classes = lookup.scan(GROUP, CLASSES, None, "\"globalDefault\":true").await?;
    let defaults = classes.flatten().filter(|class| class.get("globalDefault") == Some(&Value::Bool(true)));
    Ok(defaults.min_by_key(|class| class.get("value").and_then(Value::as_i64)))
}

/// There is one default class at most, and the system's are not deleted.
pub async fn validate(lookup: &dyn Lookup, request: &AdmissionRequest<'_>) -> Result<(), ApiError> {
    if request.resource.group != GROUP || request.resource.plural != CLASSES {
        return Ok(());
    }

    let is_system_class = request.old.is_some_and(|class| SYSTEM_CLASSES.contains(&meta::name(class)));
    if request.operation == Operation::Delete && is_system_class {
        return Err(forbidden(request, "this is a system priority class and cannot be deleted"));
    }

    let is_write = matches!(request.operation, Operation::Create | Operation::Update);
    let is_default = request.object.as_deref().is_some_and(|class| class["globalDefault"] == true);
    if !is_write || !is_default {
        return Ok(());
    }

    let Some(current) = default_class(lookup).await? else { return Ok(()) };
    let name = meta::name(&current);
    if request.operation == Operation::Update && name == super::object_name(request) {
        return Ok(());
    }
    let why = format!("PriorityClass {name} is already marked as default. Only one default can exist");
    Err(forbidden(request, why))
}

#[cfg(test)]
mod tests {
    use super::super::testing::{Objects, Write, resource};
    use super::*;
    use api_machinery::resource::Scope;
    use serde_json::json;

    fn class(name: &str, value: i64, default: bool) -> (&'static str, &'static str, Value) {
        let class = json!({
            "metadata": {"name": name}, "value": value, "globalDefault": default, "preemptionPolicy": "Never",
        });
        (GROUP, CLASSES, class)
    }

    #[tokio::test]
    async fn classes_are_resolved() {
        let none = Objects::of(&[]);
        let some = Objects::of(&[class("high", 1000, false), class("usual", 10, true)]);
        let table = [
            (&none, json!({}), Ok(json!({"priority": 0, "preemptionPolicy": PREEMPT}))),
            (
                &some,
                json!({}),
                Ok(json!({"priorityClassName": "usual", "priority": 10, "preemptionPolicy": "Never"})),
            ),
            (
                &some,
                json!({"priorityClassName": "high", "priority": 1000}),
                Ok(json!({"priorityClassName": "high", "priority": 1000, "preemptionPolicy": "Never"})),
            ),
            (
                &some,
                json!({"preemptionPolicy": ""}),
                Err(
                    "the string value of PreemptionPolicy () must not be provided in pod spec; priority admission controller computed Never from the given PriorityClass name",
                ),
            ),
            (&some, json!({"priorityClassName": "x"}), Err("no PriorityClass with name x was found")),
            (
                &some,
                json!({"priorityClassName": "high", "priority": 7}),
                Err(
                    "the integer value of priority (7) must not be provided in pod spec; priority admission controller computed 1000 from the given PriorityClass name",
                ),
            ),
        ];
        for (lookup, spec, want) in table {
            let pod = json!({"metadata": {"name": "p"}, "spec": spec});
            let pods = resource("", "Pod", "pods", Scope::Namespaced);
            let mut write = Write::new(Operation::Create, pods, "a", Some(pod), None);
            let result = admit(&**lookup, &mut write.request()).await;
            match (result, want) {
                (Ok(()), Ok(want)) => assert_eq!(write.object.expect("still there")["spec"], want),
                (Err(error), Err(want)) => {
                    assert_eq!(error.message(), format!("pods \"p\" is forbidden: {want}"))
                }
                (result, want) => panic!("{result:?} instead of {want:?}"),
            }
        }
    }

    #[tokio::test]
    async fn one_default_class_and_protected_system_classes() {
        let lookup = Objects::of(&[class("usual", 10, true)]);
        for (operation, name, refused) in [
            (Operation::Create, "other", true),
            (Operation::Update, "usual", false),
            (Operation::Update, "other", true),
        ] {
            let object = json!({"metadata": {"name": name}, "value": 1, "globalDefault": true});
            let classes = resource(GROUP, "PriorityClass", CLASSES, Scope::Cluster);
            let mut write = Write::new(operation, classes, "", Some(object), None);
            let result = validate(&*lookup, &write.request()).await;
            assert_eq!(result.is_err(), refused, "{operation:?} {name}");
        }
        for (name, refused) in
            [("usual", false), ("system-node-critical", true), ("system-cluster-critical", true)]
        {
            let old = json!({"metadata": {"name": name}, "value": 1});
            let classes = resource(GROUP, "PriorityClass", CLASSES, Scope::Cluster);
            let mut write = Write::new(Operation::Delete, classes, "", None, Some(old));
            assert_eq!(validate(&*lookup, &write.request()).await.is_err(), refused, "{name}");
        }
    }
}
