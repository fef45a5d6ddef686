//! Table tests of the HPA: proposed replicas, scaling limits and status.

use std::sync::Arc;

use api_client::ObjectKey;
use api_machinery::clock::rfc3339;
use api_machinery::patch::merge;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::autoscaling::v1::Scale;
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use pod_rules::partial::PartialPod;
use serde_json::{Value, json};

use super::Settings;
use super::inputs::{Measurement, ScalingInputs};
use super::limits::History;
use super::plan::Reconciliation;
use super::replicas::{self, GroupedPods, PodTarget, Reading, Readings, Tolerances};

const TOLERANCES: Tolerances = Tolerances { down: 0.1, up: 0.1 };

fn at(seconds: i64) -> Timestamp {
    Timestamp::from_second(1_780_000_000 + seconds).expect("a time that exists")
}

/// `a=500` is ready and uses 500, `b?` is ready without metrics, `c!` is pending, `d-` is being deleted. All
/// request 1000.
fn pods(text: &str) -> (Vec<Arc<PartialPod>>, Readings) {
    let mut pods = Vec::new();
    let mut readings = Readings::new();
    for word in text.split_whitespace() {
        let (name, rest) = word.split_at(1);
        let phase = if rest == "!" { "Pending" } else { "Running" };
        let since = rfc3339(at(-10_000));
        let mut pod = json!({
            "metadata": {"name": name, "namespace": "n", "labels": {"app": "web"}},
            "spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "1", "memory": "1k"}}}]},
            "status": {"phase": phase, "startTime": since,
                       "conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": since}]},
        });
        if rest == "-" {
            pod["metadata"]["deletionTimestamp"] = since.into();
        }
        if let Some(value) = rest.strip_prefix('=').or_else(|| rest.strip_prefix('-').map(|_| "9999")) {
            let value = value.parse().expect("a number");
            readings.insert(name.to_owned(), reading(value));
        }
        pods.push(Arc::new(serde_json::from_value(pod).expect("a pod")));
    }
    (pods, readings)
}

fn reading(value: i64) -> Reading {
    Reading { at: at(0), window: SignedDuration::from_secs(30), value }
}

#[test]
fn pod_usage_determines_replicas() {
    let table = [
        // Current replicas, pods, and desired replicas; the target is 50 % of 1000.
        (2, "a=500 b=500", 2),
        (2, "a=540 b=550", 2),
        (2, "a=560 b=560", 3),
        (2, "a=1000 b=1000", 4),
        (2, "a=100 b=100", 1),
        // A pod without metrics counts as idle when scaling up, and as busy when scaling down.
        (2, "a=1000 b?", 2),
        (3, "a=1500 b=1500 c?", 6),
        (2, "a=100 b?", 2),
        (4, "a=0 b=0 c=0 d?", 2),
        // A pending pod dampens scaling up, and is ignored when scaling down.
        (3, "a=1000 b=1000 c!", 4),
        (2, "a=100 b!", 1),
        (2, "a=500 b=500 d-", 2),
    ];
    for (current, text, expected) in table {
        let (pods, readings) = pods(text);
        let requests = replicas::requests(&pods, "", "cpu").expect("all have some");
        for aim in [PodTarget::Utilization { percent: 50, requests: requests.clone() }, PodTarget::Usage(500)]
        {
            let counted = GroupedPods::of(&pods, &readings, "cpu", &Settings::default(), at(0)).expect(text);
            let (replicas, _) = counted.replicas(current, &aim, TOLERANCES).expect(text);
            // A pod that is assumed to be busy counts with its full request, or with the target value.
            let spared = matches!(aim, PodTarget::Usage(_)) && text.contains("=0 d?");
            assert_eq!(replicas, if spared { 1 } else { expected }, "{text} {aim:?}");
        }
    }
}

#[test]
fn calculation_errors_are_reported() {
    let counted = |text: &str| {
        let (pods, readings) = pods(text);
        GroupedPods::of(&pods, &readings, "cpu", &Settings::default(), at(0))
            .map(drop)
            .map_err(|error| error.to_string())
    };
    assert_eq!(counted("a=1"), Ok(()));
    assert_eq!(counted(""), Err("no pods returned by selector while calculating replica count".to_owned()));
    let unready = "did not receive metrics for targeted pods (pods might be unready)".to_owned();
    assert_eq!(counted("a? b!"), Err(unready));
    let (pods, _) = pods("a=1");
    let requests = |container, resource| {
        replicas::requests(&pods, container, resource).map_err(|error| error.to_string())
    };
    assert_eq!(requests("c", "cpu").expect("it has")["a"], 1000);
    let missing = "missing request for disk in container c of Pod a".to_owned();
    assert_eq!(requests("", "disk"), Err(missing));
    assert_eq!(requests("x", "cpu"), Err("container x not found in Pod a".to_owned()));
}

