//! Three certificate lifetimes without a failed request: a server with its own node, a joined node, and standalone components
//! that are given the server's changing files. The standalone API server is aggregated into the first and stores in an etcd.

use crate::harness::machine::{Cluster, Form, NODE, binary, until};
use crate::harness::neighbour::Neighbour;

const LIFETIME_SECONDS: i64 = 15;
const JOINED: &str = "172.30.0.3";
const STANDALONE: &str = "--server https://127.0.0.1:7443";

const CRD: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: notes.example.com}
spec:
  group: example.com
  scope: Cluster
  names: {plural: notes, kind: Note}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
";

const AGGREGATION: &str = "
apiVersion: v1
kind: Service
metadata: {name: notes}
spec: {ports: [{port: 443}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: notes, labels: {kubernetes.io/service-name: notes}}
addressType: IPv4
endpoints: [{addresses: [172.30.0.2]}]
ports: [{port: 7443}]
---
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {name: v1.example.com}
spec:
  {group: example.com, version: v1, groupPriorityMinimum: 1, versionPriority: 1, insecureSkipTLSVerify: true,
   service: {namespace: default, name: notes}}
";

#[test]
fn three_certificate_lifetimes_pass_without_an_outage() {
    let cluster = Cluster::machine("lifetimes", Form::Server);
    cluster.prepare();
    let state = cluster.state().display();
    let data = cluster.data().display().to_string();
    let lifetimes =
        format!("--certificate-lifetime {LIFETIME_SECONDS}s --cluster-signing-duration {LIFETIME_SECONDS}s");
    cluster.start_skiff(
        "server.log",
        &format!("{} {lifetimes} --write-kubeconfig {state}/copy", cluster.server_arguments()),
    );
    cluster.wait_for_server();
    until(60, "there is a token", || cluster.data().join("server/node-token").exists());
    let joined = Neighbour::connect(&cluster, "joined", JOINED);
    let agent = format!(
        "agent --server https://{NODE}:6443 --token-file {data}/server/node-token --data-dir {} --node-ip {JOINED} \
         --cgroup-root {}",
        joined.data().display(),
        joined.cgroup()
    );
    joined.start(&[("agent.log", agent)]);
    // The joined node is reachable through its tunnel only.
    cluster.inside(&format!(
        "nft add table inet e2e; nft add chain inet e2e out '{{ type filter hook output priority 0; }}'; \
         nft add rule inet e2e out ip daddr {JOINED} ct state new reject"
    ));
    start_standalone(&cluster);

    let probes = [
        format!("--kubeconfig {state}/copy get --raw /api/v1/nodes/skiff-node/proxy/healthz"),
        "get --raw /api/v1/nodes/joined/proxy/healthz".to_owned(),
        "get --raw /apis/example.com/v1/notes".to_owned(),
        format!("{STANDALONE} get --raw /api/v1/namespaces"),
        // The scheduler authorizes this with a request of its own.
        "--server https://127.0.0.1:11259 get --raw /metrics".to_owned(),
    ];
    for probe in &probes {
        until(90, probe, || cluster.try_kubectl(probe).is_ok());
    }
    let agents = || cluster.inside("exec pgrep --oldest --full 'skiff agent --data-dir'");
    let before = agents();
    let clock = api_machinery::clock::Clock::system();
    cluster.inside(&format!("cp {state}/copy {state}/expired"));
    let end = clock.now() + jiff::SignedDuration::from_secs(3 * LIFETIME_SECONDS);
    while clock.now() < end {
        for probe in &probes {
            cluster.kubectl(&format!("{probe} && sleep 0.2"));
        }
    }

    let expired = cluster.try_kubectl(&format!("--kubeconfig {state}/expired get --raw /api"));
    assert!(expired.expect_err("the old certificate has expired").contains("logged in"));
    let recently = end - jiff::SignedDuration::from_secs(LIFETIME_SECONDS);
    for node in ["skiff-node", "joined"] {
        cluster.wait_for(60, &format!("lease -n kube-node-lease {node}"), ".spec.renewTime", |time| {
            time.parse::<jiff::Timestamp>().is_ok_and(|time| time > recently)
        });
    }
    let logs = cluster.inside(&format!("cat {data}/agent/agent.log {state}/joined-agent.log"));
    assert!(!logs.contains("Unauthorized"), "{logs}");
    assert_eq!(agents(), before, "the node process was not restarted");
    restart_etcd(&cluster, "etcd");
    until(60, "a new connection to etcd", || cluster.try_kubectl(&probes[3]).is_ok());
    incomplete_or_second_starts_are_refused(&cluster);
}

fn tls_directory(cluster: &Cluster) -> String {
    cluster.data().join("server/tls").display().to_string()
}

fn start_etcd(cluster: &Cluster, directory: &str) {
    let tls = tls_directory(cluster);
    let state = cluster.state().display();
    let line = format!(
        "echo $$ >{state}/etcd.pid; exec etcd --data-dir {state}/{directory} --listen-client-urls https://127.0.0.1:2379 \
         --advertise-client-urls https://127.0.0.1:2379 --cert-file {tls}/server.pem --key-file {tls}/server.pem \
         --client-cert-auth --trusted-ca-file {state}/ca.crt"
    );
    cluster.start_program("etcd.log", &line);
}

fn restart_etcd(cluster: &Cluster, directory: &str) {
    let process = cluster.inside(&format!("cat {}/etcd.pid", cluster.state().display()));
    cluster.kill_process(&process);
    cluster.wait_for_end(&process);
    start_etcd(cluster, directory);
}

fn start_standalone(cluster: &Cluster) {
    let tls = tls_directory(cluster);
    let state = cluster.state().display();
    cluster.inside(&format!("openssl x509 -in {tls}/ca.pem -out {state}/ca.crt"));
    start_etcd(cluster, "etcd");
    let serving = format!(
        "--tls-cert-file {tls}/server.pem --tls-private-key-file {tls}/server.pem --client-ca-file {state}/ca.crt"
    );
    let api_server = format!(
        "kube-apiserver {serving} --secure-port 7443 --advertise-address {NODE} --data-dir {state}/standalone \
         --etcd-servers https://127.0.0.1:2379 --etcd-cafile {state}/ca.crt --etcd-certfile {tls}/admin.pem \
         --etcd-keyfile {tls}/admin.pem --requestheader-client-ca-file {tls}/front-proxy-ca.pem \
         --service-account-issuer https://a --service-account-signing-key-file {tls}/service-account.key \
         --kubelet-client-certificate {tls}/kubelet-client.pem --kubelet-client-key {tls}/kubelet-client.pem"
    );
    cluster.start_skiff("kube-apiserver.log", &api_server);
    let scheduler = format!(
        "kube-scheduler {serving} --secure-port 11259 --kubeconfig {tls}/../cred/scheduler.kubeconfig"
    );
    cluster.start_skiff("kube-scheduler.log", &scheduler);
    std::fs::write(cluster.state().join("crd.yaml"), CRD).expect("written");
    let create = format!("{STANDALONE} apply --validate=false -f {state}/crd.yaml");
    until(60, "the standalone API server is ready", || cluster.try_kubectl(&create).is_ok());
    cluster.apply(AGGREGATION);
}

fn incomplete_or_second_starts_are_refused(cluster: &Cluster) {
    let tls = tls_directory(cluster);
    let state = cluster.state().display();
    let refused = |arguments: String, expected: &str| {
        let error = cluster
            .try_inside(&format!("timeout 60 {} {arguments}", binary().display()))
            .expect_err(&arguments);
        assert!(error.contains(expected), "{arguments}: {error}");
    };
    refused(
        format!("agent --node-ip 127.0.0.9 --data-dir {}", cluster.data().display()),
        "another agent runs",
    );
    let server = format!(
        "server --disable-agent --node-ip {NODE} --https-listen-port 8443 --datastore-endpoint https://127.0.0.1:2379 \
         --datastore-cafile {state}/ca.crt --datastore-certfile {tls}/admin.pem --datastore-keyfile {tls}/admin.pem"
    );
    refused(format!("{server} --data-dir {state}/new"), "copy them from another server");
    assert!(!cluster.state().join("new").exists(), "no keys were created");
    cluster.kill_nine("skiff kube-apiserver");
    restart_etcd(cluster, "empty-etcd");
    refused(format!("{server} --data-dir {state}/standalone"), "this etcd is empty");
}
