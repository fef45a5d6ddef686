//! The cgroupfs and systemd cgroup drivers. systemd may remove or change cgroups that it did not create, so with its
//! driver the kubelet's cgroups are slices, and the runtime's are scopes within them.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::{Hierarchy, Limits};
use crate::system::dbus::{Bus, MethodError, Target, Value};

pub(super) const PRIVATE_SOCKET: &str = "/run/systemd/private";
const MANAGER: Target<'_> = Target {
    name: "org.freedesktop.systemd1",
    path: "/org/freedesktop/systemd1",
    interface: "org.freedesktop.systemd1.Manager",
};
/// systemd's accounting properties, for each cgroup version.
const ACCOUNTING_V1: [&str; 4] =
    ["CPUAccounting", "MemoryAccounting", "TasksAccounting", "BlockIOAccounting"];
const ACCOUNTING_V2: [&str; 4] = ["CPUAccounting", "MemoryAccounting", "TasksAccounting", "IOAccounting"];
const MICROS_PER_SECOND: u64 = 1_000_000;
/// systemd counts CPU quota in hundredths. Quotas are rounded up, or those of containers would not fit.
const QUOTA_STEP: u64 = MICROS_PER_SECOND / 100;
/// Timeout of a systemd job. Jobs for slices have nothing to wait for.
const JOB_TIMEOUT: Duration = Duration::from_secs(30);

/// The cgroup driver.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Driver {
    /// Writes to cgroupfs directly.
    #[default]
    Cgroupfs,
    /// Asks systemd to create slices.
    Systemd,
}

impl Driver {
    /// The path of a cgroup. A slice's name includes its ancestors, separated by dashes.
    #[must_use]
    pub fn cgroup_path(self, group: &str) -> String {
        if self == Self::Cgroupfs {
            return group.to_owned();
        }

        let mut path = String::new();
        let mut name = String::new();
        for part in group.split('/').filter(|part| !part.is_empty()) {
            if !name.is_empty() {
                name.push('-');
            }
            name.push_str(&part.replace('-', "_"));
            path.push_str(&format!("/{name}.slice"));
        }
        path
    }

    /// The path of containerd's cgroup for a container under `path`. Other runtimes use other names.
    #[must_use]
    pub fn container_path(self, path: &str, id: &str) -> String {
        match self {
            Self::Cgroupfs => format!("{path}/{id}"),
            Self::Systemd => format!("{path}/cri-containerd-{id}.scope"),
        }
    }
}

/// Manages the host's cgroups through a driver.
#[derive(Clone, Debug)]
pub struct Groups {
    hierarchy: Hierarchy,
    driver: Driver,
    systemd: PathBuf,
}

impl Groups {
    /// Uses `driver` on `hierarchy`.
    #[must_use]
    pub fn new(hierarchy: Hierarchy, driver: Driver) -> Self {
        Self { hierarchy, driver, systemd: PRIVATE_SOCKET.into() }
    }

    /// Creates the cgroup at `path` and its parents if needed, and sets its limits.
    pub async fn apply(&self, path: &str, limits: &Limits) -> io::Result<()> {
        if self.driver == Driver::Cgroupfs {
            return self.hierarchy.apply(path, limits);
        }

        let name = slice_name(path)?;
        let unified = matches!(self.hierarchy, Hierarchy::V2(_));
        let mut systemd = Systemd::connect(&self.systemd).await?;
        if systemd.start_slice(name, unified, limits).await? == JobOutcome::NotNeeded {
            systemd.set_properties(name, limit_properties(unified, limits)).await?;
        }

        // systemd applies limits asynchronously, and a container may start before that.
        self.hierarchy.set_limits(path, limits)
    }

    /// Removes the cgroup and its descendants. One that still has processes stays, and is an error.
    pub async fn remove(&self, path: &str) -> io::Result<()> {
        if self.driver == Driver::Systemd {
            if self.hierarchy.has_processes(path)? {
                // systemd would kill them asynchronously.
                return Err(io::ErrorKind::ResourceBusy.into());
            }
            Systemd::connect(&self.systemd).await?.stop(slice_name(path)?).await?;
        }

        // The runtime creates cgroups under controllers that systemd does not manage.
        self.hierarchy.remove(path)
    }

