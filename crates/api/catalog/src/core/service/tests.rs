//! Tests of the IP families and node ports that a Service gets.

use api_machinery::field::Errors;
use serde_json::{Value, json};

use super::{prepare_update, resolve_ip_families};

const V4: &[&str] = &["IPv4"];
const BOTH: &[&str] = &["IPv4", "IPv6"];
const V6_FIRST: &[&str] = &["IPv6", "IPv4"];

/// Policy, families and the number of addresses of the settled Service, or the errors.
fn settled(configured: &[&str], old: Option<Value>, mut spec: Value) -> String {
    if spec["type"].is_null() {
        spec["type"] = "ClusterIP".into();
    }
    let mut service = json!({"spec": spec});
    let old = old.map(|mut old| {
        if old["type"].is_null() {
            old["type"] = "ClusterIP".into();
        }
        json!({"spec": old})
    });
    let mut errors = Errors::new();
    resolve_ip_families(&mut service, old.as_ref(), configured, &mut errors);
    if !errors.is_empty() {
        return errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ");
    }
    let spec = &service["spec"];
    let list = |field: &str| {
        let texts = spec[field].as_array().into_iter().flatten().filter_map(Value::as_str);
        texts.collect::<Vec<_>>().join(",")
    };
    format!(
        "{} {} [{}]",
        spec["ipFamilyPolicy"].as_str().unwrap_or("-"),
        list("ipFamilies"),
        list("clusterIPs")
    )
}

#[test]
fn new_services() {
    let headless =
        |selector: Value| json!({"clusterIP": "None", "clusterIPs": ["None"], "selector": selector});
    let chosen = |ips: &[&str]| json!({"clusterIP": ips[0], "clusterIPs": ips});
    let with = |mut spec: Value, field: &str, value: Value| {
        spec[field] = value;
        spec
    };
    let policy = |policy: &str| json!({"ipFamilyPolicy": policy});
    let table = [
        (V4, json!({}), "SingleStack IPv4 []"),
        (BOTH, json!({}), "SingleStack IPv4 []"),
        (V6_FIRST, json!({}), "SingleStack IPv6 []"),
        (BOTH, json!({"ipFamilies": ["IPv6"]}), "SingleStack IPv6 []"),
        (V4, policy("PreferDualStack"), "PreferDualStack IPv4 []"),
        (BOTH, policy("PreferDualStack"), "PreferDualStack IPv4,IPv6 []"),
        (V6_FIRST, policy("RequireDualStack"), "RequireDualStack IPv6,IPv4 []"),
        (
            BOTH,
            with(policy("RequireDualStack"), "ipFamilies", json!(["IPv6"])),
            "RequireDualStack IPv6,IPv4 []",
        ),
        (
            V4,
            policy("RequireDualStack"),
            "spec.ipFamilyPolicy: Invalid value: \"RequireDualStack\": this cluster is not configured for dual-stack services",
        ),
        (
            V4,
            json!({"ipFamilies": ["IPv6"]}),
            "spec.ipFamilies[0]: Invalid value: \"IPv6\": not configured on this cluster",
        ),
        (
            BOTH,
            json!({"ipFamilies": ["IPv4", "IPv6"]}),
            "spec.ipFamilyPolicy: Invalid value: \"SingleStack\": must be 'RequireDualStack' or 'PreferDualStack' when \
             multiple IP families are specified",
        ),
        (BOTH, chosen(&["fd00::7"]), "SingleStack IPv6 [fd00::7]"),
        (
            BOTH,
            with(chosen(&["fd00::7"]), "ipFamilyPolicy", "PreferDualStack".into()),
            "PreferDualStack IPv6,IPv4 [fd00::7]",
        ),
        (
            V4,
            chosen(&["fd00::7"]),
            "spec.clusterIPs[0]: Invalid value: [\"fd00::7\"]: IPv6 is not configured on this cluster",
        ),
        (
            BOTH,
            chosen(&["10.0.0.7", "fd00::7"]),
            "spec.ipFamilyPolicy: Invalid value: \"SingleStack\": must be 'RequireDualStack' or 'PreferDualStack' when \
             multiple cluster IPs are specified",
        ),
        // A Service with externally managed endpoints may have any family, whatever the cluster has.
        (V4, headless(json!(null)), "RequireDualStack IPv4,IPv6 [None]"),
        (V4, with(headless(json!({})), "ipFamilyPolicy", "SingleStack".into()), "SingleStack IPv4 [None]"),
        (V4, with(headless(json!({})), "ipFamilies", json!(["IPv6"])), "RequireDualStack IPv6,IPv4 [None]"),
        (BOTH, headless(json!({"a": "b"})), "SingleStack IPv4 [None]"),
        (BOTH, json!({"type": "ExternalName"}), "-  []"),
    ];
    for (configured, spec, expected) in table {
        assert_eq!(settled(configured, None, spec.clone()), expected, "{configured:?} {spec}");
    }
}

