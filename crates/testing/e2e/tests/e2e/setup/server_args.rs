//! The flags that kubespray and the CIS benchmark set take effect through `--kube-*-arg`.

use base64::Engine as _;
use k8s_openapi::api::core::v1::ServiceAccount;
use serde_json::{Value, json};

use crate::harness::machine::{Cluster, Form, binary, until};

const ADMISSION: &str = "
apiVersion: apiserver.config.k8s.io/v1
kind: AdmissionConfiguration
plugins:
- name: PodSecurity
  configuration:
    apiVersion: pod-security.admission.config.k8s.io/v1
    kind: PodSecurityConfiguration
    defaults: {enforce: baseline}
";

const CONFIG: &str = "
kube-apiserver-arg:
- v=4
- profiling=false
- watch-cache-sizes=pods#1
- anonymous-auth=false
- feature-gates=RotateKubeletServerCertificate=true
- tls-cipher-suites=TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384
- strict-transport-security-directives=max-age=60,preload
- enable-admission-plugins=NodeRestriction,AlwaysPullImages
- enable-admission-plugins=DenyServiceExternalIPs
- disable-admission-plugins=ValidatingAdmissionWebhook
- default-not-ready-toleration-seconds=30
- service-account-issuer=https://issuer.test
- api-audiences=cluster
- service-account-max-token-expiration=2h
- shutdown-delay-duration=1h
kube-controller-manager-arg:
- use-service-account-credentials=true
- terminated-pod-gc-threshold=1
- node-cidr-mask-size=26
- node-startup-grace-period=1s
- controllers=*,-job,-ttl
kube-scheduler-arg:
- tls-min-version=VersionTLS13
- authorization-always-allow-paths=/metrics
";

/// The webhook would reject every pod, since its Service does not exist.
const OBJECTS: &str = r#"
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: broken}
webhooks:
- name: broken.example.com
  admissionReviewVersions: [v1]
  sideEffects: None
  clientConfig: {service: {namespace: default, name: none}}
  rules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}]
---
apiVersion: v1
kind: Node
metadata: {name: other}
spec: {unschedulable: true}
"#;

#[test]
fn control_plane_args_take_effect() {
    let cluster = Cluster::machine("server-args", Form::Server);
    wrong_flags_stop_the_start(&cluster);
    let [config, admission] =
        ["config.yaml", "admission.yaml"].map(|name| cluster.state().join(name).display().to_string());
    std::fs::write(&admission, ADMISSION).expect("written");
    let text = CONFIG.replace("- v=4", &format!("- v=4\n- admission-control-config-file={admission}"));
    std::fs::write(&config, text).expect("written");
    cluster.start_skiff(
        "server.log",
        &format!("{} --disable-agent --config {config}", cluster.server_arguments()),
    );
    cluster.wait_for_server();
    cluster.api().wait_until_created::<ServiceAccount>("default");
    let log = std::fs::read_to_string(cluster.state().join("server.log")).expect("a log");
    assert!(log.contains("--watch-cache-sizes has no effect") && log.contains("request completed"), "{log}");
    assert!(!log.contains("--profiling"), "{log}");
    cluster.apply(OBJECTS);
    listeners_follow_their_flags(&cluster);
    admission_and_tokens_follow_their_flags(&cluster);
    controllers_follow_their_flags(&cluster);
    controllers_work_within_their_roles(&cluster);

    cluster.inside(&format!("kill {}", cluster.process("skiff server").expect("a server")));
    until(60, "/readyz fails", || cluster.try_kubectl("get --raw /readyz").is_err());
    cluster.kubectl("get namespace default");
}

fn wrong_flags_stop_the_start(cluster: &Cluster) {
    let server = cluster.server_arguments();
    for (line, expected) in [
        (format!("{server} --kube-apiserver-arg audit-policy-file=/none"), "--audit-policy-file: /none"),
        (format!("{server} --kube-apiserver-arg etcd-servers=a"), "use --datastore-endpoint"),
        (
            "kube-scheduler -v=2 --feature-gates=CSIVolumeHealth=true".to_owned(),
            "CSIVolumeHealth=true is not supported",
        ),
    ] {
        let error =
            cluster.try_inside(&format!("timeout 60 {} {line}", binary().display())).expect_err(&line);
        assert!(error.contains(expected), "{line}: {error}");
    }
    let version = cluster.inside(&format!("{} kubelet --version", binary().display()));
    assert!(version.starts_with("Kubernetes v1."), "{version}");
}

