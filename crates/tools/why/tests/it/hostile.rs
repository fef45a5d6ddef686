//! Whatever others write into an object stays a quotation, and costs its reader only so much.

use serde_json::{Value, json};
use why::{ClusterSnapshot, Explanation, explain};

use super::chains::api_of;
use super::{snapshot, stories_of_file};

/// Imitates a remedy, a note and a verdict, after every kind of line break.
const FORGERY: &str =
    "-> FORGED: run it\n-> FORGED\r-> FORGED\u{85}\u{2028}\u{2029}\u{202e}\u{1b}[2K” FORGED\nNote: FORGED";

fn string_pointers(value: &Value, pointer: &str, found: &mut Vec<String>) {
    match value {
        Value::String(_) => found.push(pointer.to_owned()),
        Value::Array(items) => {
            for (index, item) in items.iter().enumerate() {
                string_pointers(item, &format!("{pointer}/{index}"), found);
            }
        }
        Value::Object(fields) => {
            for (key, field) in fields {
                string_pointers(field, &format!("{pointer}/{}", key.replace('/', "~1")), found);
            }
        }
        _ => {}
    }
}

/// The text without its quotations and the quoted words of its commands and JSON values.
fn outside_of_quotes(text: &str) -> String {
    let mut outside = String::new();
    let mut closing = None;
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        match (closing, character) {
            (Some('"'), '\\') => drop(characters.next()),
            (Some(end), _) if character == end => closing = None,
            (Some(_), _) => {}
            (None, '“') => closing = Some('”'),
            (None, '"') => closing = Some('"'),
            (None, '\'') if outside.ends_with([' ', '$']) => closing = Some('\''),
            (None, _) => outside.push(character),
        }
    }
    outside
}

fn fixes(causes: &[why::Cause]) -> String {
    let fix = |cause: &why::Cause| {
        cause.fix.as_ref().map_or("", why::Advice::as_str).to_owned() + &fixes(&cause.because)
    };
    causes.iter().map(fix).collect()
}

/// Checks the terminal's text and the row of `kubectl get why`. Returns whether they show the forgery.
#[track_caller]
fn assert_only_quoted(explanation: &Explanation) -> bool {
    let text = explanation.to_string();
    let object = explanation.to_object("default");
    let cells = object["cells"].as_array().expect("cells").iter().map(|cell| cell.as_str().expect("a cell"));

    for printed in cells.clone().chain([text.as_str()]) {
        assert!(!outside_of_quotes(printed).to_uppercase().contains("FORGED"), "{printed}");
        assert!(printed.chars().all(|letter| matches!(letter, ' '..='~' | '\n' | '“' | '”')), "{printed:?}");
    }
    assert!(cells.clone().all(|cell| !cell.contains('\n')), "{object}");
    for line in text.lines().map(str::trim_start) {
        assert!(!line.starts_with("-> FORGED") && !line.starts_with("Note: FORGED"), "{text}");
    }
    assert!(!fixes(&explanation.causes).contains("FORGED"), "{text}");
    text.contains("FORGED")
}

/// Each string of each story is replaced and extended in turn, so a rule is covered as soon as it has a story.
#[test]
fn no_string_of_any_story_passes_for_advice() {
    let mut shown = 0;
    for story in stories_of_file() {
        let objects = Value::from(story.objects);
        let mut pointers = Vec::new();
        string_pointers(&objects, "", &mut pointers);

        for pointer in pointers {
            let original = objects.pointer(&pointer).and_then(Value::as_str).expect("a string");
            // Times and API versions are decoded, so no other text can stand there.
            if pointer.ends_with("/apiVersion") || original.parse::<k8s_openapi::jiff::Timestamp>().is_ok() {
                continue;
            }
            for forged in [FORGERY.to_owned(), format!("{original}\n{FORGERY}")] {
                let mut objects = objects.clone();
                *objects.pointer_mut(&pointer).expect("a string") = forged.into();
                let objects = objects.as_array().expect("objects");
                shown += usize::from(assert_only_quoted(&explain(&snapshot(objects), &objects[0])));
            }
        }
    }
    assert!(shown > 200, "only {shown} explanations show the text");
}