#[test]
fn empty_families_and_policies_are_refused() {
    assert_eq!(
        settled(BOTH, None, json!({"ipFamilies": [""]})),
        r#"spec.ipFamilies[0]: Unsupported value: "": supported values: "IPv4", "IPv6""#
    );
    assert_eq!(
        settled(BOTH, None, json!({"ipFamilyPolicy": ""})),
        r#"spec.ipFamilyPolicy: Unsupported value: "": supported values: "PreferDualStack", "RequireDualStack", "SingleStack""#
    );
}

#[test]
fn services_that_change() {
    let single = json!({"clusterIP": "10.0.0.7", "clusterIPs": ["10.0.0.7"], "ipFamilies": ["IPv4"],
        "ipFamilyPolicy": "SingleStack"});
    let dual = json!({"clusterIP": "10.0.0.7", "clusterIPs": ["10.0.0.7", "fd00::7"], "ipFamilies": ["IPv4", "IPv6"],
        "ipFamilyPolicy": "RequireDualStack"});
    let prefers = |spec: &Value| merged(spec, json!({"ipFamilyPolicy": "PreferDualStack"}));
    let released = |what: &str| {
        format!(
            "spec.ipFamilyPolicy: Invalid value: \"RequireDualStack\": must be 'SingleStack' to release the secondary {what}"
        )
    };
    let table = [
        (BOTH, &single, json!({}), "SingleStack IPv4 [10.0.0.7]".to_owned()),
        (BOTH, &single, json!({"ipFamilyPolicy": null}), "SingleStack IPv4 [10.0.0.7]".to_owned()),
        (
            BOTH,
            &single,
            json!({"ipFamilyPolicy": "PreferDualStack"}),
            "PreferDualStack IPv4,IPv6 [10.0.0.7]".to_owned(),
        ),
        (BOTH, &dual, json!({"ipFamilyPolicy": "SingleStack"}), "SingleStack IPv4 [10.0.0.7]".to_owned()),
        (
            BOTH,
            &dual,
            json!({"ipFamilyPolicy": "SingleStack", "clusterIPs": ["10.0.0.7"], "ipFamilies": ["IPv4"]}),
            "SingleStack IPv4 [10.0.0.7]".to_owned(),
        ),
        (BOTH, &dual, json!({"clusterIPs": ["10.0.0.7"]}), released("cluster IP")),
        (BOTH, &dual, json!({"ipFamilies": ["IPv4"]}), released("IP family")),
        // A change of the cluster's families alone changes nothing.
        (BOTH, &prefers(&single), json!({}), "PreferDualStack IPv4 [10.0.0.7]".to_owned()),
        (V4, &prefers(&dual), json!({}), "PreferDualStack IPv4,IPv6 [10.0.0.7,fd00::7]".to_owned()),
        (
            BOTH,
            &prefers(&single),
            json!({"type": "NodePort"}),
            "PreferDualStack IPv4,IPv6 [10.0.0.7]".to_owned(),
        ),
        (
            BOTH,
            &json!({"type": "ExternalName"}),
            json!({"type": "ClusterIP"}),
            "SingleStack IPv4 []".to_owned(),
        ),
    ];
    for (configured, old, change, expected) in table {
        let new = merged(old, change.clone());
        assert_eq!(settled(configured, Some(old.clone()), new), expected, "{configured:?} {old} {change}");
    }
}

fn merged(old: &Value, change: Value) -> Value {
    api_machinery::patch::merge::apply(old, &change)
}

#[test]
fn an_address_that_the_service_has_is_not_malformed() {
    let headless = |ips: &[&str]| json!({"clusterIP": "None", "clusterIPs": ips});
    assert_eq!(
        settled(V4, Some(headless(&["None"])), headless(&["None", "None"])),
        r#"spec.clusterIPs: Invalid value: ["None","None"]: 'None' must be the first and only value"#
    );
}

#[test]
fn an_update_keeps_a_node_port_that_two_protocols_share() {
    let service = |node_port: i64| {
        let ports = ["TCP", "UDP"].map(|name| json!({"name": name, "protocol": name, "nodePort": node_port}));
        json!({"spec": {"type": "NodePort", "ports": ports}})
    };
    let mut new = service(0);
    let old = service(30_053);
    prepare_update(&mut new, &old);
    assert_eq!(new["spec"]["ports"], old["spec"]["ports"]);
}