fn listeners_follow_their_flags(cluster: &Cluster) {
    let curl =
        |arguments: &str| cluster.try_inside(&format!("curl -skSi --max-time 60 --noproxy '*' {arguments}"));
    let tls12 = |bits| {
        let ciphers = ["ECDSA", "RSA"].map(|key| format!("ECDHE-{key}-{bits}")).join(":");
        curl(&format!("--tls-max 1.2 --ciphers {ciphers} https://127.0.0.1:6443/healthz"))
    };
    let response = tls12("AES256-GCM-SHA384").expect("an allowed suite");
    assert!(response.contains(" 401") && response.contains("security: max-age=60; preload"), "{response}");
    assert!(tls12("AES128-GCM-SHA256").expect_err("not in the list").contains("handshake failure"));

    let is_leader =
        || curl("https://127.0.0.1:10259/metrics").is_ok_and(|text| text.contains("scheduler\"} 1"));
    until(60, "the scheduler serves public metrics", is_leader);
    assert!(curl("https://127.0.0.1:10259/healthz").expect("a response").contains(" 401"));
    assert!(curl("--tls-max 1.2 https://127.0.0.1:10259/metrics").expect_err("too old").contains("alert"));
    assert!(curl("https://127.0.0.1:10257/metrics").expect("open by default").contains(" 401"));
}

fn admission_and_tokens_follow_their_flags(cluster: &Cluster) {
    let error = cluster.try_kubectl("run p --image=i:1 --privileged").expect_err("baseline");
    assert!(error.contains("violates PodSecurity"), "{error}");
    cluster.kubectl("run a --image=i:1 --restart=Never");
    let spec = &cluster.get("pod a")["spec"];
    assert_eq!(spec["containers"][0]["imagePullPolicy"], "Always");
    assert_eq!([0, 1].map(|at| spec["tolerations"][at]["tolerationSeconds"].as_i64()), [Some(30), Some(300)]);
    let error = cluster.try_kubectl("expose pod a --port 80 --external-ip 192.0.2.1").expect_err("denied");
    assert!(error.contains("Use of external IPs is denied"), "{error}");

    let token = cluster.kubectl("create token default --duration 24h");
    let claims =
        base64::engine::general_purpose::URL_SAFE_NO_PAD.decode(token.split('.').nth(1).expect("a JWT"));
    let claims: Value = serde_json::from_slice(&claims.expect("base64")).expect("JSON");
    assert_eq!((&claims["iss"], &claims["aud"]), (&json!("https://issuer.test"), &json!(["cluster"])));
    assert_eq!(claims["exp"].as_i64(), claims["iat"].as_i64().map(|issued| issued + 7200));
    let request = format!(
        "curl -sk --noproxy '*' -H 'Authorization: Bearer {}' https://127.0.0.1:6443/healthz",
        token.trim()
    );
    assert_eq!(cluster.inside(&request).trim(), "ok");
}

fn controllers_follow_their_flags(cluster: &Cluster) {
    cluster.kubectl("create job never --image=i:1");
    cluster.wait_for(60, "node other", ".spec.podCIDR", |cidr| cidr.ends_with("/26"));
    cluster.kubectl("run b --image=i:1 --restart=Never");
    for pod in ["a", "b"] {
        cluster.kubectl(&format!(
            r#"patch pod {pod} --subresource=status -p '{{"status":{{"phase":"Failed"}}}}'"#
        ));
    }
    until(60, "only the newer pod is left, and none of the Job", || {
        cluster.kubectl("get pods -o name").trim() == "pod/b"
    });
}

/// Each controller acts as its own service account, which has upstream's role.
fn controllers_work_within_their_roles(cluster: &Cluster) {
    cluster.kubectl("create namespace team");
    cluster.kubectl("-n team create quota q --hard=pods=5");
    cluster.kubectl("-n team create deployment web --image=i:1");
    cluster.wait_for(60, "-n team quota q", ".status.used.pods", |used| used == "1");
    cluster.wait_for(60, "-n team deployment web", ".metadata.annotations", |all| all.contains("revision"));
    cluster.wait_for(120, "node other", ".status.conditions[*].status", |all| all.contains("Unknown"));
    cluster.kubectl("delete namespace team --timeout=120s");
    cluster.kubectl("-n kube-public get configmap cluster-info");
    let log = std::fs::read_to_string(cluster.state().join("server.log")).expect("a log");
    assert_eq!(log.lines().find(|line| line.contains("is forbidden: User")), None);
}
