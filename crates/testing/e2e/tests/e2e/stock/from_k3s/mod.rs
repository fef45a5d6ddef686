//! Follows "Coming from k3s" from the stock programs in k3s's layout, with PostgreSQL on a local-path volume, and goes back.

use crate::harness::machine::{Cluster, NODE, binary, repository, require_files, until};
use crate::setup::system::{SYSTEMCTL, use_private_directories};
use crate::setup::tutorial::code_blocks;
use crate::stock::mixed::{STOCK, empty_machine};

const FILES: &str = "crates/testing/e2e/tests/e2e/stock/from_k3s";
const POSTGRES: &str = "out/images/applications/patroni.tar";
const K3S: &str = "--kubeconfig /etc/rancher/k3s/k3s.yaml";
const SKIFF: &str = "--kubeconfig /var/lib/skiff/server/cred/admin.kubeconfig";

/// What must be the same in both clusters.
const IDENTITIES: &str = "get node,pv,pvc,statefulset,controllerrevision,pod,service,secret,middleware -n shop -o \
     custom-columns=:.metadata.name,:.metadata.uid,:.metadata.ownerReferences[*].uid,:.spec.clusterIP,:.spec.volumeName,:.spec.podCIDR";

#[test]
fn a_database_moves_from_k3s_and_back() {
    let page = std::fs::read_to_string(repository().join("docs/start/coming-from-k3s.md")).expect("the page");
    let (moving, going_back) = page.split_once("## Go back").expect("both procedures");
    let machine = machine_with_k3s();
    until(120, "PostgreSQL runs on k3s", || sql(&machine, K3S, "127.0.0.1", "select 1").is_ok());
    sql(&machine, K3S, "127.0.0.1", "create table orders as select 1 as id").expect("a table");
    let identities = machine.inside(&format!("kubectl {K3S} {IDENTITIES}"));
    let old_token = deployer_token(&machine, K3S);
    refuses_before_writing(&machine, &old_token);

    machine.inside(&format!(
        "install -D {POSTGRES} /var/lib/skiff/agent/images/postgres.tar; : >/var/log/k3s-audit.log"
    ));
    let output = follow(&machine, moving);
    for expected in code_blocks(moving, "text")
        .into_iter()
        .chain(["Deployment kube-system/coredns", "Pod kube-system/traefik-"])
    {
        assert!(output.contains(expected), "the output lacks {expected:?}:\n{output}");
    }
    let verbs = machine
        .inside("grep -ao '\"verb\":\"[a-z]*' /var/log/k3s-audit.log | cut -d '\"' -f 4 | sort -u | xargs");
    assert_eq!(verbs.trim(), "get list", "the old cluster is only read");

    until(120, "the data is served under the Service's name", || {
        sql(&machine, SKIFF, "db.shop", "select id from orders").is_ok_and(|rows| rows.trim() == "1")
    });
    assert_eq!(machine.inside(&format!("kubectl {SKIFF} {IDENTITIES}")), identities);
    nothing_of_k3s_is_left(&machine, &old_token);
    sql(&machine, SKIFF, "db.shop", "insert into orders values (2)").expect("a row");

    let upgrade = machine.inside(&format!("helm {SKIFF} upgrade shop {FILES}/shop -n shop"));
    assert!(upgrade.contains("REVISION: 2"), "{upgrade}");
    machine.inside(&format!(
        "kubectl {SKIFF} delete -n shop statefulset/db pvc/data-db-0 pv/pvc-1 --timeout=90s"
    ));

    follow(&machine, going_back);
    until(120, "k3s serves both rows, although Skiff's volume was deleted", || {
        sql(&machine, K3S, "127.0.0.1", "select sum(id) from orders").is_ok_and(|rows| rows.trim() == "3")
    });
}

fn machine_with_k3s() -> Cluster {
    require_files(&[POSTGRES]);
    let machine = empty_machine("from-k3s");
    machine.prepare();
    let state = machine.state().display();
    machine.inside(&format!(
        "set -e; cd {state}; mkdir etc lib; mount -t tmpfs etc etc; mkdir etc/upper etc/work; \
         mount -t overlay etc -o lowerdir=/etc,upperdir={state}/etc/upper,workdir={state}/etc/work /etc; rm -rf /etc/skiff"
    ));
    use_private_directories(&machine);
    machine.inside(&format!("umount /var/lib/kubelet /var/lib/cni && mount --bind {state}/lib /var/lib && mount --make-shared /var/lib"));

    let cgroup = format!("/skiff-{}", machine.name());
    let pki = machine.kubeconfig().with_file_name("");
    let k3s = format!("STOCK={STOCK} PKI={} CGROUP={cgroup}-k3s bash {FILES}/k3s.sh", pki.display());
    let systemctl = SYSTEMCTL.replace("LOG", &format!("{state}/server.log"));
    let systemctl =
        systemctl.replacen('\n', &format!("\n[ \"$*\" != 'enable --now k3s' ] || exec env {k3s} start\n"), 1);
    std::fs::write(machine.state().join("systemctl"), systemctl).expect("a script");
    std::fs::write(machine.state().join("k3s-killall.sh"), format!("#!/bin/sh\n{k3s} killall\n"))
        .expect("a script");

    machine.inside(&format!(
        "set -e; mkdir -p /run/systemd/system; install {state}/systemctl {state}/k3s-killall.sh /usr/local/bin
         install {} /usr/local/bin/skiff; ln -s $PWD/out/bin/kubectl $PWD/out/bin/helm /usr/local/bin
         {k3s} install {POSTGRES}
         printf 'node-ip: {NODE}\\ncgroup-root: {cgroup}\\n' >/etc/rancher/k3s/config.yaml
         mkdir -m 777 /var/lib/rancher/k3s/storage/pvc-1_shop_data-db-0
         kubectl {K3S} apply -f {FILES}/crds.yaml
         kubectl {K3S} wait --for=create node/skiff-node --timeout=120s
         kubectl {K3S} wait --for=condition=Established crd --all
         kubectl {K3S} apply -f {FILES}/k3s.yaml --validate=false
         kubectl {K3S} patch node skiff-node -p 'metadata: {{finalizers: [wrangler.cattle.io/node]}}'
         helm {K3S} install shop {FILES}/shop -n shop --create-namespace",
        binary().display()
    ));
    machine
}

