//! The records of the last day, on two machines: the manual's steps, permissions, restarts, a node that is down, and erasing.

use crate::harness::machine::{Cluster, Form, repository};
use crate::setup::procedures::{Host, follow};
use crate::setup::tutorial::assert_shows;

const PAGE: &str = "docs/operations/last-day.md";
const POD: &str = "image: skiff.local/busybox:1.35, imagePullPolicy: Never";

fn create(server: &Host<'_>, manifest: &str) {
    server.run(&format!("skiff kubectl -n shop create -f - <<'EOF'\n{manifest}\nEOF"));
}

fn create_pod(server: &Host<'_>, name: &str, script: &str) {
    create(
        server,
        &format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{nodeName: agent-1, restartPolicy: Never,
              terminationGracePeriodSeconds: 1, containers: [{{name: main, {POD}, command: [sh, -c, '{script}']}}]}}}}"
        ),
    );
}

fn create_namespace(server: &Host<'_>) {
    server.run("skiff kubectl create namespace shop");
    server.wait_for("skiff kubectl -n shop get serviceaccounts", "default");
    server.run(
        "skiff kubectl -n shop create rolebinding ann --clusterrole view --user ann
         skiff kubectl -n shop create role pods --verb get,list --resource pods,jobs
         skiff kubectl -n shop create rolebinding nologs --role pods --user nologs",
    );
}

fn read_as(server: &Host<'_>, user: &str, path: &str) -> String {
    let (Ok(output) | Err(output)) =
        server.try_run(&format!("skiff kubectl --as {user} get --raw '{path}?lastDay=true'"));
    output
}

#[test]
fn the_night_is_remembered_guarded_and_forgotten() {
    let network = Cluster::machine("last-day", Form::Server);
    network.prepare();
    let hosts = [("server-1", "172.30.0.11"), ("agent-1", "172.30.0.12")]
        .map(|(name, address)| Host::start(&network, name, address));
    let [server, agent] = &hosts;
    for host in &hosts {
        host.add_binary();
        let image = repository().join("out/images/busybox.tar");
        host.run(&format!("install -D -t /var/lib/skiff/agent/images {}", image.display()));
    }
    server.run("skiff install server --disable-self-test; install -m 600 /var/lib/skiff/server/node-token .");
    agent.run(
        "skiff install agent --disable-self-test --server https://172.30.0.11:6443 --token $(cat node-token)",
    );
    server.wait_for("skiff kubectl get nodes", "agent-1    Ready…server-1   Ready");
    create_namespace(server);

    a_deleted_pod_keeps_its_lines_as_text(server);
    run_job_out_of_memory(server);

    // As after a reboot.
    server.run("skiff stop; systemctl start skiff-server");
    server.wait_for("skiff why job/import -n shop", "killed for memory");
    server.wait_for("skiff why node/server-1", "Memory");
    follow(&hosts, PAGE, "Steps");

    each_part_needs_its_permission(server);
    follow(&hosts, PAGE, "Erasing log lines");
    server.run("if grep -r catalogue /var/lib/skiff/agent/last-day; then false; fi");
    assert_shows(&server.try_run("skiff why job/import -n shop").expect_err("no trace"), "not found");

    server.run("skiff snapshot save cluster.snapshot");
    a_new_namespace_has_no_past(server);
    a_restore_shows_nothing_of_a_later_namespace(server);
    a_crash_loop_on_all_nodes_hides_no_other_failure(server);
    agent.machine.switch_off();
    server.wait_for("skiff why pod/web -n shop", "records on node agent-1 are missing");
    assert_shows(&read_as(server, "ann", "/api/v1/namespaces/shop/pods/web"), r#""missing":[{"node":"","#);
    let refusal = server.try_run("skiff history pod/web -n shop --forget").expect_err("a node is down");
    assert_shows(&refusal, "not confirmed the erasure…agent-1");
    unreachable_nodes_do_not_use_up_the_time_of_the_others(server);
}

fn a_crash_loop_on_all_nodes_hides_no_other_failure(server: &Host<'_>) {
    let containers =
        Vec::from_iter((0..8).map(|index| format!("{{name: c{index}, {POD}, command: ['false']}}")));
    create(
        server,
        &format!(
            "{{apiVersion: apps/v1, kind: DaemonSet, metadata: {{name: loop}}, spec: {{selector: {{matchLabels: {{app: loop}}}},
              template: {{metadata: {{labels: {{app: loop}}}}, spec: {{containers: [{}]}}}}}}}}",
            containers.join(", ")
        ),
    );
    server.wait_for("skiff history daemonset/loop -n shop", "Older exits are left out");
    assert_shows(&server.run("skiff history namespace/shop"), "failed with code 3");
    server.run("skiff kubectl -n shop delete daemonset loop");
}

/// They have the address of the agent, which is switched off.
fn unreachable_nodes_do_not_use_up_the_time_of_the_others(server: &Host<'_>) {
    let status = "status: {addresses: [{type: InternalIP, address: 172.30.0.12}]}";
    let nodes = (0..40).map(|index| {
        format!("---\n{{apiVersion: v1, kind: Node, metadata: {{name: off-{index}}}, {status}}}\n")
    });
    create(server, &String::from_iter(nodes));
    assert_shows(
        &server.run("skiff history daemonset/loop -n shop"),
        "on node server-1…41 nodes are missing",
    );
}

