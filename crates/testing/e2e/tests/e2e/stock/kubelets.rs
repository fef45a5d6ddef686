//! Compares the kubelet with the stock one: the generator in `kubelets/` runs the same pods on both, as two nodes of one
//! machine. See docs/development/comparisons.md.

use crate::harness::machine::{NODE, binary, or_in_full, require_files, times};
use crate::setup::components;
use crate::stock::mixed::{STOCK, empty_machine};
use crate::stock::upstream::setting;

const DIRECTORY: &str = "crates/testing/e2e/generators";
/// It has grpcio and protobuf.
const PYTHON: &str = "out/otlp/bin/python";

#[test]
fn generated_pods_show_only_known_differences_on_containerd() {
    let is_replaced = std::env::var_os("SKIFF_COMPARED_RUNTIME").is_some();
    compare("kubelets", if is_replaced { r#"--skiff-runtime "$SKIFF_COMPARED_RUNTIME""# } else { "" });
}

/// Both kubelets get the built-in runtime, so this also shows that the stock one works with it.
#[test]
fn generated_pods_show_only_known_differences_on_the_builtin_runtime() {
    let command = format!("'sh {DIRECTORY}/kubelets/builtin.sh {}'", binary().display());
    compare("builtin-kubelets", &format!("--skiff-runtime {command} --stock-runtime {command}"));
}

fn compare(machine: &str, runtime_options: &str) {
    require_files(&[PYTHON]);
    let cluster = empty_machine(machine);
    cluster.prepare();
    for node in ["by-skiff", "by-stock"] {
        cluster.certify_node(node, NODE);
    }
    cluster.inside(&format!("sh {DIRECTORY}/kubelets/prepare_machine.sh"));
    components::start_api_server(&cluster);
    cluster.wait_for_server();

    let seed = setting("SKIFF_SEED", 0);
    let scenarios = setting("SKIFF_SCENARIOS", times(or_in_full(6, 20), 2_000));
    let report = cluster.inside(&format!(
        "PYTHONPATH={DIRECTORY} {PYTHON} -B -m kubelets --kubeconfigs {} --skiff-binary {} --stock-binary {STOCK}/kubelet \
         --logs {} --cgroup-prefix /skiff-{} --seed {seed} --scenarios {scenarios} --concurrency {} {runtime_options}",
        cluster.kubeconfig().parent().expect("a directory").display(),
        binary().display(),
        cluster.state().display(),
        cluster.name(),
        times(20, 40),
    ));
    eprintln!("{report}");
}
