//! `skiff what-if` beside real pods: its forecast comes true, and the cluster sees nothing but reads.

use k8s_openapi::api::apps::v1::Deployment;
use serde_json::Value;

use crate::harness::machine::{Cluster, Form, binary, until};

/// The pod is ready three seconds after its start.
const SHOP: &str = r#"
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: main
          image: skiff.local/busybox:1.35
          command: [sh, -c, "sleep 3; exec httpd -f -p 8080"]
          envFrom: [{secretRef: {name: password}}]
          readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}
---
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {selector: {app: web}, ports: [{port: 8080}]}}
---
{apiVersion: v1, kind: Secret, metadata: {name: password}, stringData: {PASSWORD: open-sesame}}
---
{apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: {name: web}, spec: {selector: {matchLabels: {app: web}}, minAvailable: 1}}
---
{apiVersion: v1, kind: ResourceQuota, metadata: {name: team}, spec: {hard: {pods: 1}}}
"#;

/// Runs the command as `nobody`, in a directory with the kubeconfigs. Returns its exit code and output.
fn what_if(cluster: &Cluster, arguments: &str) -> (String, String) {
    let output = cluster.inside(&format!(
        "cd /mnt; KUBECONFIG=admin.yaml PATH=/mnt:$PATH setpriv --reuid 65534 --regid 65534 --clear-groups ./skiff what-if --trials 2 {arguments} 2>errors
         code=$?; grep ^error: errors; printf '\\n%s' $code"
    ));
    let (report, code) = output.rsplit_once('\n').expect("an exit code");
    (code.to_owned(), report.to_owned())
}

#[track_caller]
fn expect(cluster: &Cluster, arguments: &str, code: &str, text: &str) {
    let (found, report) = what_if(cluster, arguments);
    assert!(found == code && report.contains(text), "{arguments}: exit code {found}:\n{report}");
}

fn start_with_audit_log() -> Cluster {
    let cluster = Cluster::machine("what-if", Form::Server);
    cluster.prepare();
    let skiff = binary().display().to_string();
    cluster.inside(&format!(
        "scripts/mount-over /mnt -t tmpfs users && touch /mnt/skiff && mount --bind {skiff} /mnt/skiff
         printf 'apiVersion: audit.k8s.io/v1\\nkind: Policy\\nrules: [{{level: Metadata, users: [admin]}}]' >/mnt/policy.yaml"
    ));
    let audit = "--kube-apiserver-arg audit-policy-file=/mnt/policy.yaml --kube-apiserver-arg audit-log-path=/mnt/audit.log";
    cluster.start_skiff("server.log", &format!("{} {audit}", cluster.server_arguments()));
    cluster.wait_for_server();

    cluster.kubectl("create clusterrolebinding admin --clusterrole cluster-admin --user admin");
    cluster.kubectl("create rolebinding viewer --clusterrole view --user viewer");
    for user in ["admin", "viewer"] {
        cluster.inside(&format!(
            "{skiff} kubeconfig --data-dir {} --user {user} >/mnt/{user}.yaml",
            cluster.data().display()
        ));
    }
    cluster.inside("chmod 644 /mnt/*.yaml");
    cluster.apply(SHOP);
    cluster.api().wait_until_ready::<Deployment>("web");
    cluster
}

/// Leaves it in /mnt, where any user can read it.
fn save_snapshot(cluster: &Cluster, name: &str, flags: &str) {
    cluster.inside(&format!(
        "{} snapshot save --data-dir {} --dir /mnt/{name}.d {flags} && install -m 644 /mnt/{name}.d/* /mnt/{name}",
        binary().display(),
        cluster.data().display()
    ));
}