    /// Kills the processes of the cgroup and its descendants, without waiting for them to exit.
    pub fn kill(&self, path: &str) -> io::Result<()> {
        self.hierarchy.kill(path)
    }
}

pub(super) fn slice_name(path: &str) -> io::Result<&str> {
    let name = path.rsplit('/').next().filter(|name| name.len() > ".slice".len() && name.ends_with(".slice"));
    name.ok_or_else(|| io::Error::other(format!("not a systemd slice: {path}")))
}

/// How a request to start or stop a unit has succeeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum JobOutcome {
    Done,
    /// The unit to start exists already, or the unit to stop does not.
    NotNeeded,
}

/// A connection to systemd's private socket, which serves root without a message bus.
pub(super) struct Systemd(Bus);

impl Systemd {
    pub(super) async fn connect(socket: &Path) -> io::Result<Self> {
        let connected = Bus::connect_to_peer(socket).await;
        connected.map(Self).map_err(|error| io::Error::new(error.kind(), format!("systemd: {error}")))
    }

    async fn start_slice(&mut self, name: &str, unified: bool, limits: &Limits) -> io::Result<JobOutcome> {
        let mut properties = limit_properties(unified, limits);
        properties.push(property("Description", Value::Text(format!("Kubernetes pods: {name}"))));
        properties.push(property("DefaultDependencies", Value::Bool(false)));
        self.start_unit(name, properties).await
    }

    /// Changes a unit's properties until the next boot.
    pub(super) async fn set_properties(&mut self, name: &str, properties: Vec<Vec<Value>>) -> io::Result<()> {
        let call = vec![Value::Text(name.to_owned()), Value::Bool(true), Value::Structures("sv", properties)];
        self.0.call(MANAGER, "SetUnitProperties", call).await.map(drop)
    }

    /// Starts a transient unit, unless it exists.
    pub(super) async fn start_unit(
        &mut self,
        name: &str,
        properties: Vec<Vec<Value>>,
    ) -> io::Result<JobOutcome> {
        let mode = Value::Text("fail".to_owned());
        let auxiliary_units = Value::Structures("sa(sv)", Vec::new());
        let arguments =
            vec![Value::Text(name.to_owned()), mode, Value::Structures("sv", properties), auxiliary_units];
        self.run_job("StartTransientUnit", arguments, "UnitExists").await
    }

    /// Stops a unit, if it exists.
    pub(super) async fn stop(&mut self, name: &str) -> io::Result<()> {
        let mode = Value::Text("replace".to_owned());
        self.run_job("StopUnit", vec![Value::Text(name.to_owned()), mode], "NoSuchUnit").await.map(drop)
    }

    /// Starts a job and waits for it. The error named `not_needed_error` is a success.
    async fn run_job(
        &mut self,
        method: &str,
        arguments: Vec<Value>,
        not_needed_error: &str,
    ) -> io::Result<JobOutcome> {
        let response = match self.0.call(MANAGER, method, arguments).await {
            Err(error) if is_method_error(&error, not_needed_error) => return Ok(JobOutcome::NotNeeded),
            response => response?,
        };

        match tokio::time::timeout(JOB_TIMEOUT, self.wait_for_result(response.values.first())).await?? {
            Some(Value::Text(result)) if result == "done" => Ok(JobOutcome::Done),
            Some(Value::Text(result)) => {
                Err(io::Error::other(format!("systemd job for {method} finished with result {result:?}")))
            }
            _ => Err(io::Error::other(format!("systemd job for {method} finished without a result"))),
        }
    }

    async fn wait_for_result(&mut self, job: Option<&Value>) -> io::Result<Option<Value>> {
        loop {
            // The arguments are the job's number, its path, its unit and its result.
            let arguments = self.0.next_signal("JobRemoved").await?;
            if arguments.get(1) == job {
                return Ok(arguments.into_iter().nth(3));
            }
        }
    }
}

