//! Rotates every certificate and key of a cluster with two servers and a joined node, under a client's steady requests.

use std::sync::atomic::{AtomicBool, Ordering};

use k8s_openapi::api::core::v1::Pod;

use crate::harness::machine::{Cluster, Form, NODE, binary, until};
use crate::harness::neighbour::Neighbour;

const SECOND: &str = "172.30.0.3";
const JOINED: &str = "172.30.0.4";
const TOKEN: &str = "--token the-secret-of-this-cluster";
/// What the client requests, and from which server.
const PATHS: [(&str, &str); 3] = [
    (NODE, "/api/v1/nodes/joined/proxy/healthz"),
    (NODE, "/api/v1/nodes/skiff-node/proxy/healthz"),
    (SECOND, "/api/v1/namespaces/default/secrets/kept"),
];

fn skiff(cluster: &Cluster, line: &str) -> Result<String, String> {
    cluster.try_inside(&format!("{} {line} --data-dir {}", binary().display(), cluster.data().display()))
}

fn join(machine: &Neighbour<'_>, role: &str) {
    let flags = format!(
        "--data-dir {} --node-ip {} --cgroup-root {}",
        machine.data().display(),
        machine.address,
        machine.cgroup()
    );
    machine.start(&[("skiff.log", format!("{role} --server https://{NODE}:6443 {TOKEN} {flags}"))]);
}

/// Requests a path with a token, and trusts only the CA in the file `ca` of the state directory.
fn request(cluster: &Cluster, ca: &str, token: &str, server: &str, path: &str) -> Result<String, String> {
    let state = cluster.state().display();
    let header = format!("'Authorization: Bearer {token}'");
    cluster
        .try_inside(&format!("curl -sS --fail --cacert {state}/{ca} -H {header} https://{server}:6443{path}"))
}

/// Ends the client's loop even if an assertion fails.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn everything_is_rotated_without_a_failed_request() {
    let cluster = Cluster::machine("rotation", Form::Server);
    cluster.prepare();
    let state = cluster.state().display();
    let data = cluster.data().display().to_string();
    let arguments =
        format!("{} --cluster-init {TOKEN} --write-kubeconfig {state}/copy", cluster.server_arguments());
    cluster.start_skiff("server.log", &arguments);
    cluster.wait_for_server();
    let second = Neighbour::connect(&cluster, "second", SECOND);
    let joined = Neighbour::connect(&cluster, "joined", JOINED);
    join(&second, "server --disable-agent");
    join(&joined, "agent");
    cluster.apply(&format!(
        "{{apiVersion: v1, kind: Secret, metadata: {{name: kept}}, stringData: {{a: b}}}}\n---\n{ACCESS}"
    ));
    cluster.inside(&format!(
        "cp {state}/copy {state}/old-kubeconfig; cp {data}/agent/client-ca.crt {state}/old-ca"
    ));
    let old_token = cluster.kubectl("create token client");
    for (server, path) in PATHS {
        until(120, path, || request(&cluster, "old-ca", &old_token, server, path).is_ok());
    }
    cluster.api().wait_until_ready::<Pod>("steady");
    let processes = || (cluster.container_process("steady"), cluster.process("skiff agent --data-dir"));
    let before = processes();

    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&is_done);
        // Like a pod that has read its CA and its token once.
        scope.spawn(|| {
            for (server, path) in PATHS.iter().cycle().take_while(|_| !is_done.load(Ordering::Relaxed)) {
                request(&cluster, "old-ca", &old_token, server, &format!("{path} && sleep 0.05"))
                    .expect(path);
            }
        });
        for command in [
            "certificate rotate",
            "certificate rotate-ca --stage prepare",
            "certificate rotate-ca",
            "certificate rotate-ca",
            "certificate rotate-service-account-key",
            "secrets-encrypt rotate-keys",
        ] {
            skiff(&cluster, command).expect(command);
        }
        let reissue =
            format!("{} certificate rotate --data-dir {}", binary().display(), joined.data().display());
        assert_eq!(cluster.inside(&reissue), "The agent uses its new certificates.");
        cluster.kubectl(&format!("--kubeconfig {state}/old-kubeconfig get --raw /api"));
        skiff(&cluster, "certificate rotate-ca --stage finish --timeout 2m").expect("the node has followed");
        the_old_ca_is_gone(&cluster, &second, &joined);
    });

    the_old_tokens_are_dropped(&cluster, &old_token);
    assert_eq!(processes(), before, "neither the container nor the agent was restarted");

    let server = cluster.process(&format!("server --data-dir {data} ")).expect("it runs");
    cluster.kill_process(&server);
    cluster.wait_for_end(&server);
    cluster.start_skiff("server.log", &arguments);
    cluster.wait_for_server();
    assert_eq!(cluster.get("secret kept")["data"]["a"], "Yg==");
    skiff(&cluster, "certificate check").expect("all certificates are valid");
}

