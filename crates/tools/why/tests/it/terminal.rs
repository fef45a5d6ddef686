//! Text from objects cannot drive the terminal.

use api_machinery::terminal;
use serde_json::{Value, json};
use why::{Cause, Explanation, Unseen, text};

#[test]
fn every_field_is_escaped_in_text_and_json() {
    let text = || "é\u{1b}[2J\u{7}\r\u{8}\u{7f}\u{9b}\u{202e}\nforged".to_owned();
    let quoted = || text!("{}", text());
    let mut cause = Cause::default();
    (cause.objects, cause.what, cause.fix) = (vec![quoted()], quoted(), Some("a\u{1b}\nforged".into()));
    cause.because = vec![cause.clone()];
    let explanation = Explanation {
        api_version: text(),
        kind: text(),
        namespace: text(),
        name: text(),
        state: quoted(),
        causes: vec![cause],
        unseen: vec![Unseen::new(quoted())],
        steps: vec![quoted()],
        is_down: false,
    };
    let object = explanation.to_object("default");
    for printed in [explanation.to_string(), terminal::json(&object)] {
        assert!(
            printed.chars().all(|character| matches!(character, ' '..='~' | '\n' | 'é' | '“' | '”')),
            "{printed:?}"
        );
        assert!(!printed.contains("\nforged"), "{printed:?}");
    }
    assert!(explanation.to_string().starts_with(r"“é\u{1b}[2J"));
    assert_eq!(serde_json::from_str::<Value>(&terminal::json(&object)).unwrap(), object);
}

#[test]
fn a_name_is_one_operand_of_a_suggested_command() {
    for (name, expected) in [
        ("readers; echo $(id)", "'role/readers; echo $(id)'"),
        ("--server=other", "role/--server=other"),
        ("a'\nb", r"$'role/a\047\012b'"),
    ] {
        let metadata = json!({
            "name": name, "namespace": "team", "deletionTimestamp": "2026-01-01T00:00:00Z", "finalizers": ["a.example/b"],
        });
        let role =
            json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role", "metadata": metadata});
        let text = why::explain(&why::ClusterSnapshot::default(), &role).to_string();
        assert!(text.contains(&format!(": kubectl patch {expected} -n team -p ")), "{text}");
    }
}

#[test]
fn a_suggested_command_names_its_objects_namespace() {
    let metadata = json!({"name": "import", "namespace": "team"});
    let job =
        json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata, "spec": {"suspend": true}});
    let text = why::explain(&why::ClusterSnapshot::default(), &job).to_string();
    assert!(text.contains("kubectl patch job/import -n team -p '{"), "{text}");
}