#[test]
fn forecasts_come_true_on_real_pods() {
    let cluster = start_with_audit_log();

    expect(
        &cluster,
        "drain skiff-node",
        "1",
        "Not safe: PodDisruptionBudget default/web would block the drain",
    );
    expect(&cluster, "delete secret password", "1", "there is no Secret password");
    expect(&cluster, "delete pdb/web", "0", "PodDisruptionBudget default/web would be deleted");
    expect(&cluster, "scale deploy/web --replicas 2 --kubeconfig viewer.yaml", "1", "exceeded quota: team");
    expect(&cluster, "delete pdb/web --kubeconfig viewer.yaml", "0", "makes no difference");
    expect(&cluster, "delete service/web --kubeconfig viewer.yaml", "2", "Not all of these could be read");
    expect(&cluster, "lose --each node --kubeconfig viewer.yaml", "2", "cannot read the nodes");
    expect(
        &cluster,
        "lose --each node -l kubernetes.io/hostname=added-1 --add-node like=skiff-node",
        "0",
        "added-1: safe",
    );
    expect(&cluster, "drain absent -o json", "2", r#"nodes \"absent\" not found"#);
    expect(&cluster, "apply -f policy.yaml", "2", "policy.yaml: line 1: metadata.name");

    cluster.kubectl("label node skiff-node topology.kubernetes.io/zone=north");
    expect(&cluster, "lose --each zone", "1", "north: not safe");

    cluster.inside(
        "helm template page crates/testing/e2e/tests/e2e/api/clients/chart --include-crds >/mnt/release.yaml",
    );
    expect(&cluster, "apply -f - <release.yaml", "1", "exceeded quota: team");

    try_manifests(&cluster);
    save_snapshot(&cluster, "plain", "");
    expect(&cluster, "drain skiff-node --snapshot plain", "1", "would block the drain");

    cluster.inside("echo a-long-enough-passphrase >/mnt/passphrase");
    save_snapshot(&cluster, "encrypted", "--passphrase-file /mnt/passphrase");
    expect(&cluster, "drain skiff-node --snapshot encrypted", "2", "passphrase");
    expect(
        &cluster,
        "drain skiff-node --snapshot encrypted --etcd-snapshot-passphrase-file passphrase",
        "1",
        "would block the drain",
    );

    let pod = cluster.kubectl("get pods -o name");
    let (code, report) = what_if(&cluster, &format!("delete {} -o json", pod.trim()));
    let report: Value = serde_json::from_str(&report).expect("JSON");
    let outage = &report["findings"][0];
    assert!(code == "1" && outage["name"] == "web" && outage["seconds"].as_u64() >= Some(3), "{report:#}");
    assert_only_reads(&cluster);

    let refusal = cluster.try_kubectl("drain skiff-node --timeout=6s").expect_err("the drain is blocked");
    assert!(refusal.contains("disruption budget"), "{refusal}");
    cluster.kubectl("uncordon skiff-node");

    // A watch from before the deletion sees the outage, however slow this test is.
    let revision = cluster.kubectl("get endpoints web -o jsonpath='{.metadata.resourceVersion}'");
    let watch = format!(
        "/api/v1/endpoints?watch=1&fieldSelector=metadata.name=web&timeoutSeconds=1&resourceVersion={revision}"
    );
    cluster.kubectl(&format!("delete {pod}"));
    until(120, "the Service has lost its endpoint, and has one again", || {
        let events = cluster.kubectl(&format!("get --raw '{watch}'"));
        let is_ready = |event: &&str| event.contains("\"addresses\"");
        events.lines().skip_while(is_ready).any(|event| is_ready(&event))
    });
}

fn try_manifests(cluster: &Cluster) {
    cluster.inside(
        "mkdir -p /mnt/app/deep /mnt/overlay && cd /mnt && cp $(command -v kubectl) .
         echo '{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {selector: {app: web}, ports: [{port: 8080, targetPort: 80}]}}' |
           tee app/deep/web.yaml >overlay/web.yaml
         echo 'resources: [web.yaml]' >overlay/kustomization.yaml",
    );
    expect(cluster, "apply -R -f app", "1", "it listens on 8080/TCP");
    expect(cluster, "apply -f overlay", "2", "use -k");
    expect(cluster, "delete -k overlay -o markdown", "2", "- Service `default/web` would be deleted");

    cluster.kubectl("apply -f examples/what-if-rbac.yaml");
    let token = cluster.kubectl("create token what-if --namespace kube-system");
    cluster.inside("cp /mnt/viewer.yaml /mnt/pipeline.yaml");
    cluster
        .kubectl(&format!("config --kubeconfig /mnt/pipeline.yaml set-credentials pipeline --token {token}"));
    cluster.kubectl("config --kubeconfig /mnt/pipeline.yaml set-context --current --user pipeline");
    try_pull_request(cluster);
    expect(cluster, "upgrade-nodes skiff-node --kubeconfig pipeline.yaml", "1", "would block the drain");
}

/// The manual's recipe. Nothing listens on the registry's port.
fn try_pull_request(cluster: &Cluster) {
    let hook = r#"{apiVersion: batch/v1, kind: Job, metadata: {generateName: migrate-, annotations: {argocd.argoproj.io/hook: PostSync}},
        spec: {suspend: false, parallelism: 0, completions: 0, template: {spec: {restartPolicy: Never, containers: [{name: c, image: "localhost:1/app"}]}}}}"#;
    cluster.inside(&format!("mkdir /mnt/empty && echo '{hook}' >/mnt/hook.yaml"));

    let pruning = "apply -f empty --from overlay --kubeconfig pipeline.yaml";
    expect(cluster, pruning, "2", "applying 0 objects and pruning 1");
    expect(cluster, &format!("{pruning} --accept gaps,removals"), "0", "Accepted:");
    expect(
        cluster,
        "apply -f hook.yaml --check-images --kubeconfig pipeline.yaml",
        "2",
        "which could not be checked",
    );
}

fn assert_only_reads(cluster: &Cluster) {
    let log = cluster.inside("cat /mnt/audit.log");
    assert!(log.contains("/secrets"), "the requests are recorded");
    for line in log.lines() {
        let event: Value = serde_json::from_str(line).expect("an audit event");
        assert!(event["verb"] == "get" || event["verb"] == "list", "{line}");
        assert!(event["objectRef"]["resource"] != "secrets" || line.contains("includeObject=None"), "{line}");
    }
}
