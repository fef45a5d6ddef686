//! The warnings and errors that users get.

use field_support::{api, config};
use serde_json::{Value, json};

fn warned_paths(group: &str, kind: &str, object: &Value) -> Vec<String> {
    let warnings = api::warnings(group, kind, object);
    warnings.iter().map(|warning| warning.split([':', ' ']).next().unwrap().to_owned()).collect()
}

#[test]
fn pods_and_templates_warn_about_unsupported_values_only() {
    let probe = |mode: &str| json!({"name": "c", "livenessProbe": {"grpc": {"port": 1, "mode": mode}}});
    let pod = json!({"spec": {"containers": [probe("Plaintext"), probe("TLS")], "resourceClaims": []}});
    assert_eq!(warned_paths("", "Pod", &pod), ["spec.containers[1].livenessProbe.grpc.mode"]);
    let job = json!({"spec": {"template": pod}});
    assert_eq!(
        warned_paths("batch", "Job", &job),
        ["spec.template.spec.containers[1].livenessProbe.grpc.mode"]
    );
    assert!(warned_paths("example.com", "Job", &job).is_empty());
    let large = json!({"spec": {"containers": vec![probe("TLS"); 100]}});
    assert_eq!(warned_paths("", "Pod", &large).len(), 32);
}

#[test]
fn other_kinds_warn() {
    assert_eq!(warned_paths("storage.k8s.io", "CSIStorageCapacity", &json!({})), [""; 0]);
    let class =
        json!({"spec": {"selectors": [{"cel": {"expression": "true"}}], "extendedResourceName": "a.b/c"}});
    assert_eq!(warned_paths("resource.k8s.io", "DeviceClass", &class), [""; 0]);
    let driver = json!({"spec": {"storageCapacity": true, "requiresRepublish": true, "seLinuxMount": true}});
    assert_eq!(warned_paths("storage.k8s.io", "CSIDriver", &driver), [""; 0]);
    let annotations = json!({"service.kubernetes.io/topology-mode": "Auto"});
    let service = json!({"metadata": {"annotations": annotations}, "spec": {"ipFamilies": ["IPv4"]}});
    assert_eq!(warned_paths("", "Service", &service), [""; 0]);
}

#[test]
fn zero_values_that_mean_something_upstream_are_reported() {
    let kubelet = "KubeletConfiguration";
    let proxy = "KubeProxyConfiguration";
    let scheduler = "KubeSchedulerConfiguration";
    let plugin = json!({"name": "NodeResourcesBalancedAllocation", "args": {"resources": [{"weight": 2}]}});
    for (kind, document, path) in [
        (kubelet, json!({"cgroupsPerQOS": false}), "cgroupsPerQOS"),
        (kubelet, json!({"iptablesDropBit": 0}), "iptablesDropBit"),
        (kubelet, json!({"localStorageCapacityIsolation": false}), "localStorageCapacityIsolation"),
        (kubelet, json!({"typo\n": false}), "typo\\n"),
        (proxy, json!({"iptables": {"masqueradeBit": 0}}), "iptables.masqueradeBit"),
        (scheduler, json!({"parallelism": 4}), "parallelism"),
        (
            scheduler,
            json!({"profiles": [{"pluginConfig": [plugin]}]}),
            "profiles[0].pluginConfig[0].args.resources[0].weight",
        ),
    ] {
        let warnings = config::check(kind, &document).expect(path);
        assert!(
            matches!(&warnings[..], [only] if only.starts_with(&format!("{path} is ignored"))),
            "{warnings:?}"
        );
    }
}

#[test]
fn the_kubelet_and_kube_proxy_skip_an_unknown_field_and_the_scheduler_does_not() {
    let warnings = config::check("KubeletConfiguration", &json!({"maxPod": 200})).expect("as upstream");
    assert_eq!(warnings, ["maxPod is ignored: unknown field; did you mean maxPods?"]);

    let removed = json!({"udpIdleTimeout": "250ms"});
    assert_eq!(config::check("KubeProxyConfiguration", &removed).expect("as upstream").len(), 1);
    config::check("KubeSchedulerConfiguration", &removed).expect_err("as upstream");
}

#[test]
fn a_misspelled_protection_is_refused_whatever_its_value() {
    let error = config::check("KubeletConfiguration", &json!({"enableDebugingHandlers": false}))
        .expect_err("refused");
    assert_eq!(
        error.to_string(),
        "enableDebugingHandlers: unknown field; did you mean enableDebuggingHandlers?"
    );

    let taints = json!({"registerWithTaint": [{"key": "dedicated", "effect": "NoSchedule"}]});
    config::check("KubeletConfiguration", &taints).expect_err("any pod could run there");
}

#[test]
fn unsupported_security_settings_are_refused_together() {
    let document = json!({
        "authentication": {"webhook": {"enabled": false}, "anonymous": true},
        "tlsCurvePreferences": [29], "authorization": {"kind": "Webhook"}, "imagePullCredentialsVerificationPolicy": "AlwaysVerify",
        "staticPodURLHeader": {"Authorization": ["hunter2"]},
    });
    let error = config::check("KubeletConfiguration", &document).expect_err("refused").to_string();
    for path in [
        "webhook.enabled",
        "anonymous",
        "tlsCurvePreferences",
        "authorization.kind",
        "imagePullCredentialsVerificationPolicy",
    ] {
        assert!(error.contains(&format!("{path}: ")), "{path}: {error}");
    }
    assert!(!error.contains("hunter2"), "{error}");
}