#[test]
fn cpu_of_starting_pods_is_ignored() {
    let table = [
        // started, ready or not since, measured: seconds ago; counts
        (1000, true, 900, 0, true),
        (100, true, 90, 0, true),
        (100, true, 90, 70, false),
        (100, false, 90, 0, false),
        // A pod that was ready before is not starting, so its usage counts.
        (1000, false, 500, 0, true),
        (1000, false, 990, 0, false),
    ];
    for (started, ready, since, measured, counts) in table {
        let (pods, _) = pods("a=1000 z=1000");
        let mut pod = PartialPod::clone(&pods[0]);
        let status = json!({"phase": "Running", "startTime": rfc3339(at(-started)), "conditions": [
            {"type": "Ready", "status": if ready { "True" } else { "False" }, "lastTransitionTime": rfc3339(at(-since))}
        ]});
        pod.status = serde_json::from_value(status).expect("a status");
        let mine = Reading { at: at(-measured), ..reading(1000) };
        let readings = [("a".to_owned(), mine), ("z".to_owned(), reading(1000))].into();
        let pods = [Arc::new(pod), pods[1].clone()];
        let wanted = |resource| {
            let counted =
                GroupedPods::of(&pods, &readings, resource, &Settings::default(), at(0)).expect("one counts");
            counted.replicas(2, &PodTarget::Usage(500), TOLERANCES).expect("numbers").0
        };
        assert_eq!(wanted("cpu"), if counts { 4 } else { 2 }, "{started} {ready} {since} {measured}");
        assert_eq!(wanted("memory"), 4, "memory is not given back");
    }
}

/// An autoscaler of 1 to 20 replicas that follows an external metric.
fn autoscaler(changes: &Value) -> HorizontalPodAutoscaler {
    let target = json!({"type": "AverageValue", "averageValue": "1"});
    let whole = json!({
        "metadata": {"name": "web", "namespace": "n", "generation": 3},
        "spec": {
            "scaleTargetRef": {"kind": "Deployment", "apiVersion": "apps/v1", "name": "web"},
            "minReplicas": 1, "maxReplicas": 20,
            "metrics": [{"type": "External", "external": {"metric": {"name": "queue"}, "target": target}}],
        },
    });
    serde_json::from_value(merge::apply(&whole, changes)).expect("an autoscaler")
}

fn scale(replicas: i32) -> Scale {
    let status = json!({"replicas": replicas, "selector": "app=web"});
    serde_json::from_value(json!({"spec": {"replicas": replicas}, "status": status})).expect("a scale")
}

/// One pass in which nothing goes wrong; `Err` is a metric that cannot be read.
fn pass(
    autoscaler: &mut HorizontalPodAutoscaler,
    size: i32,
    values: &[Result<i64, &str>],
    history: &mut History,
    now: Timestamp,
) -> (i32, Vec<String>) {
    let (pods, _) = pods("a=1");
    let before = autoscaler.clone();
    let measured: Vec<_> = values
        .iter()
        .map(|value| {
            value
                .map(|value| Measurement::Total(value * 1000))
                .map_err(|message| anyhow::anyhow!("{message}"))
        })
        .collect();
    let scale = scale(size);
    let settings = Settings::default();
    let inputs = ScalingInputs {
        autoscaler: &before,
        scale: &scale,
        pods: &pods,
        overlapping: &[],
        measured: &measured,
        settings: &settings,
        now,
    };
    let mut pass = Reconciliation::new(&before, now);
    let resize = pass.decide(&inputs, history);
    if let Some(resize) = &resize {
        pass.record_resize(resize, Ok(()), history);
    }
    let notes = pass.events.iter().map(|note| format!("{}: {}", note.reason, note.message)).collect();
    autoscaler.status = Some(pass.status);
    (resize.map_or(size, |resize| resize.to), notes)
}

