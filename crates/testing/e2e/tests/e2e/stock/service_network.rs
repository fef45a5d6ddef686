//! Compares the cluster DNS with CoreDNS, and kube-proxy with the stock one, on seeded Services. The generator is in
//! `service_network/`; see docs/development/comparisons.md.

use crate::harness::machine::{Cluster, Form, binary, or_in_full, require_files, times, until};
use crate::stock::upstream::{flags, setting};

const COREDNS: &str = "out/coredns/bin/coredns";
const KUBE_PROXY: &str = "out/upstream/bin/kube-proxy";
const PYTHON: &str = "out/clients/bin/python";

/// Runs the generator for `subject` against a dual-stack API server without controllers.
fn compare(subject: &str, stock_binary: &str, default_scenarios: u64) {
    require_files(&[PYTHON, stock_binary]);
    let cluster = Cluster::machine(&format!("compare-{subject}"), Form::Components);
    cluster.prepare();
    let flags = flags(&cluster).replace("10.43.0.0/16", "10.43.0.0/16,fd43::/108");
    let data = cluster.data();
    cluster
        .start_skiff("kube-apiserver.log", &format!("kube-apiserver --data-dir {} {flags}", data.display()));
    until(60, "the API server is ready", || cluster.try_kubectl("get --raw /readyz").is_ok());
    let report = cluster.inside(&format!(
        "PYTHONPATH=crates/testing/e2e/generators {PYTHON} -B -m service_network {subject} --kubeconfig {} --node-kubeconfig {} \
         --skiff-binary {} --stock-binary {stock_binary} --logs {} --seed {} --scenarios {}",
        cluster.kubeconfig().display(),
        cluster.kubeconfig().with_file_name("kube-proxy.kubeconfig").display(),
        binary().display(),
        cluster.state().display(),
        setting("SKIFF_SEED", 0),
        setting("SKIFF_SCENARIOS", default_scenarios),
    ));
    eprintln!("{report}");
}

#[test]
fn dns_responses_show_only_known_differences() {
    compare("dns", COREDNS, times(or_in_full(2, 8), 1000));
}

#[test]
fn nftables_mode_shows_only_known_differences() {
    compare("nftables", KUBE_PROXY, times(or_in_full(2, 4), 500));
}

#[test]
fn iptables_mode_shows_only_known_differences() {
    compare("iptables", KUBE_PROXY, times(or_in_full(1, 2), 500));
}
