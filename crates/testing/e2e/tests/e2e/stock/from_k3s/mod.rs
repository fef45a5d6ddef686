//! Follows "Coming from k3s" on three servers and an agent: moves, goes back, tries again, and removes k3s.
//!
//! On the first server, upstream's programs run in k3s's layout, with PostgreSQL on a local-path volume. The other machines
//! have k3s's files and a Node, and no process.

use serde_json::json;

use crate::harness::machine::{Cluster, Form, repository, require_files};
use crate::operations::cold_start::WEBHOOKS;
use crate::setup::procedures::{Host, follow};
use crate::setup::tutorial::assert_shows;
use crate::stock::mixed::STOCK;

const PAGE: &str = "docs/start/coming-from-k3s.md";
const FILES: &str = "crates/testing/e2e/tests/e2e/stock/from_k3s";
const POSTGRES: &str = "out/images/applications/patroni.tar";
const K3S: &str = "--kubeconfig /etc/rancher/k3s/k3s.yaml";
const SKIFF: &str = "--kubeconfig /var/lib/skiff/server/cred/admin.kubeconfig";
/// Where k3s's hardening guide puts it.
const AUDIT_POLICY: &str = "/var/lib/rancher/k3s/server/audit.yaml";

const MACHINES: [(&str, &str); 4] = [
    ("server-1", "172.30.0.11"),
    ("server-2", "172.30.0.12"),
    ("server-3", "172.30.0.13"),
    ("agent-1", "172.30.0.14"),
];

#[test]
fn a_cluster_moves_from_k3s_goes_back_and_moves_again() {
    require_files(&[POSTGRES, &format!("{STOCK}/kubelet")]);
    let network = Cluster::machine("from-k3s", Form::Server);
    network.prepare();
    let hosts = MACHINES.map(|(name, address)| Host::start(&network, name, address));
    let first = &hosts[0];
    install_k3s(&hosts);

    first.wait_for(&sql(K3S, "127.0.0.1", "create table orders as select 1 as id"), "already exists");
    let identities = read_identities(first, K3S);
    let old_token = deployer_token(first, K3S);
    refuses_before_writing(first, &old_token);

    first.run(": >/var/log/k3s-audit.log");
    follow(&hosts, PAGE, "Move a cluster");
    let verbs =
        first.run("grep -ao '\"verb\":\"[a-z]*' /var/log/k3s-audit.log | cut -d '\"' -f 4 | sort -u | xargs");
    assert_eq!(verbs.trim(), "get list", "the old cluster is only read");

    first.wait_for(&sql(SKIFF, "db.shop", "select sum(id) from orders"), "sum|1");
    for host in &hosts {
        host.try_run("k3s-uninstall.sh").expect_err("it is guarded");
        host.wait_for("readlink /var/lib/rancher/k3s/storage", "k3s-storage");
    }
    replacements_take_over(first);
    nothing_of_k3s_is_left(first, &old_token);
    assert_eq!(read_identities(first, SKIFF), identities);

    first.run(&sql(SKIFF, "db.shop", "insert into orders values (2)"));
    let chart = repository().join(FILES).join("shop");
    assert_shows(
        &first.run(&format!("helm {SKIFF} upgrade shop {} -n shop", chart.display())),
        "REVISION: 2",
    );
    first.run(&format!("kubectl {SKIFF} delete -n shop statefulset/db pvc/data-db-0 pv/pvc-1 --timeout=90s"));

    // k3s serves both rows, although Skiff's volume was deleted.
    follow(&hosts, PAGE, "Go back");
    first.wait_for(&sql(K3S, "127.0.0.1", "select sum(id) from orders"), "sum|3");

    // This time, webhooks refuse all writes.
    first.run(&format!("kubectl {K3S} create -f {}", repository().join(WEBHOOKS).display()));
    follow(&hosts, PAGE, "Try again");
    follow(&hosts, PAGE, "Move a cluster");
    follow(&hosts, PAGE, "Remove k3s");

    first.run(&format!(
        "test -e {AUDIT_POLICY}; test ! -L /usr/local/bin/crictl; systemctl restart skiff-server"
    ));
    first.wait_for(&sql(SKIFF, "db.shop", "select sum(id) from orders"), "sum|3");
    first.wait_for(
        &format!("kubectl {SKIFF} exec client -- nc -w 3 db.shop 5432 </dev/null && echo reached"),
        "reached",
    );
    first.wait_for(&format!("kubectl {SKIFF} create configmap mine"), "failed calling webhook");
}

