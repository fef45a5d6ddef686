//! `skiff history` against a real server: fields and users, RBAC, Secrets, restarts and reverts.

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Pod;

use crate::harness::machine::{Cluster, Form, binary, until};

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
    let program = binary();
    let kubeconfig = cluster.kubeconfig();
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
    let cluster = Cluster::machine("history", Form::Server);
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
        "cd {} && ! grep -r -e aHVudGVy -e terminationMessagePath . && printf torn >>$(ls | tail -1)",
        directory.display()
    ));
    start(&cluster);
    fields_and_users_are_shown(&cluster);
    secrets_are_hidden_and_come_back(&cluster);
    newcomers_see_no_earlier_change(&cluster);
    an_administrator_erases_an_object(&cluster);
    permissions_end_with_the_namespace(&cluster);
    machines_and_anonymous_clients_read_none(&cluster);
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
    must(cluster, &format!("{revert} --dry-run"));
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

/// Access from a binding, a subject, a group, a rule and aggregation, each of which comes after the Secret's changes.
fn newcomers_see_no_earlier_change(cluster: &Cluster) {
    let role = |name: &str, labels: &str, rest: &str| {
        cluster.apply(&format!(
            "{{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, metadata: {{name: {name}, labels: {{{labels}}}}}, {rest}}}"
        ));
    };
    let secrets = "rules: [{apiGroups: [\"\"], resources: [secrets], verbs: [\"*\"]}]";
    role("edited", "", "rules: []");
    role("aggregated", "", "aggregationRule: {clusterRoleSelectors: [{matchLabels: {into: aggregated}}]}");
    cluster.kubectl("-n shop create rolebinding edited --clusterrole edited --user by-rule");
    cluster.kubectl("create clusterrolebinding aggregated --clusterrole aggregated --user by-aggregation");
    cluster.kubectl("-n shop create rolebinding team --clusterrole edit --group team");
    cluster.kubectl("-n shop create secret generic old --from-literal=password=hunter2");
    cluster.kubectl("-n shop delete secret old");

    role("edited", "", secrets);
    role("part", "into: aggregated", secrets);
    cluster.kubectl("-n shop create rolebinding new --clusterrole edit --user by-binding");
    cluster.kubectl("-n shop set subject rolebinding ann --user by-subject");
    let read = |user: &str, name: &str| {
        cluster.try_kubectl(&format!(
            "--as {user} get --raw '/api/v1/namespaces/shop/secrets{name}?history=true'"
        ))
    };
    until(60, "the role is aggregated", || read("by-aggregation", "").is_ok());
    for name in ["/old", ""] {
        for user in ["by-binding", "by-subject", "by-rule", "by-aggregation", "by-group --as-group team"] {
            let shown = read(user, name).expect(user);
            assert!(shown.contains(r#""items":[]"#) && shown.contains(r#""hidden":true"#), "{user}: {shown}");
        }
        let shown = read("ann", name).expect("allowed");
        assert!(shown.contains(r#""name":"old""#) && shown.contains(r#""hidden":false"#), "{shown}");
    }

    role("past", "", "rules: [{apiGroups: [history.skiff.dev], resources: [secrets], verbs: [history]}]");
    cluster.kubectl("-n shop create rolebinding past --clusterrole past --group team");
    assert!(read("by-group --as-group team", "/old").expect("allowed").contains("aHVudGVy"));
}

fn an_administrator_erases_an_object(cluster: &Cluster) {
    let refusal =
        cluster.try_kubectl("--as ann delete --raw /v1-skiff/history/api/v1/namespaces/shop/secrets/old");
    assert!(refusal.expect_err("no administrator").contains("cannot delete path"));
    let mistyped = cluster.try_kubectl("delete --raw /v1-skiff/historyapi/v1/namespaces/shop/secrets/old");
    assert!(mistyped.expect_err("no such path").contains("NotFound"));
    let search = format!("grep -r secrets/shop/old {}", cluster.data().join("server/history").display());
    cluster.inside(&search);

    let output = must(cluster, "secret/old --forget");
    assert!(output.contains("the history: 2.") && output.contains("snapshots"), "{output}");
    cluster.inside(&format!("! {search}"));
    assert!(history(cluster, "secret/old").expect_err("erased").contains("no change of it is recorded"));
}

fn permissions_end_with_the_namespace(cluster: &Cluster) {
    let read = |user: &str| {
        cluster
            .try_kubectl(&format!("--as {user} get --raw '/api/v1/namespaces/shop/secrets/db?history=true'"))
    };
    assert!(read("ann").expect("allowed").contains("aHVudGVy"));
    assert!(read("bob").expect_err("not allowed").contains("cannot get resource \"secrets\""));
    let deletions = |user: &str, query: &str| {
        cluster.try_kubectl(&format!(
            "--as {user} get --raw '/api/v1/namespaces/shop/secrets?history=true{query}'"
        ))
    };
    assert!(deletions("ann", "").expect("allowed").contains(r#""after":null"#));
    assert!(deletions("bob", "").expect_err("not allowed").contains("cannot list resource \"secrets\""));
    for selector in ["&fieldSelector=metadata.name%3Dother", "&labelSelector=a"] {
        assert!(deletions("ann", selector).expect_err(selector).contains("does not support selectors"));
    }
    cluster.kubectl("label namespace shop customer=earlier-team");
    assert!(read("ann").expect("allowed").contains("aHVudGVy"), "an updated namespace is still the same");

    cluster.kubectl("delete namespace shop --timeout=120s");
    cluster.apply(TENANT);
    until(60, "ann may read again", || read("ann").is_ok());
    assert!(!read("ann").expect("allowed").contains("aHVudGVy"), "that was another namespace");
    assert!(!deletions("ann", "").expect("allowed").contains("aHVudGVy"), "that was another namespace");
    assert!(must(cluster, "secret/db").contains("deleted by"), "an administrator sees all");

    cluster.kubectl("label namespace shop customer=later-team");
    let namespace = cluster.kubectl("--as ann get --raw '/api/v1/namespaces/shop?history=true'");
    assert!(namespace.contains("later-team") && !namespace.contains("earlier-team"), "{namespace}");
}

fn machines_and_anonymous_clients_read_none(cluster: &Cluster) {
    for (identity, path) in [
        ("system:anonymous", "namespaces/kube-public/configmaps/cluster-info"),
        ("system:bootstrap:abcdef --as-group system:bootstrappers", "nodes/one"),
        ("system:node:one --as-group system:nodes", "services"),
        ("skiff:node-network:one --as-group skiff:node-network", "pods"),
        ("system:kube-proxy", "pods"),
        ("skiff:announcer", "services"),
    ] {
        let response =
            cluster.try_kubectl(&format!("--as {identity} get --raw '/api/v1/{path}?history=true'"));
        assert!(response.expect_err(identity).contains("may not read the history"), "{identity}");
    }
}

#[test]
fn a_revert_undoes_the_users_change_and_keeps_the_controllers() {
    let cluster = Cluster::machine("history-intent", Form::Server);
    start(&cluster);
    cluster.apply(TENANT);
    let wait_for_rollout = |number: &str| {
        until(60, "the controller has numbered the rollout", || {
            cluster.get("-n shop deployment web")["metadata"]["annotations"]["deployment.kubernetes.io/revision"]
                == number
        });
    };
    let as_controller = "--as system:kube-controller-manager --as-group system:masters -n shop";
    cluster.kubectl("-n shop create deployment web --image=a:good");
    wait_for_rollout("1");
    assert!(
        history(&cluster, "deploy/web --revert").expect_err("nothing to undo").contains("is its creation")
    );
    cluster.kubectl("-n shop set image deployment/web a=a:bad");
    wait_for_rollout("2");
    cluster.kubectl(&format!("{as_controller} scale deployment/web --replicas=3"));
    let output = must(&cluster, "deploy/web --revert");
    let lines: Vec<&str> = output.lines().collect();
    assert!(lines.len() == 3 && lines[1].ends_with(r#"image: "a:bad" -> "a:good""#), "{output}");
    assert_eq!(
        cluster.kubectl("-n shop get deployment web -o jsonpath='{.spec.replicas} {.spec..image}'"),
        "3 a:good"
    );

    cluster.kubectl("-n shop scale deployment/web --replicas=4");
    cluster.kubectl(&format!("{as_controller} scale deployment/web --replicas=5"));
    let conflict = history(&cluster, "deploy/web --revert").expect_err("a conflict");
    assert!(conflict.contains("spec.replicas was changed again later"), "{conflict}");
    retained_volumes_are_bound_again(&cluster);
    helms_record_is_reverted_only_by_force(&cluster);
}

fn helms_record_is_reverted_only_by_force(cluster: &Cluster) {
    cluster.kubectl("-n shop create secret generic record --type=helm.sh/release.v1");
    cluster.kubectl("-n shop label secret record status=pending-upgrade");
    cluster.kubectl("-n shop label secret record status=deployed --overwrite");
    let revision = cluster.get("-n shop secret record")["metadata"]["resourceVersion"].clone();
    cluster.kubectl("-n shop label secret record later=kept");
    let labels = || cluster.get("-n shop secret record")["metadata"]["labels"].clone();

    let refusal = history(cluster, "secret/record --revert").expect_err("Helm's record");
    assert!(refusal.contains("helm rollback") && refusal.contains("--force"), "{refusal}");
    assert_eq!(labels()["status"], "deployed");

    let undo = format!("secret/record --revert --change={revision} --force");
    must(cluster, &undo);
    assert!(must(cluster, &undo).contains("already undone"));
    assert_eq!(labels(), serde_json::json!({"status": "pending-upgrade", "later": "kept"}));
}

const RETAINED: &str = "
apiVersion: v1
kind: PersistentVolume
metadata: {name: disk}
spec: {accessModes: [ReadWriteOnce], capacity: {storage: 1Mi}, hostPath: {path: /srv/disk}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data, namespace: shop}
spec: {storageClassName: '', accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
";

fn retained_volumes_are_bound_again(cluster: &Cluster) {
    let wait_until_bound =
        || cluster.wait_for(60, "-n shop pvc/data", ".status.phase", |phase| phase == "Bound");
    cluster.apply(RETAINED);
    wait_until_bound();
    cluster.kubectl("-n shop delete pvc data --timeout=60s");
    let output = must(cluster, "pvc/data --revert 2>&1");
    let remedy = output.lines().find_map(|line| line.split_once(": kubectl "));
    cluster.kubectl(remedy.expect("a command that makes the volume available").1);
    wait_until_bound();

    cluster.kubectl("-n shop delete pvc/data pv/disk --timeout=60s");
    must(cluster, "pv/disk --revert");
    must(cluster, "pvc/data --revert");
    wait_until_bound();
}

const SHOP: &str = "
apiVersion: v1
kind: List
items:
- {apiVersion: v1, kind: ServiceAccount, metadata: {name: robot, namespace: shop}}
- apiVersion: v1
  kind: Secret
  type: kubernetes.io/service-account-token
  metadata: {name: token, namespace: shop, annotations: {kubernetes.io/service-account.name: robot}}
- apiVersion: v1
  kind: PersistentVolumeClaim
  metadata: {name: data, namespace: shop}
  spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
- apiVersion: v1
  kind: Pod
  metadata: {name: user, namespace: shop}
  spec:
    terminationGracePeriodSeconds: 1
    containers: [{name: c, image: 'skiff.local/busybox:1.35', command: [sleep, '999'], volumeMounts: [{name: d, mountPath: /d}]}]
    volumes: [{name: d, persistentVolumeClaim: {claimName: data}}]
";

/// Fills the namespace `shop`, with more ConfigMaps than one page of the history has.
fn fill_namespace(cluster: &Cluster) {
    cluster.apply(TENANT);
    let pull_secret = r#"-n shop patch serviceaccount default -p '{"imagePullSecrets":[{"name":"pull"}]}'"#;
    until(60, "the default account", || cluster.try_kubectl(pull_secret).is_ok());
    cluster.apply(SHOP);
    let map = |number| {
        format!("---\n{{apiVersion: v1, kind: ConfigMap, metadata: {{name: m{number}, namespace: shop}}}}\n")
    };
    cluster.apply(&(0..105).map(map).collect::<String>());
    cluster.kubectl("-n shop delete configmap m0");
    cluster.kubectl("-n shop create deployment web --image=a:1 --replicas=0");
    cluster.kubectl("-n shop create service nodeport web --tcp=80 --node-port=30080");
    cluster.kubectl("-n shop create job done --image=skiff.local/busybox:1.35 -- true");
    cluster.api_in("shop").wait_until_ready::<Job>("done");
    cluster.api_in("shop").wait_until_ready::<Pod>("user");
    cluster.kubectl("-n shop exec user -- sh -c 'echo rows >/d/file'");
}

#[test]
fn a_deleted_namespace_comes_back_with_objects_that_work() {
    let cluster = Cluster::start("history-contents", Form::Server);
    fill_namespace(&cluster);
    let address = cluster.get("-n shop service web")["spec"]["clusterIP"].as_str().expect("an IP").to_owned();
    let uid = cluster.kubectl("get namespace shop -o jsonpath={.metadata.uid}");
    cluster.kubectl("delete namespace shop --timeout=120s");
    cluster.kubectl(&format!("create service clusterip ip-taker --tcp=80 --clusterip={address}"));
    cluster.kubectl("create service nodeport port-taker --tcp=80 --node-port=30080");

    let listed = must(&cluster, "namespace/shop --contents");
    assert_eq!(listed.matches("ConfigMap shop/m").count(), 104, "{listed}");
    assert!(listed.contains("Job shop/done (finished)") && !listed.contains("ReplicaSet"), "{listed}");
    assert!(
        must(&cluster, "namespace/shop --contents --revert --dry-run").contains("Pod shop/user would be")
    );
    cluster.try_kubectl("get namespace shop").expect_err("a dry run stores nothing");

    let output = must(&cluster, "namespace/shop --contents --revert 2>&1");
    for warning in
        ["shop/data recreated with its files", "a new token", "a new cluster IP", "a new node port"]
    {
        assert!(output.contains(warning), "{warning} in {output}");
    }
    cluster.api_in("shop").wait_until_ready::<Pod>("user");
    assert_eq!(cluster.kubectl("-n shop exec user -- cat /d/file"), "rows");
    until(60, "a new token", || cluster.get("-n shop secret token")["data"]["token"].is_string());
    assert_eq!(cluster.get("-n shop serviceaccount default")["imagePullSecrets"][0]["name"], "pull");
    assert_eq!(cluster.kubectl("-n shop get deployments,jobs -o name"), "deployment.apps/web");
    assert!(
        must(&cluster, "namespace/shop --contents --revert").contains("Pod shop/user exists, and is kept")
    );
    assert!(
        history(&cluster, "pod/user --contents")
            .expect_err("no namespace")
            .contains("applies to a namespace")
    );

    // A node keeps the files of a PVC whose deletion the history has lost, and its clock is behind.
    let kept = format!(
        r#"{{"volume":"pvc-1","namespace":"shop","namespaceUid":"{uid}","claim":"lost","deleted":"2000-01-01T00:00:00Z"}}"#
    );
    cluster.apply(&format!(
        r#"{{apiVersion: v1, kind: Node, metadata: {{name: another,
             annotations: {{local-path.skiff.dev/deleted: '{{"version":1,"omitted":0,"volumes":[{kept}]}}'}}}}}}"#
    ));
    cluster.kubectl("-n shop delete deployment web");
    let refusal = history(&cluster, "namespace/shop --contents --revert 2>&1").expect_err("a PVC is missing");
    assert!(
        refusal.contains(&format!("skiff volume undelete lost -n shop --namespace-uid {uid}")),
        "{refusal}"
    );
    assert_eq!(cluster.kubectl("-n shop get deployments -o name"), "");
    must(&cluster, "namespace/shop --contents --revert --force");
    assert_eq!(cluster.kubectl("-n shop get deployments -o name"), "deployment.apps/web");
}
