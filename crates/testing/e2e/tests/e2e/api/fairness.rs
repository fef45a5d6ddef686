//! API Priority and Fairness beside the stock API server: the same default objects, seats, metrics and debug tables.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::Value;

use crate::harness::machine::{Cluster, Form, until};
use crate::stock::upstream::{require_stock_server, start_ours, start_stock_with};

const FLAGS: &str = "--max-requests-inflight=70 --max-mutating-requests-inflight=30";
/// The metrics that the manual lists as missing.
const MISSING: [&str; 6] = [
    "read_vs_write_current_requests",
    "dispatch_r",
    "latest_s",
    "next_s_bounds",
    "next_discounted_s_bounds",
    "epoch_advance_total",
];

fn kubectl(cluster: &Cluster, kubeconfig: &Path, arguments: &str) -> String {
    cluster.kubectl(&format!("--kubeconfig {} {arguments}", kubeconfig.display()))
}

/// The name, annotations, spec and condition of each object.
fn objects(cluster: &Cluster, kubeconfig: &Path) -> Vec<[Value; 4]> {
    let list = kubectl(cluster, kubeconfig, "get flowschemas,prioritylevelconfigurations -o json");
    let list: Value = serde_json::from_str(&list).expect("JSON");
    let parts = ["/metadata/name", "/metadata/annotations", "/spec", "/status/conditions/0/message"];
    let items = list["items"].as_array().expect("items").iter();
    items.map(|item| parts.map(|part| item.pointer(part).cloned().unwrap_or_default())).collect()
}

/// The names of the metric families, and the samples of the limits that the configuration determines.
fn metrics(cluster: &Cluster, kubeconfig: &Path) -> [BTreeSet<String>; 2] {
    let text = kubectl(cluster, kubeconfig, "get --raw /metrics");
    let families = text.lines().filter_map(|line| line.strip_prefix("# TYPE apiserver_flowcontrol_"));
    let is_missing = |line: &&str| MISSING.iter().any(|name| line.starts_with(&format!("{name} ")));
    let is_limit = |line: &&str| {
        ["nominal", "lower", "upper"]
            .iter()
            .any(|kind| line.starts_with(&format!("apiserver_flowcontrol_{kind}_limit")))
    };
    [
        families.filter(|line| !is_missing(line)).map(str::to_owned).collect(),
        text.lines().filter(is_limit).map(str::to_owned).collect(),
    ]
}

#[test]
fn the_defaults_seats_and_reports_are_those_of_stock() {
    require_stock_server();
    let cluster = Cluster::machine("fairness", Form::Components);
    cluster.prepare();
    start_stock_with(&cluster, FLAGS);
    let stock = cluster.kubeconfig();
    let ours = start_ours(&cluster, &format!("--data-dir={} {FLAGS}", cluster.data().display()));
    for kubeconfig in [&stock, &ours] {
        until(60, "the FlowSchemas have conditions", || {
            objects(&cluster, kubeconfig).iter().filter(|[.., message]| message.is_string()).count() == 11
        });
        kubectl(&cluster, kubeconfig, "get --raw /version --as ann");
    }
    assert_eq!(objects(&cluster, &ours), objects(&cluster, &stock));
    let [families, limits] = metrics(&cluster, &ours);
    let [stock_families, stock_limits] = metrics(&cluster, &stock);
    assert_eq!(stock_families.difference(&families).collect::<Vec<_>>(), [""; 0]);
    assert_eq!((limits.len(), &limits), (24, &stock_limits));
    for table in ["dump_priority_levels", "dump_queues", "dump_requests?includeRequestDetails=1"] {
        let [ours, stock] = [&ours, &stock].map(|kubeconfig| {
            let text = kubectl(
                &cluster,
                kubeconfig,
                &format!("get --raw '/debug/api_priority_and_fairness/{table}'"),
            );
            text.lines().next().unwrap_or_default().replace(' ', "")
        });
        assert_eq!(ours, stock, "{table}");
    }
}