#[test]
fn scaling_is_rate_limited() {
    let up = |rules: Value| json!({"scaleUp": rules, "scaleDown": {"stabilizationWindowSeconds": 0}});
    let down = |rules: Value| json!({"scaleUp": {}, "scaleDown": rules});
    let policy = |kind: &str, value: i32| json!({"type": kind, "value": value, "periodSeconds": 60});
    let table = [
        // behaviour, size at first, SECONDS:WANTED, sizes
        (json!(null), 1, "0:10 15:10 30:10 45:2 329:2 331:2", "4 8 10 10 10 2"),
        (json!(null), 5, "0:1 15:1 300:1", "5 5 1"),
        (json!(null), 5, "0:30 15:30 30:30", "10 20 20"),
        (up(json!({"policies": [policy("Pods", 4)]})), 1, "0:20 15:20 60:20 121:3", "5 5 9 3"),
        (up(json!({"policies": [policy("Pods", 1), policy("Percent", 50)]})), 10, "0:20", "15"),
        (
            up(json!({"policies": [policy("Pods", 1), policy("Percent", 50)], "selectPolicy": "Min"})),
            10,
            "0:20",
            "11",
        ),
        (up(json!({"selectPolicy": "Disabled"})), 3, "0:20 15:1", "3 1"),
        (
            up(json!({"policies": [policy("Percent", 900)], "stabilizationWindowSeconds": 60})),
            5,
            "0:10 30:9 61:10 91:10",
            "5 5 9 10",
        ),
        (
            down(json!({"policies": [policy("Percent", 50)], "stabilizationWindowSeconds": 0})),
            10,
            "0:1 15:1 60:1 120:1",
            "5 5 2 1",
        ),
        (down(json!({"selectPolicy": "Disabled"})), 5, "0:1 900:1", "5 5"),
    ];
    for (behavior, mut size, steps, expected) in table {
        let mut autoscaler = autoscaler(&json!({"spec": {"behavior": behavior}}));
        // The API server's defaults.
        if let Some(behavior) = &mut autoscaler.spec.behavior {
            for rules in [&mut behavior.scale_up, &mut behavior.scale_down].into_iter().flatten() {
                let all = json!([{"type": "Percent", "value": 100, "periodSeconds": 15}]);
                rules.policies.get_or_insert_with(|| serde_json::from_value(all).expect("policies"));
            }
        }
        let mut history = History::default();
        let mut sizes = Vec::new();
        for step in steps.split(' ') {
            let (seconds, wanted) = step.split_once(':').expect("SECONDS:WANTED");
            let now = at(seconds.parse().expect("a number"));
            let wanted = wanted.parse().expect("a number");
            size = pass(&mut autoscaler, size, &[Ok(wanted)], &mut history, now).0;
            sizes.push(size.to_string());
        }
        assert_eq!(sizes.join(" "), expected, "{behavior} {steps}");
    }
}

/// `AbleToScale=ReadyForNewScale ScalingActive!FailedGetExternalMetric`
fn conditions(autoscaler: &HorizontalPodAutoscaler) -> String {
    let all = autoscaler.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let words = all.map(|one| {
        let sign = if one.status == "True" { '=' } else { '!' };
        format!("{}{sign}{}", one.type_, one.reason.as_deref().unwrap_or_default())
    });
    words.collect::<Vec<_>>().join(" ")
}

