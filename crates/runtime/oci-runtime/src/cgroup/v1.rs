//! A container's directories in the hierarchies of cgroup v1.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use host::containers::device_filter::{AllowedDevice, DeviceKind};
use oci_spec::runtime::{LinuxCpu, LinuxHugepageLimit, LinuxMemory, LinuxResources};

use super::{directory, read, valid_page_size};

const MEMORY_LIMIT: &str = "memory.limit_in_bytes";
const SWAP_LIMIT: &str = "memory.memsw.limit_in_bytes";

pub struct Cgroup<'a> {
    /// The root of each hierarchy. Its name lists its controllers, as in `cpu,cpuacct`.
    pub roots: Vec<PathBuf>,
    pub path: &'a str,
}

impl Cgroup<'_> {
    pub fn create(&self) -> Result<()> {
        for root in &self.roots {
            let directory = directory(root, self.path);
            std::fs::create_dir_all(&directory).with_context(|| format!("failed to create {directory:?}"))?;
            if has_controller(root, "cpuset") {
                inherit_cpuset(root, &directory, "cpuset.cpus")?;
                inherit_cpuset(root, &directory, "cpuset.mems")?;
            }
        }
        Ok(())
    }

    pub fn allow_only(&self, devices: &[AllowedDevice]) -> Result<()> {
        self.write("devices.deny", "a")?;
        for device in devices {
            self.write("devices.allow", device_rule(device))?;
        }
        Ok(())
    }

    /// Sets the limits that the CRI has. One that `resources` lacks stays as it is.
    pub fn set_limits(&self, resources: &LinuxResources) -> Result<()> {
        if let Some(cpu) = resources.cpu() {
            self.limit_cpu(cpu)?;
        }
        if let Some(memory) = resources.memory() {
            self.limit_memory(memory)?;
        }
        for pages in resources.hugepage_limits().iter().flatten() {
            self.limit_huge_pages(pages)?;
        }
        Ok(())
    }

    fn limit_cpu(&self, cpu: &LinuxCpu) -> Result<()> {
        self.write_if_set("cpu.shares", cpu.shares())?;
        self.write_if_set("cpu.cfs_period_us", cpu.period())?;
        self.write_if_set("cpu.cfs_quota_us", cpu.quota())?;
        self.write_if_set("cpuset.cpus", cpu.cpus().as_ref())?;
        self.write_if_set("cpuset.mems", cpu.mems().as_ref())
    }

    fn limit_memory(&self, memory: &LinuxMemory) -> Result<()> {
        let Some(limit) = memory.limit() else { return Ok(()) };
        let Some(with_swap) = memory.swap() else { return self.set_memory_limit(limit) };

        // The kernel refuses a limit on memory that is above the one on memory and swap together.
        if with_swap < 0 || with_swap > self.read_number(MEMORY_LIMIT)? {
            self.write(SWAP_LIMIT, with_swap)?;
            self.set_memory_limit(limit)
        } else {
            self.set_memory_limit(limit)?;
            self.write(SWAP_LIMIT, with_swap)
        }
    }

    fn set_memory_limit(&self, limit: i64) -> Result<()> {
        match std::fs::write(self.file(MEMORY_LIMIT)?, limit.to_string()) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                let usage = self.read_number("memory.usage_in_bytes")?;
                let peak = self.read_number("memory.max_usage_in_bytes")?;
                bail!("unable to set memory limit to {limit} (current usage: {usage}, peak usage: {peak})")
            }
            written => written.with_context(|| format!("failed to set {MEMORY_LIMIT} to {limit}")),
        }
    }

    fn limit_huge_pages(&self, pages: &LinuxHugepageLimit) -> Result<()> {
        let size = valid_page_size(pages)?;
        self.write(&format!("hugetlb.{size}.limit_in_bytes"), pages.limit())?;

        // Since Linux 5.7, pages can count when they are reserved, so that `mmap` fails in place of a later access.
        let reserved = format!("hugetlb.{size}.rsvd.limit_in_bytes");
        if self.file(&reserved)?.exists() {
            self.write(&reserved, pages.limit())?;
        }
        Ok(())
    }

    /// A file's name starts with that of its controller.
    fn file(&self, name: &str) -> Result<PathBuf> {
        let controller = name.split('.').next().unwrap_or_default();
        let root = self.roots.iter().find(|root| has_controller(root, controller));
        let root = root.with_context(|| format!("the cgroup controller {controller} is not mounted"))?;
        Ok(directory(root, self.path).join(name))
    }

    fn read_number(&self, name: &str) -> Result<i64> {
        let text = read(&self.file(name)?)?;
        text.trim().parse().with_context(|| format!("{name} has no number: {text:?}"))
    }

    fn write(&self, name: &str, value: impl Display) -> Result<()> {
        std::fs::write(self.file(name)?, value.to_string())
            .with_context(|| format!("failed to set {name} to {value}"))
    }

    fn write_if_set(&self, name: &str, value: Option<impl Display>) -> Result<()> {
        let Some(value) = value else { return Ok(()) };
        self.write(name, value)
    }
}

