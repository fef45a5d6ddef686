//! Skiff's components mixed with stock ones: the Go scheduler, controllers, kubelet and kube-proxy on Skiff's API
//! server, and Skiff's on the Go API server with etcd, or all of them in a kubeadm layout. Swapping one for the other
//! must make no difference.

use std::path::Path;

use k8s_openapi::api::apps::v1::{DaemonSet, StatefulSet};
use k8s_openapi::api::batch::v1::Job;

use crate::harness::machine::{Cluster, Form, NODE, require_files, until};
use crate::harness::runtime::Runtime;
use crate::setup::components::{self, Node};

/// Where `scripts/setup --tests` puts the programs of stock Kubernetes.
pub const STOCK: &str = "out/upstream/bin";

/// A bit of everything that the control plane and a node have to agree on.
const APPLICATION: &str = r#"
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: web}
spec:
  serviceName: web
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 1
      initContainers:
        - {name: aside, image: "skiff.local/busybox:1.35", restartPolicy: Always, command: [sleep, "1000"]}
        - name: before
          image: skiff.local/busybox:1.35
          command: [sh, -c, "echo $WHO >/data/who"]
          env: [{name: WHO, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
          volumeMounts: [{name: data, mountPath: /data}]
      containers:
        - name: main
          image: skiff.local/busybox:1.35
          command: [httpd, -f, -p, "8080", -h, /data]
          envFrom: [{configMapRef: {name: settings}}]
          readinessProbe: {httpGet: {path: /who, port: 8080}, periodSeconds: 1}
          livenessProbe: {exec: {command: [cat, /data/who]}}
          resources: {requests: {cpu: 10m, memory: 16Mi}, limits: {memory: 64Mi}}
          volumeMounts: [{name: data, mountPath: /data}, {name: all, mountPath: /all}]
      volumes:
        - {name: data, emptyDir: {}}
        - name: all
          projected:
            sources:
              - {configMap: {name: settings}}
              - {secret: {name: password}}
              - {downwardAPI: {items: [{path: name, fieldRef: {fieldPath: metadata.name}}]}}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: settings}, data: {COLOUR: blue}}
---
{apiVersion: v1, kind: Secret, metadata: {name: password}, stringData: {password: word}}
---
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: once}
spec:
  completions: 2
  completionMode: Indexed
  template:
    spec:
      restartPolicy: Never
      containers: [{name: main, image: "skiff.local/busybox:1.35", command: [sh, -c, "echo part $JOB_COMPLETION_INDEX"]}]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: everywhere}
spec:
  selector: {matchLabels: {app: everywhere}}
  template:
    metadata: {labels: {app: everywhere}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: main, image: "skiff.local/busybox:1.35", command: [sleep, "1000"]}]
"#;

/// The pods' cgroup, for either kubelet. A stock kubelet needs it in every hierarchy.
fn cgroup(cluster: &Cluster) -> String {
    let name = format!("/skiff-{}", cluster.name());
    cluster.inside(&format!("for one in $(find /sys/fs/cgroup -maxdepth 2 -name cgroup.procs -printf '%h '); do mkdir -p $one{name}; done"));
    name
}

/// An empty machine; `None` unless stock Kubernetes is [`require_files`].
pub fn empty_machine(name: &str) -> Cluster {
    require_files(&[&format!("{STOCK}/kubelet")]);
    Cluster::machine(name, Form::Components).with_runtime(Runtime::Unset)
}

/// The same with certificates and images, where nothing runs yet.
fn machine(name: &str) -> Cluster {
    let cluster = empty_machine(name);
    cluster.prepare();
    cluster
}

/// Starts a stock program.
fn start(cluster: &Cluster, program: &str, arguments: &str) {
    let log = format!("stock-{program}.log");
    cluster.start_program(&log, &format!("exec setsid {STOCK}/{program} {arguments}"));
}

