//! systemd-logind's shutdown signal and delay inhibitor lock, for graceful node shutdown.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use rustix::fd::OwnedFd;

use crate::system::dbus::{Bus, Target, Value};

const MANAGER: Target<'_> = Target {
    name: "org.freedesktop.login1",
    path: "/org/freedesktop/login1",
    interface: "org.freedesktop.login1.Manager",
};
const SYSTEMD: Target<'_> = Target {
    name: "org.freedesktop.systemd1",
    path: "/org/freedesktop/systemd1",
    interface: "org.freedesktop.systemd1.Manager",
};
const SIGNAL: &str = "PrepareForShutdown";
/// The first line of the drop-in, which tells it from the upstream kubelet's file of the same name.
pub const CONFIG_HEADER: &str = "# The kubelet's: pods get this time to end";
const SIGHUP: i32 = 1;
/// How often to check whether logind has reloaded `InhibitDelayMaxSec`.
const RELOAD_POLL_ATTEMPTS: u32 = 20;
const RELOAD_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Reports and delays a shutdown of the host.
#[async_trait]
pub trait Inhibitor: Send {
    /// Takes the inhibitor lock.
    async fn hold(&mut self) -> io::Result<()>;

    /// Releases the lock, so that the shutdown proceeds.
    fn release(&mut self);

    /// Waits until a shutdown starts (true) or is cancelled (false). Cancel safe.
    async fn next(&mut self) -> io::Result<bool>;
}

/// Paths for reaching and configuring logind.
#[derive(Clone, Debug)]
pub struct LogindPaths {
    /// The system bus socket.
    pub bus: PathBuf,
    /// The configuration drop-in to write.
    pub config: PathBuf,
}

impl Default for LogindPaths {
    fn default() -> Self {
        Self {
            bus: "/run/dbus/system_bus_socket".into(),
            config: "/etc/systemd/logind.conf.d/99-kubelet.conf".into(),
        }
    }
}

/// A connection to systemd-logind.
#[derive(Debug)]
pub struct Logind {
    bus: Bus,
    lock: Option<OwnedFd>,
}

impl Logind {
    /// Subscribes to logind and raises its maximum delay to `wanted`, without taking the lock. Fails if logind is
    /// absent or does not accept the delay.
    pub async fn connect(paths: &LogindPaths, wanted: Duration) -> io::Result<Self> {
        let mut logind = Self { bus: Bus::connect(&paths.bus).await?, lock: None };
        if logind.longest_delay().await? < wanted {
            logind.extend_delay(paths, wanted).await?;
        }
        logind.bus.subscribe(MANAGER, SIGNAL).await?;
        Ok(logind)
    }

    /// The current `InhibitDelayMaxSec`.
    async fn longest_delay(&mut self) -> io::Result<Duration> {
        let properties = Target { interface: "org.freedesktop.DBus.Properties", ..MANAGER };
        let name = [MANAGER.interface, "InhibitDelayMaxUSec"].map(|text| Value::Text(text.to_owned()));
        let response = self.bus.call(properties, "Get", name.into()).await?;

        if let Some(Value::Variant(value)) = response.values.first()
            && let Value::U64(micros) = **value
        {
            return Ok(Duration::from_micros(micros));
        }
        Err(unexpected_reply())
    }

    async fn extend_delay(&mut self, paths: &LogindPaths, wanted: Duration) -> io::Result<()> {
        if let Some(parent) = paths.config.parent() {
            offload::fs::create_dir_all(parent)?;
        }
        let seconds = wanted.as_secs_f64().ceil();
        let text = format!("{CONFIG_HEADER}\n[Login]\nInhibitDelayMaxSec={seconds}\n");
        crate::files::write_atomic(&paths.config, text.as_bytes(), 0o644)?;

        let reload = vec![
            Value::Text("systemd-logind.service".to_owned()),
            Value::Text("all".to_owned()),
            Value::I32(SIGHUP),
        ];
        self.bus.call(SYSTEMD, "KillUnit", reload).await?;

        let mut longest = Duration::ZERO;
        for _ in 0..RELOAD_POLL_ATTEMPTS {
            longest = self.longest_delay().await?;
            if longest >= wanted {
                return Ok(());
            }
            tokio::time::sleep(RELOAD_POLL_INTERVAL).await;
        }
        Err(io::Error::other(format!(
            "logind's InhibitDelayMaxSec is {longest:?} although {} asks for {wanted:?}",
            paths.config.display()
        )))
    }
}

fn unexpected_reply() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "logind sent a reply with unexpected argument types")
}

#[async_trait]
impl Inhibitor for Logind {
    async fn hold(&mut self) -> io::Result<()> {
        let arguments = ["shutdown", "kubelet", "Kubelet needs time to handle node shutdown", "delay"];
        let arguments = arguments.map(|text| Value::Text(text.to_owned()));
        let response = self.bus.call(MANAGER, "Inhibit", arguments.into()).await?;
        let lock = response.descriptors.into_iter().next();
        self.lock = Some(lock.ok_or_else(unexpected_reply)?);
        Ok(())
    }

    fn release(&mut self) {
        self.lock = None;
    }

    async fn next(&mut self) -> io::Result<bool> {
        match self.bus.next_signal(SIGNAL).await?.first() {
            Some(Value::Bool(begins)) => Ok(*begins),
            _ => Err(unexpected_reply()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::system::dbus::fake::{Daemon, FakeLogind, released};

    #[tokio::test]
    async fn shutdown_waits_for_the_inhibitor_lock() {
        let directory = tempfile::tempdir().expect("a directory");
        let daemon = Daemon::start(directory.path());
        let paths =
            LogindPaths { bus: daemon.socket.clone(), config: directory.path().join("conf.d/99.conf") };
        let missing = Logind::connect(&paths, Duration::ZERO).await.expect_err("logind is not running yet");
        assert!(missing.to_string().contains("org.freedesktop.DBus.Error.ServiceUnknown"), "{missing}");
        let mut theirs = FakeLogind::start(&daemon.socket, paths.config.clone()).await;
        drop(Logind::connect(&paths, Duration::from_secs(5)).await.expect("5 s are what it has"));
        assert!(!paths.config.exists(), "nothing had to change");
        let mut logind = Logind::connect(&paths, Duration::from_secs(90)).await.expect("followed");
        assert_eq!(logind.longest_delay().await.expect("told"), Duration::from_secs(90));
        logind.hold().await.expect("held");
        let first = theirs.locks.recv().await.expect("a lock");
        for begins in [true, false] {
            theirs.shutdown.send(begins).expect("it lives");
            assert_eq!(logind.next().await.expect("told"), begins);
        }
        logind.hold().await.expect("held again");
        released(first).await;
        let second = theirs.locks.recv().await.expect("a lock");
        logind.release();
        released(second).await;
        drop(daemon);
        assert!(logind.next().await.is_err(), "a lost bus is reported");
    }
}
