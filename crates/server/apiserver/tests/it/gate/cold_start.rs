//! The writes that a cluster needs in order to start pass a fail-closed webhook only while its own pods do not run.

use serde_json::{Value, json};

use super::admin;
use super::join::{request, token};
use super::proxies::{NodeEnd, SILENT, endpoint, endpoints, pod, service};
use super::tunnels::Machine;
use crate::kubelets::local;
use crate::webhooks::receiver::{Receiver, bundle};

const KINDS: [&str; 2] = ["mutating", "validating"];
const POD: &str = "10.42.0.7:8443";
const KUBELET: &str = "10.9.0.1:10250";

/// A webhook server behind the Service `web`, whose pod and EndpointSlice say that it is ready.
struct Setup {
    machine: Machine,
    receiver: Receiver,
    node: NodeEnd,
    kind: &'static str,
}

impl Setup {
    async fn start(kind: &'static str) -> Setup {
        let machine = Machine::start(local()).await;
        let receiver = Receiver::named("web.default.svc").await;
        let node = NodeEnd::open(&machine, &[(POD, receiver.address)]).await;
        pod(&machine, "hook", "10.42.0.7").await;
        service(&machine).await;
        endpoints(&machine, 8443, json!([endpoint("10.42.0.7", "default", "hook", true)])).await;
        Setup { machine, receiver, node, kind }
    }

    async fn write(&self, method: &str, path: &str, object: &Value) {
        self.machine.cluster.must(&admin(), method, path, Some(object)).await;
        self.machine.cluster.server.lookup().wait_until_fresh().await.expect("a view that is not older");
    }

    async fn set_status(&self, path: &str, field: &str, value: Value) {
        let mut object = self.machine.cluster.must(&admin(), "GET", path, None).await;
        object["status"][field] = value;
        self.write("PUT", &format!("{path}/status"), &object).await;
    }

    /// Replaces the webhook on new Secrets and CSRs.
    async fn configure(&self, client_config: Value, timeout_seconds: u32) {
        let resources = ["secrets", "certificatesigningrequests"];
        let rule = json!({"operations": ["CREATE"], "apiGroups": ["*"], "apiVersions": ["v1"], "resources": resources});
        let webhook = json!({
            "name": "hook.example.com", "sideEffects": "None", "admissionReviewVersions": ["v1"],
            "clientConfig": client_config, "rules": [rule], "timeoutSeconds": timeout_seconds,
        });

        let path = format!("/apis/admissionregistration.k8s.io/v1/{}webhookconfigurations", self.kind);
        self.machine.cluster.send(&admin(), "DELETE", &format!("{path}/hook"), None).await;
        self.write("POST", &path, &json!({"metadata": {"name": "hook"}, "webhooks": [webhook]})).await;
    }

    async fn call_service(&self, path: &str, timeout_seconds: u32) {
        let service = json!({"namespace": "default", "name": "web", "port": 80, "path": format!("/{path}")});
        self.configure(
            json!({"service": service, "caBundle": bundle(&self.receiver.authority)}),
            timeout_seconds,
        )
        .await;
    }

    /// The status code of a write by the server itself.
    async fn system_write(&self) -> u16 {
        let secret = json!({"metadata": {"generateName": "s-"}});
        let user = apiserver::loopback::identity();
        self.machine.cluster.send(&user, "POST", "/api/v1/namespaces/default/secrets", Some(&secret)).await.0
    }
}

#[tokio::test]
async fn a_slow_webhook_is_obeyed() {
    let check = async |kind| {
        let setup = Setup::start(kind).await;
        setup.call_service("slow-deny", 30).await;
        assert_eq!(setup.system_write().await, 403, "{kind}");
        assert_eq!(setup.node.dialed(), [POD], "the review is sent on the connection that found the pod");
        setup.machine.stop().await;
    };
    futures::future::join_all(KINDS.map(check)).await;
}

#[tokio::test]
async fn a_running_webhook_that_fails_refuses_the_write() {
    for kind in KINDS {
        let setup = Setup::start(kind).await;
        setup.call_service("allow", 30).await;
        assert_eq!(setup.system_write().await, 201, "{kind}");

        for way in ["broken", "garbage", "another-uid"] {
            setup.call_service(way, 30).await;
            assert_eq!(setup.system_write().await, 500, "{kind} {way}");
        }
        setup.call_service("hang", 3).await;
        assert_eq!(setup.system_write().await, 500, "{kind}: a timeout");

        let impostor = Receiver::named("web.default.svc").await;
        setup.node.redirect(POD, impostor.address);
        setup.call_service("allow", 30).await;
        assert_eq!(setup.system_write().await, 500, "{kind}: a certificate of another CA");
        setup.machine.stop().await;
    }
}

