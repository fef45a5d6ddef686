//! Skiff accepts the certificate chains that the stock API server accepts, and no others. The table is `chains/cases.py`.

use crate::harness::machine::{Cluster, Form};
use crate::stock::upstream::{GENERATORS, PORT, require_stock_server, start_ours, start_stock_with};

#[test]
fn certificate_chains_are_verified_as_by_the_stock_server() {
    require_stock_server();
    let cluster = Cluster::machine("chains", Form::Components);
    cluster.prepare();

    // The same file is the servers' client CA.
    let authority = cluster.authority().display().to_string();
    let chains = format!("{}/chains", cluster.state().display());
    let generator = format!("PYTHONPATH={GENERATORS} python3 -B -m chains {chains}");
    cluster.inside(&format!(
        "{generator} generate
         cp {authority} {chains}/serving-ca
         cat {chains}/roots.crt >>{authority}"
    ));

    start_stock_with(&cluster, "--watch-cache=false");
    start_ours(&cluster, &format!("--data-dir {}", cluster.data().display()));
    cluster.inside(&format!("{generator} check {chains}/serving-ca 6443 {PORT}"));
}
