//! What the API server says is held against what the stock one of the Go Kubernetes says: errors of objects that are not
//! valid, and what becomes of objects and requests of all sorts. Differences that are meant to be are listed in
//! `upstream.txt`, each below its reason; the stock server is some versions behind ours, which is most of them.

use std::path::{Path, PathBuf};

use crate::machine::{Cluster, Form, NODE, installed, until};

const FOLDER: &str = "crates/skiff/tests/e2e";
const STOCK: &str = "out/upstream/bin/kube-apiserver";
/// The port of ours; the stock server has the usual one.
const PORT: u16 = 7443;

/// Whether there is a stock server; see [`installed`].
pub fn is_there() -> bool {
    installed(&["out/clients/bin/python", STOCK])
}

/// What both are told: the same certificates and ranges. Neither has controllers.
fn flags(cluster: &Cluster) -> String {
    let pki = cluster.kubeconfig();
    let pki = pki.parent().map(Path::display).expect("a folder");
    format!(
        "--advertise-address={NODE} --tls-cert-file={pki}/apiserver.crt --tls-private-key-file={pki}/apiserver.key \
         --client-ca-file={pki}/ca.crt --service-cluster-ip-range=10.43.0.0/16 \
         --service-account-issuer=https://kubernetes.default.svc.cluster.local \
         --service-account-signing-key-file={pki}/sa.key --kubelet-client-certificate={pki}/kubelet-client.crt \
         --kubelet-client-key={pki}/kubelet-client.key --kubelet-certificate-authority={pki}/ca.crt \
         --authorization-mode=Node,RBAC"
    )
}

fn wait_for(cluster: &Cluster, port: u16) {
    let ready = format!("curl --silent --insecure https://127.0.0.1:{port}/readyz | grep --quiet ^ok");
    until(60, "the API server is ready", || cluster.try_inside(&ready).is_ok());
}

/// The stock one, on an etcd.
pub fn start_stock(cluster: &Cluster) {
    let (pki, state, flags) = (cluster.kubeconfig(), cluster.state().display(), flags(cluster));
    let pki = pki.parent().map(Path::display).expect("a folder");
    cluster.inside(&format!(
        "openssl pkey -in {pki}/sa.key -pubout -out {pki}/sa.pub
         setsid etcd --data-dir {state}/etcd --listen-peer-urls http://127.0.0.1:2380 --unsafe-no-fsync \
           >{state}/etcd.log 2>&1 </dev/null &
         setsid {STOCK} --etcd-servers=http://127.0.0.1:2379 --service-account-key-file={pki}/sa.pub \
           --allow-privileged=true --profiling=false {flags} >{state}/stock.log 2>&1 </dev/null &"
    ));
    wait_for(cluster, 6443);
}

/// Ours, beside it; gives its kubeconfig.
pub fn start_ours(cluster: &Cluster, storage: &str) -> PathBuf {
    let (stock, flags) = (cluster.kubeconfig(), flags(cluster));
    let ours = stock.with_file_name("ours.kubeconfig");
    cluster.inside(&format!("sed s/6443/{PORT}/ {} >{}", stock.display(), ours.display()));
    cluster
        .start_skiff("kube-apiserver.log", &format!("kube-apiserver {storage} --secure-port {PORT} {flags}"));
    wait_for(cluster, PORT);
    ours
}

#[test]
fn nothing_differs_from_the_stock_server_without_a_reason() {
    if !is_there() {
        return;
    }
    let Some(cluster) = Cluster::machine("upstream", Form::Components) else { return };
    cluster.prepare();
    start_stock(&cluster);
    let ours = start_ours(&cluster, &format!("--data-dir {}", cluster.data().display()));
    let stock = cluster.kubeconfig();
    let stock = stock.display();
    let said = cluster.inside(&format!(
        "out/clients/bin/python {FOLDER}/upstream.py {FOLDER}/upstream.txt {stock} {} \
         crates/api-catalog/tests/fixtures/invalid {FOLDER}/upstream",
        ours.display()
    ));
    eprintln!("{said}");
}