/// The application starts and behaves as expected.
pub fn works(cluster: &Cluster) {
    // Kubelets authorize access to their pods, and the API server's certificate here has no such permission yet.
    cluster.kubectl(
        "create clusterrolebinding kubelet-client --clusterrole=system:kubelet-api-admin --user=kube-apiserver-kubelet-client",
    );
    cluster.apply(APPLICATION);
    cluster.api().wait_until_ready::<StatefulSet>("web");
    cluster.api().wait_until_ready::<DaemonSet>("everywhere");
    cluster.api().wait_until_ready::<Job>("once");
    let read = |file: &str| cluster.kubectl(&format!("exec web-1 -c main -- cat {file}"));
    assert_eq!(
        (read("/all/COLOUR"), read("/all/password"), read("/all/name")),
        ("blue".into(), "word".into(), "web-1".into())
    );
    assert!(cluster.kubectl("logs job/once --all-pods").contains("part 1"));
    let token = read("/var/run/secrets/kubernetes.io/serviceaccount/token");
    assert!(whoami(cluster, &token).contains("system:serviceaccount:default:default"), "a pod's token");
    let address = cluster.kubectl("get service web -o jsonpath='{.spec.clusterIP}'");
    for pod in ["web-0", "web-1"] {
        until(30, "the Service leads to every pod", || {
            cluster
                .try_inside(&format!("curl -s --max-time 2 http://{address}/who"))
                .is_ok_and(|who| who == pod)
        });
    }
    cluster.kubectl("delete pod web-0");
    cluster.api().wait_until_ready::<StatefulSet>("web");
    cluster.kubectl("delete statefulset/web --cascade=foreground --timeout=60s");
    until(30, "no pod is left of it", || cluster.kubectl("get pods -l app=web -o name").is_empty());
}

#[test]
fn stock_components_on_skiffs_api_server() {
    let cluster = machine("mixed").with_runtime(Runtime::Containerd);
    let pki = cluster.kubeconfig();
    let pki = pki.parent().map(Path::display).expect("a folder");
    components::start_api_server(&cluster);
    cluster.wait_for_server();
    let requested = |name: &str| {
        let file = format!("{pki}/{name}.kubeconfig");
        format!("--kubeconfig {file} --authentication-kubeconfig {file} --authorization-kubeconfig {file}")
    };
    start(&cluster, "kube-scheduler", &requested("scheduler"));
    start(
        &cluster,
        "kube-controller-manager",
        &format!(
            "{} --root-ca-file {pki}/ca.crt --cluster-signing-cert-file {pki}/ca.crt --cluster-signing-key-file {pki}/ca.key \
             --service-account-private-key-file {pki}/sa.key --use-service-account-credentials --allocate-node-cidrs \
             --cluster-cidr 10.42.0.0/16 --service-cluster-ip-range 10.43.0.0/16",
            requested("controller-manager")
        ),
    );
    // Skiff's kubelet sets up containerd and the pod network; then the stock one takes over.
    components::start_node(&cluster, &Node::first(&cluster));
    cluster.api().wait_until_ready::<k8s_openapi::api::core::v1::Node>("skiff-node");
    for part in ["skiff kubelet", "skiff kube-proxy"] {
        let process = cluster.process(part).expect("it runs");
        cluster.inside(&format!("kill {process}"));
        cluster.wait_for_end(&process);
    }
    let data = cluster.data();
    // The test host's disk may be nearly full.
    let configuration = format!(
        "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n\
         authentication: {{x509: {{clientCAFile: {pki}/ca.crt}}, webhook: {{enabled: true}}, anonymous: {{enabled: false}}}}\n\
         authorization: {{mode: Webhook}}\nclusterDNS: [10.43.0.10]\nclusterDomain: cluster.local\ncgroupDriver: cgroupfs\n\
         cgroupRoot: {}\nenforceNodeAllocatable: []\nfailSwapOn: false\nevictionHard: {{nodefs.available: 1Mi}}\n\
         tlsCertFile: {pki}/skiff-node-serving.crt\ntlsPrivateKeyFile: {pki}/skiff-node-serving.key\n\
         containerRuntimeEndpoint: unix://{}/agent/containerd/containerd.sock\n",
        cgroup(&cluster),
        data.display(),
    );
    let file = cluster.state().join("kubelet.yaml");
    std::fs::write(&file, configuration).expect("a file");
    let file = file.display();
    start(
        &cluster,
        "kubelet",
        &format!(
            "--config {file} --kubeconfig {pki}/skiff-node.kubeconfig --hostname-override skiff-node --node-ip {NODE} \
             --root-dir {}/stock-kubelet --cert-dir {}/stock-kubelet/certificates",
            data.display(),
            data.display(),
        ),
    );
    start(
        &cluster,
        "kube-proxy",
        &format!(
            "--kubeconfig {pki}/kube-proxy.kubeconfig --cluster-cidr 10.42.0.0/16 --proxy-mode nftables \
             --hostname-override skiff-node --conntrack-max-per-core 0 --conntrack-min 0 \
             --conntrack-tcp-timeout-established 0s --conntrack-tcp-timeout-close-wait 0s"
        ),
    );
    cluster.wait_for(60, "node/skiff-node", ".status.nodeInfo.kubeletVersion", |version| {
        !version.contains("skiff") && version.starts_with("v1.34")
    });
    works(&cluster);
    tokens_in_secrets(&cluster);
}