fn has_controller(root: &Path, controller: &str) -> bool {
    let name = root.file_name().unwrap_or_default().to_string_lossy();
    name.split(',').any(|mounted| mounted == controller)
}

/// A new cpuset has no CPUs and no memory nodes, and takes no process until it and its ancestors have some.
fn inherit_cpuset(root: &Path, directory: &Path, name: &str) -> Result<String> {
    let file = directory.join(name);
    let own = read(&file)?;
    if !own.trim().is_empty() || directory == root {
        return Ok(own);
    }

    let inherited = inherit_cpuset(root, directory.parent().context("a cpuset has no parent")?, name)?;
    std::fs::write(&file, &inherited).with_context(|| format!("failed to write {file:?}"))?;
    Ok(inherited)
}

fn device_rule(device: &AllowedDevice) -> String {
    let kind = if device.kind == DeviceKind::Block { 'b' } else { 'c' };
    let or_any = |number: Option<i32>| number.map_or("*".to_owned(), |number| number.to_string());
    format!("{kind} {}:{} {}", or_any(device.major), or_any(device.minor), device.access)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The cgroup `/pod/container` in hierarchies of ordinary directories.
    fn cgroup_in(top: &Path, hierarchies: &[&str]) -> Cgroup<'static> {
        let roots: Vec<_> = hierarchies.iter().map(|name| top.join(name)).collect();
        for root in &roots {
            std::fs::create_dir_all(root.join("pod/container")).unwrap();
        }
        Cgroup { roots, path: "/pod/container" }
    }

    fn set(cgroup: &Cgroup<'_>, resources: serde_json::Value) -> Result<()> {
        cgroup.set_limits(&serde_json::from_value(resources).unwrap())
    }

    #[test]
    fn limits_reach_controllers_that_share_a_hierarchy() {
        let top = tempfile::tempdir().unwrap();
        let cgroup = cgroup_in(top.path(), &["cpuset", "cpu,cpuacct", "hugetlb"]);
        let reserved = top.path().join("hugetlb/pod/container/hugetlb.2MB.rsvd.limit_in_bytes");
        std::fs::write(&reserved, "0").unwrap();

        let pages = json!([{"pageSize": "2MB", "limit": 4_194_304}]);
        set(&cgroup, json!({"cpu": {"shares": 512, "cpus": "1"}, "hugepageLimits": pages})).unwrap();

        let written = |file: &str| read(&top.path().join(file)).unwrap();
        assert_eq!(written("cpu,cpuacct/pod/container/cpu.shares"), "512");
        assert_eq!(written("cpuset/pod/container/cpuset.cpus"), "1");
        assert_eq!(written("hugetlb/pod/container/hugetlb.2MB.limit_in_bytes"), "4194304");
        assert_eq!(read(&reserved).unwrap(), "4194304");
    }

    #[test]
    fn a_restriction_without_its_controller_is_an_error() {
        let top = tempfile::tempdir().unwrap();
        let cgroup = cgroup_in(top.path(), &["cpu"]);

        let memory = set(&cgroup, json!({"memory": {"limit": 1 << 20}})).unwrap_err();
        assert_eq!(memory.to_string(), "the cgroup controller memory is not mounted");
        let devices = cgroup.allow_only(&[]).unwrap_err();
        assert_eq!(devices.to_string(), "the cgroup controller devices is not mounted");
    }

    #[test]
    fn a_page_size_is_not_a_path() {
        let top = tempfile::tempdir().unwrap();
        let cgroup = cgroup_in(top.path(), &["hugetlb"]);

        let error = set(&cgroup, json!({"hugepageLimits": [{"pageSize": "2/../../x", "limit": 0}]}));
        assert_eq!(error.unwrap_err().to_string(), r#"invalid huge page size "2/../../x""#);
    }
}
