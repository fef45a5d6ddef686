//! `skiff what-if` forecasts generated changes on the stock control plane, where kubectl then makes them.

use crate::harness::machine::{Cluster, Form, binary, or_in_full, times};
use crate::stock::upstream::{GENERATORS, require_stock_server, setting, start_stock_with};

#[test]
fn generated_changes_do_what_was_forecast() {
    require_stock_server();
    let seed = setting("SKIFF_SEED", 0);
    let cluster = Cluster::machine(&format!("forecasts-{seed}"), Form::Components);
    cluster.prepare();
    start_stock_with(&cluster, "");

    // The stock scheduler breaks ties at random, so only a soak has scenarios in which they matter.
    let command = format!(
        "PYTHONPATH={GENERATORS} out/clients/bin/python -B -m forecasts --kubeconfig {} --skiff-binary {} \
         --stock-binaries out/upstream/bin --logs {} --seed {seed} --scenarios {} {}",
        cluster.kubeconfig().display(),
        binary().display(),
        cluster.state().display(),
        setting("SKIFF_SCENARIOS", times(or_in_full(6, 10), 500)),
        times("--without-ties", ""),
    );
    assert!(cluster.command(&command).status().expect("nsenter runs").success(), "see the differences above");
}