/// A machine with the stock API server, and Skiff's other components. `kubelet` has further flags.
pub fn with_stock_api_server(name: &str, kubelet: &str) -> Cluster {
    let cluster = machine(name);
    let pki = cluster.kubeconfig();
    let pki = pki.parent().map(Path::display).expect("a folder");
    let data = cluster.data();
    cluster.start_program(
        "etcd.log",
        &format!(
            "exec setsid etcd --data-dir {}/etcd --listen-client-urls http://127.0.0.1:2379 \
             --advertise-client-urls http://127.0.0.1:2379 --listen-peer-urls http://127.0.0.1:2380",
            data.display()
        ),
    );
    cluster.inside(&format!("openssl pkey -in {pki}/sa.key -pubout -out {pki}/sa.pub"));
    start(
        &cluster,
        "kube-apiserver",
        &format!(
            "--etcd-servers http://127.0.0.1:2379 --advertise-address {NODE} --tls-cert-file {pki}/apiserver.crt \
             --tls-private-key-file {pki}/apiserver.key --client-ca-file {pki}/ca.crt \
             --service-cluster-ip-range 10.43.0.0/16 --service-account-issuer https://kubernetes.default.svc.cluster.local \
             --service-account-signing-key-file {pki}/sa.key --service-account-key-file {pki}/sa.pub \
             --kubelet-client-certificate {pki}/kubelet-client.crt --kubelet-client-key {pki}/kubelet-client.key \
             --kubelet-certificate-authority {pki}/ca.crt --kubelet-preferred-address-types InternalIP \
             --authorization-mode Node,RBAC --enable-admission-plugins NodeRestriction"
        ),
    );
    until(60, "the stock API server is ready", || cluster.try_kubectl("get --raw /readyz").is_ok());
    // Upstream's roles do not let a node read what NetworkPolicy needs, and no pod starts without that.
    cluster
        .kubectl("create clusterrole policies --verb list,watch --resource networkpolicies,pods,namespaces");
    cluster.kubectl("create clusterrolebinding policies --clusterrole policies --user system:kube-proxy");
    components::start_scheduler(&cluster, "kube-scheduler.log", 10259);
    components::start_controllers(
        &cluster,
        &format!("--use-service-account-credentials --service-account-private-key-file {pki}/sa.key"),
    );
    components::start_node(&cluster, &Node { kubelet, ..Node::first(&cluster) });
    cluster.api().wait_until_ready::<k8s_openapi::api::core::v1::Node>("skiff-node");
    cluster
}

#[test]
fn skiffs_components_on_the_stock_api_server() {
    let cluster = with_stock_api_server("stock-server", "");
    works(&cluster);
    tokens_in_secrets(&cluster);
    let log = std::fs::read_to_string(cluster.state().join("kube-controller-manager.log")).expect("a log");
    let denied: Vec<&str> = log.lines().filter(|line| line.contains("is forbidden")).collect();
    assert!(denied.is_empty(), "upstream's controllers need fewer rights: {denied:#?}");
}

/// The token in a ServiceAccount's Secret authenticates as that account.
pub fn tokens_in_secrets(cluster: &Cluster) {
    cluster.apply(
        "{apiVersion: v1, kind: Secret, type: kubernetes.io/service-account-token, metadata: {name: for-tools, \
         annotations: {kubernetes.io/service-account.name: default}}}",
    );
    cluster.kubectl("wait --for=jsonpath='{.data.token}' secret/for-tools --timeout=60s");
    let token = cluster.kubectl("get secret for-tools -o jsonpath='{.data.token}' | base64 --decode");
    let response = whoami(cluster, &token);
    assert!(response.contains("system:serviceaccount:default:default"), "{response}");
}

/// The user that the API server reports for a token.
fn whoami(cluster: &Cluster, token: &str) -> String {
    let review = "https://127.0.0.1:6443/apis/authentication.k8s.io/v1/selfsubjectreviews";
    cluster.inside(&format!(
        "curl -sk --max-time 5 -H 'Authorization: Bearer {token}' -H 'Content-Type: application/json' -d '{{}}' {review}"
    ))
}