#[test]
fn status_reports_the_decision() {
    let failed = "unable to get external metric n/queue/nil: away";
    let whole =
        format!("failed to get queue external metric value: failed to get queue external metric: {failed}");
    let one_more = json!({"spec": {"metrics": [
        {"type": "External", "external": {"metric": {"name": "queue"}, "target": {"type": "AverageValue", "averageValue": "1"}}},
        {"type": "External", "external": {"metric": {"name": "other"}, "target": {"type": "Value", "value": "1"}}},
    ]}});
    let grown = "SuccessfulRescale: New size: 5; reason: external metric queue(nil) above target";
    let able = "AbleToScale=ReadyForNewScale ScalingActive=ValidMetricFound ScalingLimited";
    let resized = able.replace("ReadyForNewScale", "SucceededRescale");
    let resized = format!("{resized}!DesiredWithinRange ScaledToZero!NotScaledToZero");
    let unknown = |metrics: u8| {
        let first = format!("invalid metrics (1 invalid out of {metrics}), first error is: {whole}");
        vec![format!("FailedGetExternalMetric: {failed}"), format!("FailedComputeMetricsReplicas: {first}")]
    };
    let given_up = "AbleToScale=SucceededGetScale ScalingActive!FailedGetExternalMetric";
    let table = [
        (json!({}), 3, vec![Ok(3)], 3, vec![], format!("{able}!DesiredWithinRange")),
        (json!({}), 3, vec![Ok(5)], 5, vec![grown.to_owned()], resized.clone()),
        (
            json!({}),
            30,
            vec![],
            20,
            vec![
                "SuccessfulRescale: New size: 20; reason: Current number of replicas above Spec.MaxReplicas"
                    .to_owned(),
            ],
            "AbleToScale=SucceededRescale ScaledToZero!NotScaledToZero".to_owned(),
        ),
        (
            json!({}),
            0,
            vec![],
            0,
            vec![],
            "AbleToScale=SucceededGetScale ScalingActive!ScalingDisabled".to_owned(),
        ),
        (json!({}), 20, vec![Ok(50)], 20, vec![], format!("{able}=TooManyReplicas")),
        (json!({}), 3, vec![Err("away")], 3, unknown(1), given_up.to_owned()),
        // A metric that is not known keeps the others from shrinking the target, not from growing it.
        (one_more.clone(), 3, vec![Err("away"), Ok(2)], 3, unknown(2), given_up.to_owned()),
        (
            one_more,
            3,
            vec![Err("away"), Ok(5)],
            5,
            vec![
                format!("FailedGetExternalMetric: {failed}"),
                "SuccessfulRescale: New size: 5; reason: external metric other(nil) above target".to_owned(),
            ],
            resized.clone(),
        ),
    ];
    for (changes, size, values, expected, notes, summary) in table {
        let mut autoscaler = autoscaler(&changes);
        let (to, reported) = pass(&mut autoscaler, size, &values, &mut History::default(), at(0));
        assert_eq!((to, reported, conditions(&autoscaler)), (expected, notes, summary), "{size} {values:?}");
        let status = autoscaler.status.expect("it was written");
        // Zero replicas are stored as none.
        let current = Some(size).filter(|size| *size != 0);
        assert_eq!((status.current_replicas, status.observed_generation), (current, Some(3)));
    }
}

#[test]
fn to_zero_and_back() {
    let mut autoscaler = autoscaler(&json!({"spec": {"minReplicas": 0}}));
    let mut history = History::default();
    let mut size = 1;
    let sizes: Vec<i32> = [(0, 0), (301, 0), (316, 0), (331, 2)]
        .into_iter()
        .map(|(seconds, wanted)| {
            size = pass(&mut autoscaler, size, &[Ok(wanted)], &mut history, at(seconds)).0;
            size
        })
        .collect();
    assert_eq!(sizes, [1, 0, 0, 2]);
    assert!(conditions(&autoscaler).ends_with("ScaledToZero!NotScaledToZero"), "{}", conditions(&autoscaler));
}

#[test]
fn pods_have_one_autoscaler() {
    let autoscaler = autoscaler(&json!({}));
    let scale = scale(3);
    let settings = Settings::default();
    let overlapping = ["a", "web"].map(|name| ObjectKey::new("n", name));
    let inputs = ScalingInputs {
        autoscaler: &autoscaler,
        scale: &scale,
        pods: &[],
        overlapping: &overlapping,
        measured: &[],
        settings: &settings,
        now: at(0),
    };
    let mut pass = Reconciliation::new(&autoscaler, at(0));
    assert_eq!(pass.decide(&inputs, &mut History::default()), None);
    let why = "pods by selector app=web are controlled by more than one HPA (e.g. [n/a n/web])";
    assert_eq!((pass.events[0].reason, pass.events[0].message.as_str()), ("AmbiguousSelector", why));
}

#[test]
fn pod_level_requests_include_the_overhead() {
    let spec =
        json!({"containers": [], "resources": {"requests": {"cpu": "1"}}, "overhead": {"cpu": "250m"}});
    let pod = serde_json::from_value(json!({"metadata": {"name": "a"}, "spec": spec})).expect("a pod");
    assert_eq!(replicas::requests(&[Arc::new(pod)], "", "cpu").expect("it has some")["a"], 1250);
}