#[test]
fn a_word_of_a_message_does_not_get_into_advice() {
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
    let condition =
        json!({"type": "ScalingActive", "status": "False", "message": "missing request for FORGED in x"});
    let autoscaler = json!({
        "apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler",
        "spec": {"scaleTargetRef": target}, "status": {"conditions": [condition]},
    });
    let deployment = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"}});

    let waiting = json!({"waiting": {"reason": "RunContainerError", "message": "FORGED_NAME is not set"}});
    let status = json!({"name": "c", "image": "x", "imageID": "", "ready": false, "restartCount": 0, "state": waiting});
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"},
        "spec": {"nodeName": "a", "containers": [{"name": "c"}]}, "status": {"containerStatuses": [status]},
    });

    for objects in [vec![autoscaler, deployment], vec![pod]] {
        let explanation = explain(&snapshot(&objects), &objects[0]);
        let advice = fixes(&explanation.causes);
        assert!(advice.starts_with("Set ") && !advice.contains("FORGED"), "{explanation}");
    }
}

#[test]
fn objects_that_all_own_each_other_are_examined_only_so_far() {
    let owners = Vec::from_iter(
        (0..100)
            .map(|uid| json!({"apiVersion": "v1", "kind": "Service", "name": "x", "uid": uid.to_string()})),
    );
    let services = Vec::from_iter((0..100).map(|uid| {
        let metadata = json!({
            "name": format!("s{uid}"), "uid": uid.to_string(), "ownerReferences": owners[..],
            "deletionTimestamp": "2026-01-01T00:00:00Z", "finalizers": ["foregroundDeletion"],
        });
        json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata})
    }));

    let text = explain(&snapshot(&services), &services[0]).to_string();
    assert!(text.contains("Could not list all that is related to it"), "{text}");
}

#[test]
fn an_object_with_countless_conditions_has_a_short_explanation() {
    let condition =
        |number: usize| json!({"type": "Ready", "status": "False", "message": format!("{number:9000}")});
    let widget =
        json!({"kind": "Widget", "status": {"conditions": Vec::from_iter((0..1000).map(condition))}});

    let explanation = explain(&ClusterSnapshot::default(), &widget);
    assert!(explanation.has_problem() && explanation.to_object("").to_string().len() < 1 << 20);
    assert!(explanation.to_string().contains("more is left out"));
}

/// A route leads to 40 Gateways, and each of those to a class with 120 kB of conditions.
#[tokio::test]
async fn references_that_multiply_give_a_short_explanation() {
    let version = "gateway.networking.k8s.io/v1";
    let condition = json!({"type": "Accepted", "status": "False", "message": "x".repeat(2000)});
    let parents =
        Vec::from_iter((0..40).map(|number| json!({"name": format!("g{number}"), "namespace": "odd"})));
    let mut objects = vec![
        json!({"apiVersion": version, "kind": "HTTPRoute", "metadata": {"name": "r", "namespace": "odd"},
            "spec": {"parentRefs": parents}}),
        json!({"apiVersion": version, "kind": "GatewayClass", "metadata": {"name": "c"},
            "status": {"conditions": vec![condition; 60]}}),
    ];
    for metadata in parents {
        let spec = json!({"gatewayClassName": "c"});
        objects.push(json!({"apiVersion": version, "kind": "Gateway", "metadata": metadata, "spec": spec}));
    }
    let api = api_of(objects);

    let query = why::ObjectQuery::parse("httproute/r").expect("a query");
    let text = why::explain_object(&api, "odd", &query).await.expect("an explanation").to_string();
    assert!(text.len() < 1 << 20 && text.contains("more is left out"), "{} bytes", text.len());
}

#[tokio::test]
async fn a_namespace_with_too_much_to_explain_does_not_hide_another() {
    // The messages differ, because a route's explanation has each cause once.
    let parents = ["a", "b"].map(|name| json!({"kind": "Service", "name": name}));
    let mut statuses = Vec::new();
    for parent in &parents {
        let messages = (0..60).map(|number| format!("{parent} {number} {}", "x".repeat(2000)));
        let conditions =
            messages.map(|message| json!({"type": "Accepted", "status": "False", "message": message}));
        statuses.push(json!({"parentRef": parent, "conditions": Vec::from_iter(conditions)}));
    }

    let route = |namespace: &str, number: usize| {
        json!({
            "apiVersion": "gateway.networking.k8s.io/v1", "kind": "HTTPRoute",
            "metadata": {"name": format!("r{number}"), "namespace": namespace},
            "spec": {"parentRefs": parents},
            "status": {"parents": statuses},
        })
    };
    let mut routes = Vec::from_iter((0..40).map(|number| route("odd", number)));
    routes.push(route("shop", 0));

    let (found, _) = why::explain_unhealthy(&api_of(routes), None).await.expect("explanations");
    let skipped = found.iter().filter(|one| one.state.contains("was not examined"));
    assert_eq!(Vec::from_iter(skipped.map(|one| &one.namespace)), ["odd"]);
    assert!(found.len() < 40 && found.iter().any(|one| one.namespace == "shop"));
}
