//! Reports to systemd (sd_notify): readiness, and signs of life for the watchdog. Without `NOTIFY_SOCKET` it does nothing.

use std::convert::Infallible;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use small_code::SpawnBoxedInSet;
use tokio::sync::Notify;
use tokio::task::JoinSet;

/// The boot and `systemctl start` wait for the report. A service may wait without limit for an address, a quorum or its server, so
/// after this time it reports that it has started all the same.
const LONGEST_START: Duration = Duration::from_secs(15);

static READY: Notify = Notify::const_new();

/// Says that the server or agent of this process is ready.
pub fn set_ready() {
    READY.notify_one();
}

/// Sends the reports for as long as it is polled.
pub async fn keep_reporting() -> Infallible {
    tokio::join!(report_start(), feed_watchdog());
    std::future::pending().await
}

async fn report_start() {
    if tokio::time::timeout(LONGEST_START, READY.notified()).await.is_err() {
        send("READY=1\nSTATUS=Not ready yet; the log says what it waits for");
        READY.notified().await;
    }
    send("READY=1\nSTATUS=Ready");
}

async fn feed_watchdog() {
    let microseconds = std::env::var("WATCHDOG_USEC").ok().and_then(|text| text.parse().ok());
    let Some(microseconds @ 1..) = microseconds else { return };

    let mut tasks = JoinSet::new();
    loop {
        // Sending from a task proves that both the main thread and a worker are responsive.
        tasks.spawn_boxed(async { send("WATCHDOG=1") });
        tasks.join_next().await;
        tokio::time::sleep(Duration::from_micros(microseconds) / 4).await;
    }
}

fn send(message: &str) {
    let Some(name) = std::env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty()) else { return };
    let address = match name.as_encoded_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(&name),
    };

    let sent = address.and_then(|address| {
        let socket = UnixDatagram::unbound()?;
        socket.set_write_timeout(Some(Duration::from_secs(5)))?;
        socket.send_to_addr(message.as_bytes(), &address)
    });
    if let Err(error) = sent {
        tracing::warn!(%error, "failed to report to systemd");
    }
}