const ACCESS: &str = "
{apiVersion: v1, kind: ServiceAccount, metadata: {name: client}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: client}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cluster-admin}
subjects: [{kind: ServiceAccount, name: client, namespace: default}]
---
apiVersion: v1
kind: Pod
metadata: {name: steady}
spec:
  {nodeName: skiff-node, serviceAccountName: client,
   containers: [{name: steady, image: 'skiff.local/busybox:1.35', command: [sleep, '1000']}]}
";

fn the_old_ca_is_gone(cluster: &Cluster, second: &Neighbour<'_>, joined: &Neighbour<'_>) {
    let read = |path: std::path::PathBuf| std::fs::read_to_string(path).expect("the file exists");
    let state = cluster.state().display();
    let new = read(cluster.data().join("agent/client-ca.crt"));
    assert_eq!(new.matches("BEGIN CERTIFICATE").count(), 1);
    assert_eq!(read(cluster.data().join("server/tls/ca.crt")), new);
    assert_ne!(new, read(cluster.state().join("old-ca")));
    std::fs::write(cluster.state().join("new-ca"), &new).expect("written");
    let rejected = cluster.try_kubectl(&format!("--kubeconfig {state}/old-kubeconfig get --raw /api"));
    assert!(rejected.expect_err("its CA is dropped").contains("logged in"));
    cluster.kubectl(&format!("--kubeconfig {state}/copy get --raw /api"));
    for (map, key) in
        [("kube-root-ca.crt", "ca.crt"), ("extension-apiserver-authentication", "client-ca-file")]
    {
        until(60, map, || cluster.get(&format!("configmap -n kube-system {map}"))["data"][key] == new);
    }
    for file in [
        "tls/ca.crt",
        "tls/ca.pem",
        "tls/front-proxy-ca.pem",
        "tls/service-account.key",
        "cred/encryption.keys",
        "token",
        "node-token",
    ] {
        let path = format!("server/{file}");
        until(60, file, || read(second.data().join(&path)) == read(cluster.data().join(&path)));
    }
    let pin = format!("K10{}", join::token::sha256(new.as_bytes()));
    assert!(read(cluster.data().join("server/node-token")).starts_with(&pin));
    until(60, "the joined node trusts only the new CA", || {
        read(joined.data().join("agent/pki/ca.crt")) == new
    });
}

fn the_old_tokens_are_dropped(cluster: &Cluster, old_token: &str) {
    let refusal =
        skiff(cluster, "certificate rotate-service-account-key --stage finish").expect_err("too early");
    assert!(refusal.contains("pods may hold tokens of the old key"), "{refusal}");
    let new_token = cluster.kubectl("create token client");
    skiff(cluster, "certificate rotate-service-account-key --stage finish --force").expect("forced");
    for (server, path) in PATHS {
        until(60, "the old token is rejected", || {
            request(cluster, "new-ca", old_token, server, path).is_err()
        });
        request(cluster, "new-ca", &new_token, server, path).expect(path);
    }
}
