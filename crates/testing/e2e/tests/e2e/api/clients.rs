//! Third-party clients: an operator on the official Python client, the official JavaScript client, Fabric8, and Helm with hooks.
//! The programs are in `clients/`; `scripts/setup --full-tests` installs the clients into `out/`.

use crate::harness::machine::{Cluster, Form, binary, repository, require_files};

const DIRECTORY: &str = "crates/testing/e2e/tests/e2e/api/clients";

/// Runs all clients against an existing cluster.
pub fn official_clients_do_their_work(cluster: &Cluster) {
    require_files(&["out/clients/node_modules"]);
    let kubeconfig = cluster.kubeconfig();
    let kubeconfig = kubeconfig.display();
    let output = cluster.inside(&format!("out/clients/bin/python {DIRECTORY}/sites.py {kubeconfig}"));
    assert!(output.starts_with("converged"), "{output}");
    let output = cluster.inside(&format!("out/bin/node {DIRECTORY}/crud.mjs {kubeconfig} out/clients"));
    assert!(output.ends_with("events seen"), "{output}");
    helm(cluster);
}

#[test]
fn fabric8_works_with_the_admins_and_a_users_kubeconfig() {
    assert!(
        repository().join("out/fabric8").exists(),
        "this test needs Fabric8; run `scripts/setup --full-tests`"
    );
    let cluster = Cluster::machine("fabric8", Form::Server);
    cluster.start_skiff("server.log", &format!("{} --disable-agent", cluster.server_arguments()));
    cluster.wait_for_server();

    let state = cluster.state().display();
    let class_path = format!("--class-path '{state}:out/fabric8/*'");
    cluster.inside(&format!(
        "out/java/bin/javac -Xlint:all -Werror {class_path} -d {state} {DIRECTORY}/Fabric8.java"
    ));

    let issue = format!("{} kubeconfig --data-dir {}", binary().display(), cluster.data().display());
    cluster.inside(&format!("{issue} --user ann --group system:masters >{state}/ann"));

    for kubeconfig in [cluster.kubeconfig(), cluster.state().join("ann")] {
        let kubeconfig = kubeconfig.display();
        let output =
            cluster.inside(&format!("KUBECONFIG={kubeconfig} out/java/bin/java {class_path} Fabric8"));
        assert_eq!(output, "ADDED one\nMODIFIED two\nlisted two\nDELETED two", "{kubeconfig}");
    }
}

fn helm(cluster: &Cluster) {
    let home = cluster.state().join("helm");
    let try_helm = |arguments: &str| {
        let home = home.display();
        let kubeconfig = cluster.kubeconfig();
        let environment = format!("HELM_CACHE_HOME={home} HELM_CONFIG_HOME={home} HELM_DATA_HOME={home}");
        cluster.try_inside(&format!(
            "{environment} out/bin/helm --kubeconfig {} {arguments}",
            kubeconfig.display()
        ))
    };
    let helm =
        |arguments: &str| try_helm(arguments).unwrap_or_else(|error| panic!("helm {arguments}: {error}"));
    let chart = format!("{DIRECTORY}/chart");
    let is = |text: &str, replicas: &str, revision: &str| {
        let field = |what: &str| cluster.kubectl(&format!("get {what}"));
        assert_eq!(field("configmap page -o jsonpath='{.data.text}'"), text);
        assert_eq!(field("bookmark page -o jsonpath='{.spec.of}'"), text, "what the chart defines itself");
        assert_eq!(field("configmap page-after -o jsonpath='{.data.revision}'"), revision);
        assert_eq!(field("deployment page -o jsonpath='{.status.availableReplicas}'"), replicas);
        assert!(cluster.try_kubectl("get pod page-before").is_err(), "the hook is taken away");
    };
    let wait = "--wait --timeout 90s";
    helm(&format!("install page {chart} {wait}"));
    is("one", "1", "1");
    let taken = try_helm(&format!("install page {chart}")).expect_err("it is there");
    assert!(taken.contains("cannot reuse a name that is still in use"), "{taken}");
    helm(&format!("upgrade page {chart} --set text=two --set replicas=2 {wait}"));
    is("two", "2", "2");
    helm(&format!("rollback page 1 {wait}"));
    // A rollback runs the hooks of its target revision.
    is("one", "1", "1");
    let history = helm("history page");
    assert!(history.contains("superseded") && history.contains("Rollback to 1"), "{history}");
    assert!(helm("list").contains("deployed"));
    helm(&format!("uninstall page {wait}"));
    for gone in ["deployment", "service", "configmap", "bookmark"] {
        assert!(cluster.try_kubectl(&format!("get {gone} page")).is_err(), "{gone}");
    }
    assert!(!helm("list --all-namespaces").contains("page"));
}
