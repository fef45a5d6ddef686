//! Table tests of the plan: manifests, running pods and mirror pods, each as `NAME=HASH` words.

use serde_json::json;

use super::*;
use crate::rules::pod::name;

fn pods(text: &str) -> Pods {
    let of = |word: &str| {
        let (name, hash) = word.split_once('=').expect("a word");
        let (hash, deleted) = hash.strip_suffix('!').map_or((hash, false), |hash| (hash, true));
        let mut metadata = json!({"name": name, "namespace": "d"});
        if hash != "other" {
            metadata["annotations"] = json!({"kubernetes.io/config.mirror": hash});
        }
        if deleted {
            metadata["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        }
        let pod: Pod = serde_json::from_value(json!({"metadata": metadata})).expect("a pod");
        (ObjectKey::of(&pod), Arc::new(pod))
    };
    text.split_whitespace().map(of).collect()
}

#[test]
fn pods_follow_manifests_and_mirrors_follow_pods() {
    let table = [
        ("nothing", "", "", Some(""), ""),
        ("new, and the API is away", "a=1", "", None, "start a=1"),
        ("it runs", "a=1", "a=1", None, ""),
        ("the API is back", "a=1", "a=1", Some(""), "create a=1"),
        ("all is well", "a=1", "a=1", Some("a=1"), ""),
        ("somebody deletes the mirror", "a=1", "a=1", Some("a=1!"), "delete a=1"),
        ("another manifest", "a=2", "a=1", Some("a=1"), "end a=1"),
        ("the former has ended", "a=2", "", Some("a=1"), "start a=2, delete a=1"),
        ("the mirror is the former's", "a=2", "a=2", Some("a=1"), "delete a=1"),
        ("no manifest any more", "", "a=1", Some("a=1"), "end a=1"),
        ("a mirror of nothing", "", "", Some("a=1 b=other"), "delete a=1"),
        ("the name is taken", "a=1", "a=1", Some("a=other"), ""),
    ];
    for (what, wanted, running, shown, expected) in table {
        let wanted: DesiredPods = pods(wanted).into_iter().map(|(key, pod)| (key, (*pod).clone())).collect();
        let steps = plan(&wanted, &pods(running), shown.map(pods).as_ref());
        let text = |word: &str, pod: &Pod| format!("{word} {}={}", name(pod), uid(pod));
        let steps: Vec<_> = steps
            .iter()
            .map(|step| match step {
                Step::Start(pod) => text("start", pod),
                Step::Terminate(pod) => text("end", pod),
                Step::CreateMirror(pod) => text("create", pod),
                Step::DeleteMirror(pod) => text("delete", pod),
            })
            .collect();
        assert_eq!(steps.join(", "), expected, "{what}");
    }
}

#[test]
fn a_mirror_pod_that_only_a_finalizer_keeps_is_not_deleted_again() {
    let mut mirrors = pods("a=1!");
    for mirror in mirrors.values_mut() {
        let metadata = &mut Arc::make_mut(mirror).metadata;
        metadata.deletion_grace_period_seconds = Some(0);
        metadata.finalizers = Some(vec!["example.com/keep".to_owned()]);
    }

    assert!(plan(&DesiredPods::new(), &Pods::new(), Some(&mirrors)).is_empty());
}
