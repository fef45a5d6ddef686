//! Tests of the optional plugins, of disabling plugins, and of the configuration file.

use api_machinery::resource::Scope;
use serde_json::json;

use super::testing::{Objects, Write, resource};
use super::*;
use crate::types::UserInfo;

const HEAD: &str = "apiVersion: apiserver.config.k8s.io/v1\nkind: AdmissionConfiguration\nplugins:\n";
const POD_SECURITY: &str = "- name: PodSecurity\n  configuration:\n    apiVersion: pod-security.admission.config.k8s.io/v1\n    \
    kind: PodSecurityConfiguration\n";

/// `other` is the content of `other.yaml`, beside the configuration file.
fn admission(enable: &str, disable: &str, plugins: &str, other: &str) -> Result<Admission, String> {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("admission.yaml");
    std::fs::write(&path, format!("{HEAD}{plugins}")).expect("written");
    std::fs::write(directory.path().join("other.yaml"), other).expect("written");
    let names = |list: &str| list.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
    let settings =
        AdmissionSettings::new(&names(enable), &names(&format!("ServiceAccount {disable}")), Some(&path));
    let namespace = |metadata| ("", "namespaces", json!({"metadata": metadata}));
    let lookup = Objects::of(&[
        namespace(json!({"name": "a"})),
        namespace(json!({"name": "exempt"})),
        namespace(json!({"name": "open", "labels": {"pod-security.kubernetes.io/enforce": "privileged"},
            "annotations": {"scheduler.alpha.kubernetes.io/node-selector": "pool=open"}})),
    ]);
    Ok(Admission {
        authorizer: Arc::new(Authorizer::new(lookup.clone())),
        lookup,
        entropy: Entropy::seeded(1),
        clock: Clock::system(),
        settings: settings.map_err(|error| format!("{error:#}"))?.into(),
    })
}

fn write(plural: &'static str, namespace: &str, spec: Value, old: Option<Value>) -> Write {
    let object = |spec| json!({"metadata": {"name": "x"}, "spec": spec});
    let operation = if old.is_some() { Operation::Update } else { Operation::Create };
    Write::new(
        operation,
        resource("", "Kind", plural, Scope::Namespaced),
        namespace,
        Some(object(spec)),
        old.map(object),
    )
}

/// The admitted spec, or the message of the rejection.
async fn run(admission: &Admission, mut write: Write) -> Result<Value, String> {
    admission.admit(&mut write.request()).await.map_err(|error| error.message().to_owned())?;
    admission.validate(&write.request()).await.map_err(|error| error.message().to_owned())?;
    Ok(write.object.expect("an object")["spec"].take())
}

#[tokio::test]
async fn pod_security_has_defaults_and_exemptions() {
    let file = format!(
        "{POD_SECURITY}    defaults: {{enforce: baseline}}\n    exemptions: {{namespaces: [exempt], usernames: [root], runtimeClasses: ['']}}"
    );
    let strict = admission("", "", &file, "").expect("valid");
    let pod = |namespace| write("pods", namespace, json!({"hostPID": true}), None);
    assert!(
        run(&strict, pod("a"))
            .await
            .expect_err("rejected")
            .contains("violates PodSecurity \"baseline:latest\"")
    );
    for allowed in [pod("open"), pod("exempt"), pod("a").by(UserInfo::new("root", &[]))] {
        run(&strict, allowed).await.expect("allowed");
    }
    run(&admission("", "PodSecurity", &file, "").expect("valid"), pod("a")).await.expect("disabled");
}

#[tokio::test]
async fn labels_on_an_exempt_namespace_give_a_warning() {
    let file = format!("{POD_SECURITY}    exemptions: {{namespaces: [exempt]}}");
    let admission = admission("", "", &file, "").expect("valid");
    let ignored = "namespace \"exempt\" is exempt from Pod Security, and the policy (enforce=baseline:latest) will be ignored";
    for (level, expected) in [("baseline", vec![ignored]), ("privileged", vec![])] {
        let labels = json!({"pod-security.kubernetes.io/enforce": level});
        let namespace = json!({"metadata": {"name": "exempt", "labels": labels}});
        let kind = resource("", "Namespace", "namespaces", Scope::Cluster);
        let mut write = Write::new(Operation::Create, kind, "", Some(namespace), None);
        assert_eq!(admission.validate(&write.request()).await.expect("admitted"), expected);
    }
}

#[tokio::test]
async fn extended_resources_are_tolerated_once_the_plugin_is_enabled() {
    let requesting =
        |name: &str| json!({"resources": {"requests": {name: "1", "cpu": "1", "hugepages-2Mi": "2Mi"}}});
    let toleration = |key: &str| json!({"key": key, "operator": "Exists", "effect": "NoSchedule"});
    let spec = json!({
        "containers": [requesting("b.example/gpu"), requesting("c.example/own")],
        "initContainers": [requesting("a.example/fpga")],
        "tolerations": [toleration("c.example/own")],
    });
    for (plugin, expected) in [
        ("", &["c.example/own"][..]),
        ("ExtendedResourceToleration", &["c.example/own", "a.example/fpga", "b.example/gpu"]),
    ] {
        let admission = admission(plugin, "DefaultTolerationSeconds", "", "").expect("valid");
        let admitted = run(&admission, write("pods", "a", spec.clone(), None)).await.expect("admitted");
        assert_eq!(admitted["tolerations"], Value::from_iter(expected.iter().copied().map(toleration)));
    }
}

