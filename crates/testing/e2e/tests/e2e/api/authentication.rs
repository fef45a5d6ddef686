//! OIDC against a real provider, token files, webhooks and structured configuration, compared with the stock API server.

use crate::harness::machine::{Cluster, Form, binary, require_files};

#[test]
fn users_sign_in_as_at_the_stock_server() {
    require_files(&["out/oidc/node_modules", "out/clients/bin/python", "out/upstream/bin/kube-apiserver"]);
    let cluster = Cluster::machine("sign-in", Form::Components);
    cluster.prepare();
    let pki = cluster.kubeconfig().with_file_name("");
    let output = cluster.inside(&format!(
        "out/clients/bin/python -B crates/testing/e2e/tests/e2e/api/authentication/scenario.py {} {} {}",
        binary().display(),
        pki.display(),
        cluster.state().join("sign-in").display()
    ));
    assert_eq!(output, "signed in");
}