pub(super) fn is_method_error(error: &io::Error, name: &str) -> bool {
    let refusal = error.get_ref().and_then(|error| error.downcast_ref::<MethodError>());
    refusal.is_some_and(|refusal| refusal.name.rsplit('.').next() == Some(name))
}

pub(super) fn property(name: &str, value: Value) -> Vec<Value> {
    vec![Value::Text(name.to_owned()), Value::Variant(Box::new(value))]
}

/// Limits as systemd properties; unlimited is the maximum value.
pub(super) fn limit_properties(unified: bool, limits: &Limits) -> Vec<Vec<Value>> {
    let accounting = if unified { ACCOUNTING_V2 } else { ACCOUNTING_V1 };
    let mut properties = Vec::new();
    for name in accounting {
        properties.push(property(name, Value::Bool(true)));
    }

    let mut add = |name: &str, value| properties.push(property(name, Value::U64(value)));
    match limits.cpu_shares {
        Some(shares) if unified => add("CPUWeight", super::shares_to_weight(shares)),
        Some(shares) => add("CPUShares", shares.max(2)),
        None => {}
    }
    if let Some(quota) = limits.cpu_quota {
        let period = limits.cpu_period_or_default();
        let quota_per_second = match u64::try_from(quota) {
            Ok(quota) => (quota * MICROS_PER_SECOND / period).next_multiple_of(QUOTA_STEP),
            Err(_) => u64::MAX,
        };
        add("CPUQuotaPeriodUSec", period);
        add("CPUQuotaPerSecUSec", quota_per_second);
    }

    if let Some(bytes) = limits.memory {
        let name = if unified { "MemoryMax" } else { "MemoryLimit" };
        add(name, u64::try_from(bytes).unwrap_or(u64::MAX));
    }
    if let Some(count) = limits.pids {
        add("TasksMax", u64::try_from(count).unwrap_or(u64::MAX));
    }
    properties
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slice_names_include_their_ancestors() {
        let path = Driver::Systemd.cgroup_path("/kubepods/burstable/pod1-2");
        assert_eq!(path, "/kubepods.slice/kubepods-burstable.slice/kubepods-burstable-pod1_2.slice");
        assert_eq!(slice_name(&path).expect("one"), "kubepods-burstable-pod1_2.slice");
        assert_eq!(Driver::Cgroupfs.cgroup_path("/kubepods/pod1-2"), "/kubepods/pod1-2");
        for none in ["/kubepods", "/", "/a.slice/", ".slice"] {
            assert!(slice_name(none).is_err(), "{none}");
        }
    }

    #[test]
    fn limits_become_systemd_properties() {
        let rendered = |unified, limits| {
            let mut rendered = limit_properties(unified, &limits).split_off(ACCOUNTING_V2.len());
            rendered.iter_mut().for_each(|property| assert_eq!(property.len(), 2));
            rendered.into_iter().map(|property| format!("{property:?}")).collect::<Vec<_>>().join("\n")
        };
        let limits = Limits {
            cpu_shares: Some(1024),
            cpu_quota: Some(12_345),
            cpu_period: 100_000,
            memory: Some(-1),
            pids: Some(9),
        };
        let found = rendered(true, limits);
        for part in [
            "CPUWeight\"), Variant(U64(39))",
            "PerSecUSec\"), Variant(U64(130000))",
            "MemoryMax",
            "TasksMax\"), Variant(U64(9))",
        ] {
            assert!(found.contains(part), "{part}: {found}");
        }
        let found = rendered(false, limits);
        for part in
            ["CPUShares\"), Variant(U64(1024))", &format!("MemoryLimit\"), Variant(U64({}))", u64::MAX)]
        {
            assert!(found.contains(part), "{part}: {found}");
        }
        assert_eq!(rendered(true, Limits::default()), "");
    }
}
