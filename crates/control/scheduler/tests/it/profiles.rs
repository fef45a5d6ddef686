//! Profile configuration: its effect on decisions, and its errors.

use scheduler::Settings;
use scheduler::decide::{Decision, decide};
use scheduler::pod_info::PendingPod;
use scheduler::profile::Profiles;
use scheduler::profile::config::{ProfileConfiguration, profiles};
use scheduler::scheduler::{Action, Scheduler};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::scores::among;
use crate::{cache, key, node, place, pod, requesting};

pub fn read(all: Value) -> Result<Profiles, String> {
    let all: Vec<ProfileConfiguration> = serde_json::from_value(all).map_err(|error| error.to_string())?;
    profiles(&all, None).map_err(|error| error.to_string())
}

/// A pending pod for a single profile with these settings.
pub fn pending(pod_over: &Value, profile: Value) -> PendingPod {
    let profiles = read(json!([profile])).expect("a profile");
    PendingPod::of(pod("new", pod_over), profiles.get("").expect("the default").clone())
}

fn args(plugin: &str, args: Value) -> Value {
    json!({"pluginConfig": [{"name": plugin, "args": args}]})
}

#[test]
fn score_configuration() {
    let strategy = |strategy: Value| args("NodeResourcesFit", json!({"scoringStrategy": strategy}));
    let half = requesting(json!({"cpu": "2", "memory": "4Gi"}));
    let little = requesting(json!({"cpu": "100m", "memory": "200Mi"}));
    let shape = |points: [(i32, i32); 3]| {
        let points = points.map(|(utilization, score)| json!({"utilization": utilization, "score": score}));
        strategy(json!({"type": "RequestedToCapacityRatio", "requestedToCapacityRatio": {"shape": points}}))
    };
    let no_scores = json!({"plugins": {"preScore": {"disabled": [{"name": "*"}]}, "score": {"disabled": [{"name": "*"}]}}});
    let cases = [
        ("the emptiest", json!({}), vec!["c"]),
        ("the fullest", strategy(json!({"type": "MostAllocated"})), vec!["a"]),
        ("half full, in the middle of the shape", shape([(0, 0), (50, 10), (100, 0)]), vec!["a"]),
        ("by memory only", strategy(json!({"resources": [{"name": "memory", "weight": 3}]})), vec!["c"]),
        ("no points at all", no_scores, vec!["a", "b", "c"]),
    ];
    for (what, profile, expected) in cases {
        let mut cache = cache(&[("a", json!({})), ("b", json!({})), ("c", json!({}))]);
        place(&mut cache, "large", "a", &half);
        place(&mut cache, "small", "b", &requesting(json!({"cpu": "1", "memory": "2Gi"})));
        assert_eq!(among(&mut cache, &pending(&little, profile)), expected, "{what}");
    }
}