/// Runs the commands of a part of the page.
fn follow(machine: &Cluster, part: &str) -> String {
    let script = machine.state().join("steps.sh");
    std::fs::write(&script, code_blocks(part, "sh").concat()).expect("a script");
    machine.inside(&format!("PATH=/usr/local/bin:$PATH bash -eux {}", script.display()))
}

fn sql(machine: &Cluster, cluster: &str, host: &str, statement: &str) -> Result<String, String> {
    machine.try_inside(&format!(
        "timeout 20 kubectl {cluster} exec -n shop db-0 -- psql -At -h {host} -c '{statement}'"
    ))
}

fn deployer_token(machine: &Cluster, cluster: &str) -> String {
    machine.inside(&format!(
        "kubectl {cluster} wait -n shop secret/deployer --for=jsonpath='{{.data.token}}' --timeout=60s"
    ));
    machine.inside(&format!(
        "kubectl {cluster} get -n shop secret/deployer -o jsonpath='{{.data.token}}' | base64 -d"
    ))
}

fn refuses_before_writing(machine: &Cluster, weak_token: &str) {
    let skiff = |arguments: &str| machine.try_inside(&format!("timeout 60 /usr/local/bin/skiff {arguments}"));
    let refused = |arguments: &str, reason: &str| {
        let error = skiff(arguments).expect_err(arguments);
        assert!(error.contains(reason), "{error}");
    };

    machine.inside(&format!(
        "sed 's|client-certificate[^}}]*|token: {weak_token}|' /etc/rancher/k3s/k3s.yaml >/run/weak.yaml"
    ));
    refused("import --kubeconfig /run/weak.yaml", "is forbidden");
    refused(&format!("import {K3S} --data-dir /var/lib/rancher/k3s"), "holds the data of k3s");
    skiff(&format!("import {K3S} --dry-run")).expect("a dry run");
    machine.inside("test ! -e /var/lib/skiff");

    // The disk fills up in the middle.
    let import = format!("import {K3S} --data-dir /run/small");
    let server =
        format!("server --data-dir /run/small --disable-agent --https-listen-port 7443 --node-ip {NODE}");
    machine.inside("mkdir /run/small && mount -t tmpfs -o size=40k small /run/small");
    refused(&import, "the import is incomplete");
    machine.inside("mount -o remount,size=100m /run/small");
    refused(&server, "was interrupted");
    skiff(&import).expect("the import can be repeated");

    refused(&import, "already belongs to a cluster");
    refused(&format!("{server} --service-cidr 10.99.0.0/16"), "this cluster uses 10.43.0.0/16");
    // The Secret's value, in Base64.
    machine.inside("! grep -r b3Blbi1zZXNhbWU /run/small");
}

fn nothing_of_k3s_is_left(machine: &Cluster, old_token: &str) {
    let kubectl = |arguments: &str| machine.try_inside(&format!("kubectl {SKIFF} {arguments}"));
    let all =
        kubectl("get -A deployment,daemonset,pod,secret,clusterrolebinding,crd -o name").expect("a list");
    for name in ["/coredns", "svclb", "node-password", "helm-kube-system-traefik", "k3s.cattle.io"] {
        assert!(!all.contains(name), "{name}: {all}");
    }
    assert!(!kubectl("get node -o yaml").expect("the node").contains("wrangler.cattle.io/node\n"));

    let old_ca = std::fs::read_to_string(machine.authority()).expect("the old CA");
    let published = kubectl("get -A configmap -o json").expect("a list");
    assert!(!published.contains(old_ca.lines().nth(1).expect("a line")), "nobody trusts the old CA");
    assert_ne!(deployer_token(machine, SKIFF), old_token);

    kubectl(&format!(
        "wait -n shop service/db --for=jsonpath='{{.status.loadBalancer.ingress[0].ip}}'={NODE} --timeout=60s"
    ))
    .expect("the built-in load balancer takes over");
    kubectl("wait -n kube-system deployment/traefik --for=create --timeout=60s")
        .expect("the packaged Traefik");
    let taken =
        kubectl("create service nodeport second --tcp 80 --node-port 30432").expect_err("the port is in use");
    assert!(taken.contains("already allocated"), "{taken}");
}
