//! Waiting, isolation and listeners for tests. A test that lacks a privilege fails; it never passes without having run.

use std::time::Duration;

/// How long something that must happen may take, even under emulation. It only detects a hang.
pub const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Moves this thread into a network namespace of its own, so the test's runtime must have one thread.
pub fn isolate_network() {
    host::network::isolate().expect("this test needs root, to create a network namespace");
}

/// Polls until `attempt` returns a value. Panics after [`TIMEOUT`].
pub async fn wait_for<T>(what: &str, attempt: impl AsyncFn() -> Option<T>) -> T {
    let polling = async {
        loop {
            if let Some(value) = attempt().await {
                return value;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(TIMEOUT, polling).await.unwrap_or_else(|_| panic!("timed out waiting: {what}"))
}

/// Polls until `condition` holds. Panics after [`TIMEOUT`].
pub async fn wait_until(what: &str, condition: impl AsyncFn() -> bool) {
    wait_for(what, async || condition().await.then_some(())).await;
}

/// Listens as a mock server, a pod or another program of the host does: without reserving the port.
#[expect(clippy::disallowed_methods, reason = "what a test stands in for is no part of Skiff")]
pub async fn bind_tcp(address: impl tokio::net::ToSocketAddrs) -> std::io::Result<tokio::net::TcpListener> {
    tokio::net::TcpListener::bind(address).await
}

/// Like [`bind_tcp`], for a test without a runtime.
#[expect(clippy::disallowed_methods, reason = "what a test stands in for is no part of Skiff")]
pub fn bind_tcp_blocking(address: impl std::net::ToSocketAddrs) -> std::io::Result<std::net::TcpListener> {
    std::net::TcpListener::bind(address)
}