#[test]
fn filter_configuration() {
    let tainted = json!({"spec": {"taints": [{"key": "k", "effect": "NoSchedule"}]}});
    let off = |point: &str, name: &str| json!({"plugins": {point: {"disabled": [{"name": name}]}}});
    let gpu = requesting(json!({"example.com/gpu": "1"}));
    let only_fast = args(
        "NodeAffinity",
        json!({"addedAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {
        "nodeSelectorTerms": [{"matchExpressions": [{"key": "fast", "operator": "Exists"}]}]}}}),
    );
    let spread = args(
        "PodTopologySpread",
        json!({"defaultingType": "List", "defaultConstraints": [
            {"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule"}]}),
    );
    let owned = json!({"metadata": {"ownerReferences": [
        {"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "r", "uid": "owner", "controller": true}]}});
    let cases = [
        (&tainted, json!({}), json!({}), false),
        (&tainted, json!({}), off("filter", "TaintToleration"), true),
        (&tainted, json!({}), off("multiPoint", "TaintToleration"), true),
        (&json!({}), gpu.clone(), json!({}), false),
        (
            &json!({}),
            gpu.clone(),
            args("NodeResourcesFit", json!({"ignoredResources": ["example.com/gpu"]})),
            true,
        ),
        (&json!({}), gpu, args("NodeResourcesFit", json!({"ignoredResourceGroups": ["example.com"]})), true),
        (
            &json!({}),
            requesting(json!({"hugepages-2Mi": "2Mi"})),
            args("NodeResourcesFit", json!({"ignoredResources": ["hugepages-2Mi"]})),
            false,
        ),
        (&json!({}), json!({}), only_fast.clone(), false),
        (&json!({"metadata": {"labels": {"fast": ""}}}), json!({}), only_fast, true),
        (&json!({"metadata": {"labels": {"zone": "1"}}}), owned.clone(), spread.clone(), true),
        (&json!({}), owned, spread, false),
    ];
    for (node, pod, profile, fits) in cases {
        let mut cache = cache(&[("a", node.clone())]);
        let pending = pending(&pod, profile.clone());
        cache.begin_cycle(&pending);
        assert_eq!(matches!(decide(&cache, &pending), Decision::Assign(_)), fits, "{node} {pod} {profile}");
    }
}

#[test]
fn a_disabled_pre_filter_or_pre_score_can_be_enabled_again() {
    let plugin = json!([{"name": "NodeAffinity"}]);
    for point in ["preFilter", "preScore"] {
        let profile = json!({"plugins": {point: {"disabled": plugin, "enabled": plugin}}});
        assert_eq!(read(json!([profile])).err(), None);
    }
}

#[test]
fn default_constraints_count_the_pods_of_a_service_but_not_of_a_job() {
    let constraint =
        json!({"maxSkew": 1, "topologyKey": "kubernetes.io/hostname", "whenUnsatisfiable": "DoNotSchedule"});
    let profile =
        args("PodTopologySpread", json!({"defaultingType": "List", "defaultConstraints": [constraint]}));
    let job = json!({"apiVersion": "batch/v1", "kind": "Job", "name": "j", "uid": "job", "controller": true});
    let worker = json!({"metadata": {"labels": {"app": "web"}, "ownerReferences": [job]}});
    let mut cache = cache(&[("a", json!({})), ("b", json!({}))]);
    place(&mut cache, "first", "a", &worker);
    place(&mut cache, "large", "b", &requesting(json!({"cpu": "3", "memory": "6Gi"})));
    for (selected, expected) in [("other", "a"), ("web", "b")] {
        let selector = [("app".to_owned(), selected.to_owned())].into();
        cache.pod_index_mut().set_service(&key("service"), Some(&selector));
        assert_eq!(among(&mut cache, &pending(&worker, profile.clone())), [expected], "{selected}");
    }
}

#[test]
fn the_preferences_of_existing_pods_are_ignored_only_for_pods_without_any() {
    let has_node_preference = |app: &str| {
        let term =
            json!({"labelSelector": {"matchLabels": {"app": app}}, "topologyKey": "kubernetes.io/hostname"});
        let preferred = json!([{"weight": 100, "podAffinityTerm": term}]);
        json!({"affinity": {"podAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": preferred}}})
    };
    let profile = args("InterPodAffinity", json!({"ignorePreferredTermsOfExistingPods": true}));
    let mut cache = cache(&[("a", json!({})), ("b", json!({}))]);
    place(&mut cache, "fan", "a", &json!({"spec": has_node_preference("web")}));
    for (spec, expected) in [(json!({}), "b"), (has_node_preference("absent"), "a")] {
        let web = json!({"metadata": {"labels": {"app": "web"}}, "spec": spec});
        assert_eq!(among(&mut cache, &pending(&web, profile.clone())), [expected], "{web}");
    }
}

#[test]
fn a_resource_without_points_does_not_lower_the_ratio_score() {
    let shape = json!([{"utilization": 0, "score": 0}, {"utilization": 10, "score": 0}, {"utilization": 100, "score": 10}]);
    let strategy = json!({"type": "RequestedToCapacityRatio", "requestedToCapacityRatio": {"shape": shape}});
    let mut profile = args("NodeResourcesFit", json!({"scoringStrategy": strategy}));
    profile["plugins"] = json!({"score": {"disabled": [{"name": "NodeResourcesBalancedAllocation"}]}});
    let mut cache = cache(&[("a", json!({})), ("b", json!({}))]);
    place(&mut cache, "uneven", "a", &requesting(json!({"cpu": "3", "memory": "1Mi"})));
    place(&mut cache, "even", "b", &requesting(json!({"cpu": "2", "memory": "4Gi"})));
    assert_eq!(among(&mut cache, &pending(&json!({}), profile)), ["a"]);
}

#[tokio::test(start_paused = true)]
async fn pods_choose_a_profile_by_name() {
    let packing = args("NodeResourcesFit", json!({"scoringStrategy": {"type": "MostAllocated"}}));
    let mut second = packing;
    second["schedulerName"] = "packing".into();
    second["plugins"] = json!({"postFilter": {"disabled": [{"name": "DefaultPreemption"}]}});
    let profiles = read(json!([{"schedulerName": "default-scheduler"}, second])).expect("two profiles");
    let mut scheduler = Scheduler::new(Settings { profiles, ..Settings::default() });
    for name in ["a", "b"] {
        scheduler.node_changed(name, Some(node(name, &json!({}))));
    }
    let mut there = requesting(json!({"cpu": "1", "memory": "2Gi"}));
    there["spec"]["nodeName"] = "a".into();
    let now = Instant::now();
    scheduler.pod_changed(&key("there"), Some(pod("there", &there)), now);
    let mut bound = |name: &str, scheduler_name: &str, cpu: &str| {
        let mut over = requesting(json!({"cpu": cpu, "memory": "1Gi"}));
        over["spec"]["schedulerName"] = scheduler_name.into();
        scheduler.pod_changed(&key(name), Some(pod(name, &over)), now);
        match scheduler.next(now, |_| 0) {
            Some(Action::Bind { node, .. }) => node,
            Some(Action::Report(report)) => report.message,
            other => format!("{other:?}"),
        }
    };
    assert_eq!(bound("spread", "default-scheduler", "500m"), "b");
    assert_eq!(bound("packed", "packing", "500m"), "a");
    assert_eq!(bound("other", "mine", "500m"), "None", "somebody else's");
    let refused = bound("large", "packing", "9");
    assert!(refused.ends_with("2 Insufficient cpu. no new claims to deallocate"), "{refused}");
}

#[test]
fn errors_name_their_field() {
    let one = |profile: Value| json!([profile]);
    let cases = [
        (one(json!({"plugins": {"score": {"enabled": [{"name": "Mine"}]}}})), "unknown variant `Mine`"),
        (one(json!({"plugins": {"queueSort": {"disabled": [{"name": "*"}]}}})), "unknown field `disabled`"),
        (
            one(json!({"plugins": {"score": {"enabled": [{"name": "NodePorts"}]}}})),
            "profiles[0].plugins.score.enabled: NodePorts does not implement this extension point",
        ),
        (
            one(json!({"plugins": {"preFilter": {"disabled": [{"name": "NodePorts"}]}}})),
            "profiles[0].plugins.preFilter.disabled: required by the filter plugin NodePorts",
        ),
        (
            one(json!({"plugins": {"multiPoint": {"disabled": [{"name": "DefaultBinder"}]}}})),
            "profiles[0].plugins.multiPoint.disabled: DefaultBinder cannot be disabled in this scheduler",
        ),
        (
            one(json!({"percentageOfNodesToScore": 101})),
            "profiles[0].percentageOfNodesToScore: not in valid range",
        ),
        (
            one(args(
                "NodeResourcesFit",
                json!({"scoringStrategy": {"resources": [{"name": "cpu", "weight": 101}]}}),
            )),
            "profiles[0].pluginConfig[0].args.scoringStrategy.resources[0].weight: Invalid value: 101: resource weight \
             of cpu not in valid range [1, 100]",
        ),
        (
            one(args("NodeResourcesFit", json!({"scoringStrategy": {"type": "RequestedToCapacityRatio"}}))),
            "profiles[0].pluginConfig[0].args.scoringStrategy.requestedToCapacityRatio.shape: Required value",
        ),
        (
            one(args("NodeResourcesFit", json!({"kind": "Other"}))),
            "profiles[0].pluginConfig[0].args.kind: \"Other\" is not",
        ),
        (
            one(args("NodeResourcesFit", json!({"more": 1}))),
            "profiles[0].pluginConfig[0].args: unknown field `more`",
        ),
        (
            one(args("ImageLocality", json!({}))),
            "profiles[0].pluginConfig[0].args: ImageLocality takes no arguments in this scheduler",
        ),
        (
            one(args(
                "PodTopologySpread",
                json!({"defaultConstraints": [
                {"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule"}]}),
            )),
            "profiles[0].pluginConfig[0].args.defaultConstraints: when .defaultingType is System",
        ),
    ];
    for (profiles, expected) in cases {
        let error = read(profiles.clone()).expect_err(expected);
        assert!(error.contains(expected), "{profiles}: {error}");
    }
    assert!(read(json!([])).expect("the usual one").get("default-scheduler").is_some());
}