fn install_k3s(hosts: &[Host<'_>]) {
    let repository = repository().display().to_string();
    for host in hosts {
        host.add_binary();
        host.run(&format!(
            "mount --make-shared /var/lib
             mkdir -p /var/lib/kubelet /var/lib/rancher/k3s/{{agent/images,data,server/manifests,storage}}
             cp {repository}/out/images/busybox.tar /var/lib/rancher/k3s/agent/images
             printf 'apiVersion: audit.k8s.io/v1\\nkind: Policy\\nrules: [{{level: None}}]' >{AUDIT_POLICY}
             cd /usr/local/bin; echo '#!/bin/sh' >k3s; printf '#!/bin/sh\\nk3s killall' >k3s-killall.sh
             printf '#!/bin/sh\\nrm -rf /var/lib/rancher/k3s' >k3s-uninstall.sh; chmod +x k3s*
             ln -s k3s crictl; ln -s {repository}/out/bin/helm ."
        ));
    }

    let first = &hosts[0];
    let address = first.machine.address;
    let cgroup = first.machine.cgroup();
    first.run(&format!(
        "certify='sh {repository}/crates/testing/e2e/tests/e2e/harness/certificates.sh'
         $certify $PWD/pki cluster {address} 10.43.0.1; $certify $PWD/pki node server-1 {address} {address}
         echo STOCK={repository}/{STOCK} PKI=$PWD/pki CGROUP={cgroup}-k3s bash {repository}/{FILES}/k3s.sh '\"$@\"' >>/usr/local/bin/k3s
         k3s install {repository}/{POSTGRES}
         cd /var/lib/rancher/k3s; ln -s {repository}/{POSTGRES} agent/images; mkdir -m 777 storage/pvc-1_shop_data-db-0
         echo '{{apiVersion: v1, kind: ConfigMap, metadata: {{name: from-manifest}}, data: {{kept: \"1\"}}}}' >server/manifests/mine.yaml
         echo '{{apiVersion: v1, kind: Secret, metadata: {{name: coredns}}}}' >server/manifests/coredns.yaml
         cd {repository}/{FILES}; kubectl {K3S} apply -f crds.yaml
         kubectl {K3S} wait --for=create node/server-1 --timeout=120s
         kubectl {K3S} wait --for=create serviceaccount/default --timeout=120s
         kubectl {K3S} wait --for=jsonpath={{.spec.podCIDR}} node/server-1 --timeout=120s"
    ));

    for host in hosts {
        first.run(&format!("echo '{}' | kubectl {K3S} apply --server-side -f -", k3s_node(host)));
    }
    first.run(&format!(
        "cd {repository}/{FILES}; kubectl {K3S} wait --for=condition=Established crd --all
         kubectl {K3S} create -f k3s.yaml --validate=false --field-manager deploy@server-1
         helm {K3S} install shop ./shop -n shop --create-namespace"
    ));
}

/// What k3s and its kubelet record on a Node.
fn k3s_node(host: &Host<'_>) -> serde_json::Value {
    let (role, _) = host.name.split_once('-').expect("a role and a number");
    let mut arguments = format!("{role} --token ******** --cgroup-root {}", host.machine.cgroup());
    if role == "server" {
        arguments += &format!(
            " --kube-apiserver-arg audit-policy-file={AUDIT_POLICY} --kube-apiserver-arg audit-log-path=/var/log/audit.log"
        );
    }

    let annotations = json!({"k3s.io/node-args": json!(Vec::from_iter(arguments.split(' '))).to_string()});
    let mut labels = json!({"kubernetes.io/hostname": host.name});
    for prefix in ["beta.", ""] {
        labels[format!("{prefix}kubernetes.io/os")] = "linux".into();
        labels[format!("{prefix}kubernetes.io/arch")] = "amd64".into();
    }
    let metadata = json!({"name": host.name, "labels": labels, "annotations": annotations, "finalizers": ["wrangler.cattle.io/node"]});
    json!({"apiVersion": "v1", "kind": "Node", "metadata": metadata})
}

/// The command prints each value after its column's name.
fn sql(cluster: &str, host: &str, statement: &str) -> String {
    format!("timeout 20 kubectl {cluster} exec -n shop db-0 -- psql -Atx -h {host} -c '{statement}'")
}

/// What must be the same in both clusters.
fn read_identities(host: &Host<'_>, cluster: &str) -> String {
    let columns = "custom-columns=:.metadata.name,:.metadata.uid,:.metadata.ownerReferences[*].uid,:.spec.clusterIP,\
                   :.spec.ports[*].nodePort,:.spec.volumeName,:.spec.podCIDR";
    host.run(&format!(
        "kubectl {cluster} get -n shop node,pv,pvc,statefulset,controllerrevision,pod,service,secret,middleware -o {columns}
         kubectl {cluster} get -n kube-system service/traefik -o {columns}"
    ))
}

fn deployer_token(host: &Host<'_>, cluster: &str) -> String {
    host.run(&format!(
        "kubectl {cluster} wait -n shop secret/deployer --for=jsonpath='{{.data.token}}' --timeout=60s >/dev/null
         kubectl {cluster} get -n shop secret/deployer -o jsonpath='{{.data.token}}' | base64 -d"
    ))
}

fn refuses_before_writing(host: &Host<'_>, weak_token: &str) {
    let skiff = |arguments: &str| host.try_run(&format!("timeout 120 skiff {arguments}"));
    let refused =
        |arguments: &str, reason: &str| assert_shows(&skiff(arguments).expect_err(arguments), reason);

    host.run(&format!(
        "sed 's|client-certificate[^}}]*|token: {weak_token}|; s|certificate-authority[^}}]*|insecure-skip-tls-verify: true|' \
         /etc/rancher/k3s/k3s.yaml >/run/weak.yaml"
    ));
    refused("import --kubeconfig /run/weak.yaml", "is forbidden");
    refused(&format!("import {K3S} --data-dir /var/lib/rancher/k3s"), "holds the data of k3s");

    let rehearsal = skiff(&format!("import {K3S} --dry-run")).expect("a dry run");
    eprintln!("{rehearsal}");
    assert_shows(
        &rehearsal,
        "Deployment kube-system/coredns…Pod kube-system/traefik-…Worse…audit.yaml…mine.yaml…enable: traefik",
    );
    assert!(!rehearsal.contains(" would have ") && !rehearsal.contains("has failed"), "a false alarm");
    host.run("test ! -e /var/lib/skiff");

    // The disk fills up in the middle.
    let import = format!("import {K3S} --data-dir /run/small");
    let server = "server --data-dir /run/small --disable-agent --https-listen-port 7443";
    host.run("mkdir /run/small && mount -t tmpfs -o size=40k small /run/small");
    refused(&import, "the import is incomplete");
    host.run("mount -o remount,size=100m /run/small");
    refused(server, "was interrupted");
    skiff(&import).expect("the import can be repeated");

    refused(&import, "already belongs to a cluster");
    refused(&format!("{server} --service-cidr 10.99.0.0/16"), "this cluster uses 10.43.0.0/16");
    // The Secret's value, in Base64.
    host.run("! grep -r b3Blbi1zZXNhbWU /run/small");
}

fn replacements_take_over(host: &Host<'_>) {
    let expect = |arguments: &str, text: &str| host.wait_for(&format!("kubectl {SKIFF} {arguments}"), text);

    expect("get -n shop service/db", host.machine.address);
    expect("get -n kube-system pods -l app.kubernetes.io/instance=traefik-kube-system", "traefik-");
    expect("get -n kube-system service/traefik -o yaml", "skiff.dev/addon: traefik");
    expect("get configmap from-manifest -o jsonpath={.data}", r#"{"kept":"1"}"#);

    let taken =
        host.try_run(&format!("kubectl {SKIFF} create service nodeport second --tcp 80 --node-port 30432"));
    assert_shows(&taken.expect_err("the port is in use"), "already allocated");
}

fn nothing_of_k3s_is_left(host: &Host<'_>, old_token: &str) {
    let kubectl = |arguments: &str| host.run(&format!("kubectl {SKIFF} {arguments}"));
    let all = kubectl("get -A deployment,daemonset,pod,secret,clusterrolebinding,crd -o name");
    for name in ["/coredns", "svclb", "node-password", "helm-kube-system-traefik", "k3s.cattle.io"] {
        assert!(!all.contains(name), "{name}: {all}");
    }
    assert!(!kubectl("get node -o yaml").contains("wrangler.cattle.io/node\n"));

    let old_ca = host.run("sed -n 2p pki/ca.crt");
    assert!(!kubectl("get -A configmap -o json").contains(&old_ca), "nobody trusts the old CA");
    assert_ne!(deployer_token(host, SKIFF), old_token);
}
