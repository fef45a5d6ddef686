//! `skiff history` against a real server: fields and users, RBAC, Secrets, restarts and reverts.

use crate::machine::{Cluster, Form, binary, until};

const TENANT: &str = "
apiVersion: v1
kind: Namespace
metadata: {name: shop}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: ann, namespace: shop}
roleRef: {kind: ClusterRole, name: edit}
subjects: [{kind: User, name: ann}]
";

fn start(cluster: &Cluster) {
    cluster.start_skiff("server.log", &format!("{} --disable-agent", cluster.server_arguments()));
    cluster.wait_for_server();
}

fn history(cluster: &Cluster, arguments: &str) -> Result<String, String> {
    let (program, kubeconfig) = (binary(), cluster.kubeconfig());
    cluster.try_inside(&format!(
        "KUBECONFIG={} {} history -n shop {arguments}",
        kubeconfig.display(),
        program.display()
    ))
}

fn must(cluster: &Cluster, arguments: &str) -> String {
    history(cluster, arguments).unwrap_or_else(|error| panic!("{arguments}: {error}"))
}

#[test]
fn changes_are_recorded_guarded_and_reverted() {
    let Some(cluster) = Cluster::machine("history", Form::Server) else { return };
    start(&cluster);
    cluster.apply(TENANT);
    until(60, "ann may edit", || {
        cluster.try_kubectl("--as ann -n shop create deployment web --image=a:1").is_ok()
    });
    cluster.kubectl("--as ann -n shop set image deployment/web a=a:2");
    cluster.kubectl("-n shop scale deployment/web --replicas=3");
    cluster.kubectl("-n shop create secret generic db --from-literal=password=hunter2");
    cluster.kubectl(r#"-n shop patch secret db -p '{"stringData":{"password":"hunter3"}}'"#);
    cluster.kubectl("-n shop delete secret db");
    let server = cluster.process("skiff server").expect("a server");
    cluster.inside(&format!("kill {server}"));
    cluster.wait_for_end(&server);
    let directory = cluster.data().join("server/history");
    cluster.inside(&format!(
        "cd {} && ! grep -r -e aHVudGVy -e a:2 . && printf torn >>$(ls | tail -1)",
        directory.display()
    ));
    start(&cluster);
    fields_and_users_are_shown(&cluster);
    secrets_are_hidden_and_come_back(&cluster);
    permissions_end_with_the_namespace(&cluster);
}

fn fields_and_users_are_shown(cluster: &Cluster) {
    let shown = must(cluster, "deploy/web");
    let image = r#"~ spec.template.spec.containers[name=a].image: "a:1" -> "a:2""#;
    for expected in
        ["created by ann (kubectl-create)", "updated by ann (kubectl-set)", image, "~ spec.replicas: 1 -> 3"]
    {
        assert!(shown.contains(expected), "{expected} in {shown}");
    }
    assert!(!shown.contains("status") && !shown.contains("not recorded"), "{shown}");
    let created =
        shown.lines().find(|line| line.contains("created by")).and_then(|line| line.split(' ').next());
    let revert = format!("deployment web --revert {}", created.expect("a revision"));
    let state =
        || cluster.kubectl("-n shop get deployment web -o jsonpath='{.spec.replicas} {.spec..image}'");
    // The controller's writes to the status can conflict.
    until(60, "a dry run", || history(cluster, &format!("{revert} --dry-run")).is_ok());
    assert_eq!(state().trim(), "3 a:2");
    until(60, "a revert", || history(cluster, &revert).is_ok());
    assert_eq!(state().trim(), "1 a:1");
    assert!(must(cluster, "deploy/web").contains("(skiff-history)"));
    for (arguments, expected) in [
        ("deploy/none", "no change of it is recorded"),
        ("deploy/web --revert 1", "has no revision 1"),
        ("lease/any", "no history is kept of leases"),
    ] {
        assert!(history(cluster, arguments).expect_err(arguments).contains(expected), "{arguments}");
    }
}

fn secrets_are_hidden_and_come_back(cluster: &Cluster) {
    let shown = must(cluster, "secret/db");
    assert!(
        shown.contains("~ data.password: (hidden) -> (hidden)") && shown.contains("deleted by"),
        "{shown}"
    );
    assert!(!must(cluster, "secret/db -o json").contains("aHVudGVy"));
    assert!(must(cluster, "secret/db --show-secrets").contains(r#""aHVudGVyMg==" -> "aHVudGVyMw==""#));
    assert!(must(cluster, "secret/db --revert").contains("recreated"));
    assert_eq!(cluster.get("-n shop secret db")["data"]["password"], "aHVudGVyMw==");
}

fn permissions_end_with_the_namespace(cluster: &Cluster) {
    let read = |user: &str| {
        cluster
            .try_kubectl(&format!("--as {user} get --raw '/api/v1/namespaces/shop/secrets/db?history=true'"))
    };
    assert!(read("ann").expect("allowed").contains("aHVudGVy"));
    assert!(read("bob").expect_err("not allowed").contains("cannot get resource \"secrets\""));
    cluster.kubectl("delete namespace shop --timeout=120s");
    cluster.apply(TENANT);
    until(60, "ann may read again", || read("ann").is_ok());
    assert!(!read("ann").expect("allowed").contains("aHVudGVy"), "that was another namespace");
    assert!(must(cluster, "secret/db").contains("deleted by"), "an administrator sees all");
}
