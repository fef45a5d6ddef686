//! The health of devices, as one plugin streams it. A report counts until it times out or the stream ends.

use std::collections::BTreeMap;
use std::time::Duration;

use grpc::Connection;
use offload::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::messages::{Device, DeviceHealth, HEALTHY, NodeWatchResourcesResponse, UNHEALTHY};
use crate::rules::pod::clamped_seconds;

/// The versions of the service and their methods, in order of preference.
const SERVICES: [(&str, &str); 2] = [
    ("v1.DRAResourceHealth", "/v1.DRAResourceHealth/NodeWatchResources"),
    ("v1alpha1.DRAResourceHealth", "/v1alpha1.DRAResourceHealth/NodeWatchResources"),
];
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
const RECONNECT_INTERVAL: Duration = Duration::from_secs(5);
/// The API's limit.
const MAX_MESSAGE_BYTES: usize = 1024;
/// The health of a plugin's further devices is unknown.
const MAX_DEVICES: usize = 16_384;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Health {
    pub status: &'static str,
    pub message: Option<String>,
}

impl Health {
    pub const UNKNOWN: Self = Self { status: "Unknown", message: None };

    fn new(code: i32, message: &str) -> Self {
        let status = match code {
            HEALTHY => "Healthy",
            UNHEALTHY => "Unhealthy",
            _ => "Unknown",
        };
        let message = match message.len() {
            0 => None,
            1..=MAX_MESSAGE_BYTES => Some(message.to_owned()),
            _ => Some(format!("{}...", &message[..message.floor_char_boundary(MAX_MESSAGE_BYTES - 3)])),
        };
        Self { status, message }
    }
}

#[derive(Debug)]
struct Report {
    health: Health,
    expires: Instant,
}

/// By pool and device name.
type Reports = BTreeMap<(String, String), Report>;

#[derive(Debug)]
pub(super) struct HealthMonitor {
    /// `None` if the plugin does not report health.
    method: Option<&'static str>,
    reports: Mutex<Reports>,
    changes: watch::Sender<()>,
}

impl HealthMonitor {
    pub fn new(services: &[String], changes: watch::Sender<()>) -> Self {
        let service = SERVICES.into_iter().find(|(name, _)| services.iter().any(|offered| offered == name));
        Self { method: service.map(|(_, method)| method), reports: Mutex::default(), changes }
    }

    pub fn health_of(&self, device: &Device) -> Option<Health> {
        let key = (device.pool_name.clone(), device.device_name.clone());
        self.reports.lock().get(&key).map(|report| report.health.clone())
    }

    /// Follows the plugin's reports. Returns only if it has none.
    pub async fn run(&self, connection: &Connection) {
        let Some(method) = self.method else { return };
        loop {
            let ended = self.read_stream(connection, method).await;
            self.forget(|_| true);
            match ended {
                Err(error) if error.is_unimplemented() => return,
                Err(error) => tracing::warn!(%error, "failed to watch the health of DRA devices; retrying"),
                Ok(()) => {}
            }
            tokio::time::sleep(RECONNECT_INTERVAL).await;
        }
    }

    async fn read_stream(&self, connection: &Connection, method: &'static str) -> Result<(), grpc::Error> {
        let mut stream = connection.stream::<(), NodeWatchResourcesResponse>(method, ()).await?;
        loop {
            tokio::select! {
                response = stream.next() => match response? {
                    Some(response) => self.record(response.devices),
                    None => return Ok(()),
                },
                () = self.expire_next() => {}
            }
        }
    }

    fn record(&self, devices: Vec<DeviceHealth>) {
        let mut reports = self.reports.lock();
        for DeviceHealth { device, health, health_check_timeout_seconds: seconds, message } in devices {
            let Some(device) = device else { continue };
            let key = (device.pool_name, device.device_name);
            if reports.len() >= MAX_DEVICES && !reports.contains_key(&key) {
                continue;
            }

            let health = Health::new(health, &message);
            if reports.get(&key).is_none_or(|earlier| earlier.health != health) {
                self.changes.send_replace(());
            }
            let timeout = if seconds > 0 { clamped_seconds(seconds) } else { DEFAULT_TIMEOUT };
            reports.insert(key, Report { health, expires: Instant::now() + timeout });
        }
    }

    async fn expire_next(&self) {
        let next = self.reports.lock().values().map(|report| report.expires).min();
        let Some(next) = next else { return std::future::pending().await };
        tokio::time::sleep_until(next).await;
        self.forget(|report| report.expires <= Instant::now());
    }

    fn forget(&self, is_stale: fn(&Report) -> bool) {
        self.reports.lock().retain(|_, report| !is_stale(report));
        self.changes.send_replace(());
    }
}

impl Drop for HealthMonitor {
    fn drop(&mut self) {
        self.changes.send_replace(());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_report_is_shortened_and_times_out() {
        let monitor = HealthMonitor::new(&[], watch::Sender::default());
        for (seconds, lifetime) in [(0, 30), (-1, 30), (100, 100)] {
            let began = Instant::now();
            monitor.record(vec![DeviceHealth {
                device: Some(Default::default()),
                health: UNHEALTHY,
                health_check_timeout_seconds: seconds,
                message: "é".repeat(600),
            }]);
            let health = monitor.health_of(&Device::default()).expect("a report");
            assert_eq!(health.message, Some("é".repeat(510) + "..."));

            monitor.expire_next().await;
            assert_eq!((monitor.health_of(&Device::default()), began.elapsed().as_secs()), (None, lifetime));
        }
    }
}
