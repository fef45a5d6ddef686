//! The controller and kube-proxy on a real kernel, with real packets, in network namespaces without a route out. Needs
//! root, nft, iptables and conntrack. The IPVS test needs the kernel that `make vm-test` boots.

mod api;
mod generated;
mod lifecycle;
mod model;
mod network;

use std::time::Duration;

/// How long something that must happen may take, even under emulation.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Moves the test into a network namespace of its own.
fn isolate() -> bool {
    let Err(error) = host::network::isolate() else { return true };
    assert!(
        std::env::var_os("SKIFF_REQUIRE_CONTAINERD").is_none(),
        "cannot create a network namespace: {error}"
    );
    eprintln!("SKIPPED: cannot create a network namespace ({error}); run as root to test the packet rules");
    false
}

async fn eventually(what: &str, condition: impl AsyncFn() -> bool) {
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    while !condition().await {
        assert!(tokio::time::Instant::now() < deadline, "timed out: {what}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