#[tokio::test]
async fn endpoints_that_only_say_ready_do_not_hold_up_a_start() {
    for kind in KINDS {
        let setup = Setup::start(kind).await;
        setup.call_service("deny", 30).await;
        setup.node.redirect(POD, SILENT);
        assert_eq!(setup.system_write().await, 201, "{kind}: no route yet");

        // The node refuses the addresses that it has no redirection for.
        let mut replicas = Vec::new();
        for number in 10..16 {
            let name = format!("hook-{number}");
            let address = format!("10.42.0.{number}");
            pod(&setup.machine, &name, &address).await;
            replicas.push(endpoint(&address, "default", &name, true));
        }
        endpoints(&setup.machine, 8443, replicas.into()).await;
        assert_eq!(setup.system_write().await, 201, "{kind}: nothing listens");

        setup.node.redirect("10.42.0.15:8443", setup.receiver.address);
        for _ in 0..6 {
            assert_eq!(setup.system_write().await, 403, "{kind}: one replica is enough");
        }

        endpoints(&setup.machine, 8443, json!([])).await;
        assert_eq!(setup.system_write().await, 201, "{kind}: no endpoints");
        setup.machine.stop().await;
    }
}

#[tokio::test]
async fn only_the_csr_of_an_existing_node_passes_a_webhook_that_is_down() {
    const REQUESTS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
    const KUBELET_CLIENT: &str = "kubernetes.io/kube-apiserver-client-kubelet";
    let setup = Setup::start("validating").await;
    let cluster = &setup.machine.cluster;
    token(cluster, "abcdef", 600).await;
    setup.call_service("deny", 30).await;
    endpoints(&setup.machine, 8443, json!([])).await;

    let with_token = [("authorization", "Bearer abcdef.0123456789abcdef")];
    for (name, subject, signer, expected) in [
        ("imported", ("system:node:a", "system:nodes"), KUBELET_CLIENT, 201),
        ("new", ("system:node:new", "system:nodes"), KUBELET_CLIENT, 500),
        ("person", ("ann", "team"), "kubernetes.io/kube-apiserver-client", 500),
    ] {
        let csr = request(name, subject, signer);
        let (code, reply) = cluster.outside(None, &with_token, "POST", REQUESTS, Some(&csr)).await;
        assert_eq!(code, expected, "{name}: {reply}");
    }
    setup.machine.stop().await;
}

#[tokio::test]
async fn another_pod_at_the_old_address_does_not_hold_up_a_start() {
    const HOOK: &str = "/api/v1/namespaces/default/pods/hook";
    let setup = Setup::start("validating").await;
    setup.call_service("deny", 30).await;
    setup.set_status(HOOK, "conditions", json!([{"type": "Ready", "status": "False"}])).await;
    assert_eq!(setup.system_write().await, 403, "a pod that responds is obeyed, ready or not");

    let other = Receiver::named("other.default.svc").await;
    setup.node.redirect(POD, other.address);
    assert_eq!(setup.system_write().await, 201);
    setup.machine.stop().await;
}

#[tokio::test]
async fn a_pod_that_falls_silent_is_down_only_with_its_node() {
    let setup = Setup::start("validating").await;
    let node = "/api/v1/nodes/a";
    setup.set_status(node, "addresses", json!([{"type": "InternalIP", "address": "10.9.0.1"}])).await;
    setup.set_status(node, "daemonEndpoints", json!({"kubeletEndpoint": {"Port": 10250}})).await;
    setup.call_service("deny", 3).await;
    assert_eq!(setup.system_write().await, 403);

    setup.node.redirect(POD, SILENT);
    setup.node.redirect(KUBELET, setup.machine.kubelet.address);
    assert_eq!(setup.system_write().await, 500, "its backlog is full");

    setup.node.redirect(KUBELET, SILENT);
    assert_eq!(setup.system_write().await, 201, "its node is lost");
    setup.machine.stop().await;
}

#[tokio::test]
async fn a_url_is_passed_only_if_it_leads_to_pods() {
    let setup = Setup::start("mutating").await;
    let closed =
        test_support::bind_tcp("127.0.0.1:0").await.expect("a port").local_addr().expect("an address");
    setup.configure(json!({"url": format!("https://{closed}/")}), 30).await;
    assert_eq!(setup.system_write().await, 500, "a program outside the cluster");

    let container = json!({"name": "c", "image": "i", "ports": [{"containerPort": closed.port()}]});
    setup.machine.cluster.pod("on-host", "a", json!({"hostNetwork": true, "containers": [container]})).await;
    setup.machine.cluster.server.lookup().wait_until_fresh().await.expect("a view that is not older");
    assert_eq!(setup.system_write().await, 201, "a pod on the host's network");
    setup.machine.stop().await;
}

#[tokio::test]
async fn an_aggregated_webhook_is_passed_while_its_pods_are_down() {
    let setup = Setup::start("validating").await;
    endpoints(&setup.machine, 8443, json!([])).await;
    let spec = json!({
        "group": "hooks.example.com", "version": "v1", "groupPriorityMinimum": 1, "versionPriority": 1,
        "service": {"namespace": "default", "name": "web", "port": 80}, "insecureSkipTLSVerify": true,
    });
    let api_service = json!({"metadata": {"name": "v1.hooks.example.com"}, "spec": spec});
    setup.write("POST", "/apis/apiregistration.k8s.io/v1/apiservices", &api_service).await;

    let path = "/apis/hooks.example.com/v1/reviews";
    setup
        .configure(json!({"service": {"namespace": "default", "name": "kubernetes", "path": path}}), 30)
        .await;
    assert_eq!(setup.system_write().await, 201);
    setup.machine.stop().await;
}
