//! Skiff accepts the certificate chains that the stock API server accepts, and no others. The table is `chains/cases.py`.

use crate::harness::machine::{Cluster, Form, binary};
use crate::stock::upstream::{GENERATORS, PORT, require_stock_server, start_ours, start_stock_with};

#[test]
fn certificate_chains_are_verified_as_by_the_stock_server() {
    require_stock_server();
    let cluster = Cluster::machine("chains", Form::Components);
    cluster.prepare();

    // The same file is the servers' client CA.
    let authority = cluster.authority().display().to_string();
    let chains = format!("{}/chains", cluster.state().display());
    let generator = format!("PYTHONPATH={GENERATORS} python3 -B -m chains {chains}");
    cluster.inside(&format!(
        "{generator} generate
         cp {authority} {chains}/serving-ca
         cat {chains}/roots.crt >>{authority}"
    ));

    start_stock_with(&cluster, "--watch-cache=false");
    start_ours(&cluster, &format!("--data-dir {}", cluster.data().display()));
    cluster.inside(&format!("{generator} check {chains}/serving-ca 6443 {PORT}"));

    // Skiff's own client presents a version 1 certificate with a P-521 key to the stock server.
    let kubeconfig = format!("{chains}/kubeconfig");
    let settings = "
current-context: a
contexts: [{name: a, context: {cluster: a, user: a}}]
clusters: [{name: a, cluster: {server: 'https://127.0.0.1:6443', certificate-authority: serving-ca}}]
users: [{name: a, user: {client-certificate: version-1.pem, client-key: version-1.pem}}]";
    let report = cluster.inside(&format!(
        "echo \"{settings}\" >{kubeconfig}
         {} why --kubeconfig {kubeconfig} namespace/kube-system",
        binary().display()
    ));
    assert!(report.contains("kube-system"), "{report}");
}
