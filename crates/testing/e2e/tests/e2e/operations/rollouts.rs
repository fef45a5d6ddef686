//! Ten replicas under load: they are replaced by an update again and again, and their node's process is killed again and
//! again. No request fails, and in the second case no container notices.

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::Node;

use crate::harness::load::Load;
use crate::harness::machine::{Cluster, Form, NODE, repository, times, until};
use crate::harness::runtime::TASKS;

/// The number of updates, normally and in a soak test.
const UPDATES: (usize, usize) = (2, 20);
/// How often the node process is killed.
const DEATHS: (usize, usize) = (10, 100);

/// Deploys the quickstart's application with ten replicas, and returns its Service's address.
fn deploy(cluster: &Cluster) -> String {
    let manifest = std::fs::read_to_string(repository().join("examples/web.yaml")).expect("a manifest");
    assert!(manifest.contains("replicas: 3"), "{manifest}");
    cluster.apply(&manifest.replace("replicas: 3", "replicas: 10"));
    cluster.api().wait_until_ready::<Deployment>("web");
    cluster.kubectl("get service web -o jsonpath='{.spec.clusterIP}'")
}

fn pods(cluster: &Cluster) -> Vec<String> {
    let names = cluster.kubectl("get pods -l app=web -o jsonpath='{.items[*].metadata.name}'");
    names.split_whitespace().map(str::to_owned).collect()
}

#[test]
fn updates_of_ten_replicas_fail_no_request() {
    let cluster = Cluster::start("rollouts", Form::Server);
    let address = deploy(&cluster);
    for update in 1..=times(UPDATES.0, UPDATES.1) {
        let before = pods(&cluster);
        let load = Load::beside(&cluster, &address);
        cluster.kubectl(&format!("set env deployment/web UPDATE={update}"));
        cluster.api().wait_until_ready::<Deployment>("web");
        // The old pods keep serving until they are gone.
        until(60, "the old ones are gone", || pods(&cluster).len() == 10);
        load.end();
        let after = pods(&cluster);
        assert!(!before.iter().any(|pod| after.contains(pod)), "{before:?} {after:?}");
        eprintln!("update {update} is done");
    }
    cluster.wait_until_why_finds_no_problem();
}

/// Starts the node process without a supervisor, as on a machine of its own.
fn start_agent(cluster: &Cluster) {
    let token = std::fs::read_to_string(cluster.data().join("server/node-token")).expect("a token");
    cluster.start_skiff(
        "agent.log",
        &format!(
            "agent --server https://{NODE}:6443 --token {} --data-dir {} --node-ip {NODE} --cgroup-root /skiff-{}",
            token.trim(),
            cluster.data().display(),
            cluster.name()
        ),
    );
}

/// Each replica's container ID, start time, restart count and PID.
fn lives(cluster: &Cluster) -> String {
    let path = "{range .items[*]}{.metadata.name} {.metadata.uid} {.status.podIP} {.status.containerStatuses[0]}{\"\\n\"}{end}";
    let reported = cluster.kubectl(&format!("get pods -l app=web -o jsonpath='{path}'"));
    format!("{reported}\n{}", cluster.inside(TASKS))
}

#[test]
fn containers_and_requests_survive_deaths_of_the_node_process() {
    let cluster = Cluster::machine("deaths", Form::Server);
    cluster.prepare();
    cluster.start_skiff("server.log", &format!("{} --disable-agent", cluster.server_arguments()));
    cluster.wait_for_server();
    start_agent(&cluster);
    cluster.api().wait_until_created::<Node>("skiff-node");
    cluster.api().wait_until_all_ready::<Node>();
    let address = deploy(&cluster);
    let before = lives(&cluster);
    assert_eq!(cluster.inside(TASKS).lines().count(), cluster.runtime().tasks_of(10), "{before}");

    let load = Load::beside(&cluster, &address);
    for death in 1..=times(DEATHS.0, DEATHS.1) {
        let old = cluster.process("skiff agent").expect("a node process");
        cluster.kill_nine("skiff agent");
        cluster.wait_for_end(&old);
        start_agent(&cluster);
        // The new process has synced every pod.
        until(30, "the next one knows all pods", || {
            let page = cluster.try_kubectl("get --raw /api/v1/nodes/skiff-node/proxy/metrics");
            page.is_ok_and(|page| page.lines().any(|line| line == "kubelet_running_pods 10"))
        });
        assert_eq!(lives(&cluster), before, "after {death} deaths");
    }
    load.end();
    // The new process manages them: it restarts a crashed container.
    let first = pods(&cluster).swap_remove(0);
    cluster.inside(&format!("kill -9 {}", cluster.container_process(&first)));
    let restarts = ".status.containerStatuses[0].restartCount";
    cluster.wait_for(60, &format!("pod {first}"), restarts, |count| count == "1");
}