#[tokio::test]
async fn new_images_are_always_pulled() {
    let admission = admission("AlwaysPullImages", "", "", "").expect("valid");
    let spec = json!({"containers": [{"name": "c", "image": "i", "imagePullPolicy": "Never"}],
        "volumes": [{"name": "v", "image": {"reference": "r"}}, {"name": "w", "emptyDir": {}}]});
    let admitted = run(&admission, write("pods", "a", spec.clone(), None)).await.expect("admitted");
    assert_eq!(admitted["containers"][0]["imagePullPolicy"], "Always");
    assert_eq!(
        (&admitted["volumes"][0]["image"]["pullPolicy"], &admitted["volumes"][1]),
        (&json!("Always"), &spec["volumes"][1])
    );
    let updated =
        run(&admission, write("pods", "a", spec.clone(), Some(spec.clone()))).await.expect("admitted");
    assert_eq!(updated["containers"], spec["containers"], "the policy of an existing pod is immutable");
    let reverted =
        admission.validate(&write("pods", "a", spec, None).request()).await.expect_err("a webhook reset it");
    assert!(reverted.message().contains("spec.containers[0].imagePullPolicy: Unsupported value: \"Never\""));
}

#[tokio::test]
async fn services_keep_but_do_not_gain_external_ips() {
    let admission = admission("DenyServiceExternalIPs", "", "", "").expect("valid");
    let spec = |addresses: &[&str]| json!({"externalIPs": addresses});
    let change =
        |new, old: Option<&[&str]>| run(&admission, write("services", "a", spec(new), old.map(spec)));
    change(&["192.0.2.1"], Some(&["192.0.2.1", "192.0.2.2"])).await.expect("a subset");
    change(&["192.0.2.1"], Some(&["192.0.2.2"])).await.expect_err("a new address");
    assert!(change(&["192.0.2.1"], None).await.expect_err("new").contains("external IPs is denied"));
}

#[tokio::test]
async fn namespaces_select_nodes() {
    let other =
        "podNodeSelectorPluginConfig: {clusterDefaultNodeSelector: pool=usual, a: 'pool=usual, disk=ssd'}";
    let admission = admission("PodNodeSelector", "", "- {name: PodNodeSelector, path: other.yaml}", other)
        .expect("valid");
    let pod = |namespace, selector| {
        run(&admission, write("pods", namespace, json!({"nodeSelector": selector}), None))
    };
    assert_eq!(pod("open", json!({})).await.expect("admitted")["nodeSelector"], json!({"pool": "open"}));
    let merged = pod("a", json!({"disk": "ssd"})).await.expect("admitted");
    assert_eq!(merged["nodeSelector"], json!({"disk": "ssd", "pool": "usual"}));
    assert!(
        pod("open", json!({"pool": "x"}))
            .await
            .expect_err("conflict")
            .contains("namespace node label selector")
    );
    assert!(pod("a", json!({"gpu": "x"})).await.expect_err("not allowed").contains("whitelist"));
}

#[test]
fn wrong_settings_are_errors_that_name_the_place() {
    let limits = "apiVersion: eventratelimit.admission.k8s.io/v1alpha1\nkind: Configuration\nlimits:\n- {type: User, qps: 0, burst: 1}";
    for (enable, disable, plugins, message) in [
        ("", "Weather", "", "unknown admission plugin \"Weather\""),
        ("Priority", "Priority", "", "Priority is also in --enable-admission-plugins"),
        ("", "CertificateSigning", "", "always runs"),
        ("EventRateLimit", "", "", "needs limits"),
        ("", "", "- {name: PodSecurty}", "line 4: name: unknown variant `PodSecurty`"),
        ("", "", "- {name: EventRateLimit, path: other.yaml}", "line 4"),
        ("", "", "- {name: PodSecurity, path: none.yaml}", "none.yaml: cannot read"),
        (
            "",
            "",
            &format!("{POD_SECURITY}    defaults: {{enforce: strict}}"),
            "line 8: enforce: unknown variant `strict`",
        ),
        ("", "", &format!("{POD_SECURITY}    default: {{enforce: baseline}}"), "line 8"),
        ("", "", &format!("{POD_SECURITY}    limits: []"), "limits: not a field of this plugin"),
    ] {
        let error = admission(enable, disable, plugins, limits).err().expect(message);
        assert!(error.contains(message), "{error}");
    }
    assert!(admission("", "", "- {name: PodSecurity, path: other.yaml}", "# defaults\n").is_ok());
}

#[test]
fn the_entry_of_a_plugin_that_cannot_run_is_skipped() {
    let entry = "- {name: ImagePolicyWebhook, configuration: {imagePolicy: {kubeConfigFile: /none}}}";
    assert!(admission("", "", entry, "").is_ok());
    assert!(admission("", "", &entry.replace("ImagePolicyWebhook", "PodNodeSelector"), "").is_err());
}