fn run_job_out_of_memory(server: &Host<'_>) {
    let script = "echo loading the catalogue; until [ -e /dev/shm/go ]; do sleep 1; done; exec dd if=/dev/zero of=/dev/null bs=100M count=1";
    create(
        server,
        &format!(
            "{{apiVersion: batch/v1, kind: Job, metadata: {{name: import}}, spec: {{backoffLimit: 0, template: {{spec: {{
              nodeName: server-1, restartPolicy: Never,
              containers: [{{name: main, {POD}, command: [sh, -c, '{script}'], resources: {{limits: {{memory: 32Mi}}}}}}]}}}}}}}}"
        ),
    );
    server.wait_for(
        "skiff why -n shop $(skiff kubectl -n shop get pods -l job-name -o name)",
        "Memory…of 32Mi",
    );
    server.run("skiff kubectl -n shop exec job/import -- touch /dev/shm/go");
    server.wait_for("skiff kubectl -n shop get job import", "Failed");
    server.run("skiff kubectl -n shop delete job import --cascade=foreground");
}

fn a_deleted_pod_keeps_its_lines_as_text(server: &Host<'_>) {
    create_pod(server, "web", r#"printf "\033[2Jfirst\n%099999d\nlast\n" 0; exec sleep 900"#);
    server.wait_for("skiff kubectl -n shop logs web", "last");
    server.run("skiff kubectl -n shop delete pod web");

    let shown = server.run("skiff why pod/web -n shop");
    assert_shows(
        &shown,
        r"Pod shop/web no longer exists.…on node agent-1, deleted…stopped with its pod…“\u{1b}[2Jfirst”…0...”…“last”",
    );
    assert!(shown.len() < 2000 && !shown.contains('\u{1b}'), "{shown}");

    create_pod(server, "web", "echo second; exit 3");
    let both =
        "Pod web on node agent-1:…failed with code 3…“second”…Pod web on node agent-1, deleted:…“last”";
    server.wait_for("skiff history pod/web -n shop", both);
}

fn each_part_needs_its_permission(server: &Host<'_>) {
    let job = "/apis/batch/v1/namespaces/shop/jobs/import";
    assert_shows(
        &read_as(server, "ann", job),
        r#"OOMKilled…catalogue…"samples":[[…"hidden":false,"forbidden":[]"#,
    );
    let without_logs = r#"OOMKilled…"log":null…"usage":[]…"forbidden":["pods/log","pods.metrics.k8s.io"]"#;
    assert_shows(&read_as(server, "nologs", job), without_logs);
    assert_shows(&read_as(server, "stranger", job), "Forbidden");
    assert_shows(&read_as(server, "ann", "/api/v1/nodes/server-1"), "Forbidden");
    let node = "system:node:agent-1 --as-group system:nodes";
    assert_shows(&read_as(server, node, "/api/v1/nodes/agent-1"), "may not read the history");

    // An edit of her binding takes nothing from ann, and gives a newcomer nothing of the past.
    server.run("skiff kubectl -n shop set subject rolebinding ann --user newcomer --user nologs");
    assert_shows(&read_as(server, "ann", job), "catalogue");
    assert_shows(&read_as(server, "newcomer", job), r#""exits":[],"usage":[]…"hidden":true"#);
    assert_shows(&read_as(server, "nologs", job), r#"OOMKilled…"log":null…"usage":[]…"hidden":true"#);

    create(
        server,
        "{apiVersion: rbac.authorization.k8s.io/v1, kind: Role, metadata: {name: past},
          rules: [{apiGroups: [history.skiff.dev], resources: [pods, pods/log, pods.metrics.k8s.io], verbs: [history]}]}",
    );
    server.run("skiff kubectl -n shop create rolebinding past --role past --user newcomer");
    assert_shows(&read_as(server, "newcomer", job), r#"catalogue…"samples":[["#);

    let delete = "skiff kubectl delete --raw '/api/v1/namespaces/shop/pods/web?lastDay=true'";
    assert_shows(&server.try_run(delete).expect_err("it would delete the pod"), "only supported for a get");
}

fn a_new_namespace_has_no_past(server: &Host<'_>) {
    let pod = "/api/v1/namespaces/shop/pods/web";
    assert_shows(&read_as(server, "ann", pod), "second");
    server.run("skiff kubectl delete namespace shop");
    create_namespace(server);

    assert_shows(&read_as(server, "ann", pod), r#""exits":[],"usage":[]…"hidden":false"#);
    assert_shows(&server.run("skiff why pod/web -n shop"), "“second”");
}

/// The snapshot has the earlier namespace, in which the newcomer may read the whole history.
fn a_restore_shows_nothing_of_a_later_namespace(server: &Host<'_>) {
    create_pod(server, "failed", "echo other team; exit 4");
    create_pod(server, "running", "echo other team; exec sleep 900");
    server.wait_for("skiff why pod/failed -n shop", "failed with code 4");
    server.wait_for("skiff kubectl -n shop logs running", "other team");

    server.run(
        "systemctl stop skiff-server; skiff snapshot restore --force cluster.snapshot; systemctl start skiff-server",
    );
    for pod in ["failed", "running"] {
        server.wait_for(&format!("skiff history pod/{pod} -n shop"), "other team");
        for user in ["ann", "newcomer"] {
            let path = format!("/api/v1/namespaces/shop/pods/{pod}");
            assert_shows(&read_as(server, user, &path), r#""exits":[],"usage":[]"#);
        }
    }
}
