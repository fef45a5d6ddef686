//! The checkers can fail: each injected bug is found by its invariant or condition, and the same scenario passes
//! without it.

use simulation::run::run;
use simulation::scenario::Scenario;

/// Two small nodes, a set of two pods, and one pod fewer in the end. At no time more than two.
const STORY: &str = r#"
node n1 cpu=1
node n2 cpu=1
SABOTAGE
always count pods app=web is <= 2
apply
  apiVersion: apps/v1
  kind: ReplicaSet
  metadata: {name: web}
  spec:
    replicas: 2
    selector: {matchLabels: {app: web}}
    template:
      metadata: {labels: {app: web}}
      spec:
        containers: [{name: c, image: "web:1", resources: {requests: {cpu: 600m}}}]
wait 2m count pods app=web where .status.phase = Running is = 2
patch apps/replicasets web {"spec": {"replicas": 1}}
wait 2m count pods app=web is = 1
"#;

fn reported(sabotage: &str) -> Result<(), String> {
    let scenario: Scenario = STORY.replace("SABOTAGE", sabotage).parse().expect("a scenario");
    run(&scenario, 1).map(drop).map_err(|failed| failed.to_string())
}

#[test]
fn a_sound_cluster_passes() {
    assert_eq!(reported("# nothing is wrong"), Ok(()));
}

#[test]
fn planted_bugs_are_found() {
    let table = [
        ("sabotage doubles", "must always hold"),
        ("sabotage crowding n1", "an invariant was violated: n1 has"),
        ("sabotage lost-deletes", "not within 120s"),
    ];
    for (sabotage, expected) in table {
        let reported = reported(sabotage).expect_err(sabotage);
        assert!(reported.contains(expected), "{sabotage}: {reported}");
    }
}

/// `always` conditions are also evaluated during other steps, not only after them.
#[test]
fn a_transient_violation_is_detected() {
    let faulty = STORY.replace("SABOTAGE", "always count pods app=web is <= 1");
    let reported = run(&faulty.parse().expect("a scenario"), 1).expect_err("there were two pods for a while");
    assert!(reported.to_string().contains("must always hold"), "{reported}");
}
