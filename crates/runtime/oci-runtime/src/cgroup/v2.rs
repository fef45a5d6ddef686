//! A container's directory in the unified hierarchy.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use oci_spec::runtime::{LinuxCpu, LinuxMemory, LinuxResources};

use super::{read, valid_page_size};

/// Those that limit or measure a container.
const CONTROLLERS: [&str; 6] = ["cpu", "cpuset", "hugetlb", "io", "memory", "pids"];

/// Creates `directory` and its parents, with all controllers that the hierarchy at `root` has.
pub fn create(root: &Path, directory: &Path) -> Result<()> {
    std::fs::create_dir_all(directory).with_context(|| format!("failed to create {directory:?}"))?;

    let available = read(&root.join("cgroup.controllers"))?;
    let enabled = read(&directory.join("cgroup.controllers"))?;
    let lists = |text: &str, name: &str| text.split_ascii_whitespace().any(|listed| listed == name);
    for name in CONTROLLERS.into_iter().filter(|name| lists(&available, name) && !lists(&enabled, name)) {
        // A kernel can refuse one, as `cpu` beside real-time processes. A limit that needs it then fails.
        if let Err(error) = enable(root, directory, name) {
            tracing::debug!(%error, controller = name, ?directory, "failed to enable a cgroup controller");
        }
    }
    Ok(())
}

/// A cgroup has a controller if all its ancestors pass it on.
fn enable(root: &Path, directory: &Path, controller: &str) -> io::Result<()> {
    let Some(parent) = directory.parent().filter(|_| directory != root) else { return Ok(()) };
    enable(root, parent, controller)?;
    write_existing(&parent.join("cgroup.subtree_control"), &format!("+{controller}"))
}

/// Sets the limits that the CRI has. One that `resources` lacks stays as it is.
pub fn set_limits(directory: &Path, resources: &LinuxResources) -> Result<()> {
    if let Some(cpu) = resources.cpu() {
        limit_cpu(directory, cpu)?;
    }
    if let Some(memory) = resources.memory() {
        limit_memory(directory, memory)?;
    }

    for pages in resources.hugepage_limits().iter().flatten() {
        let size = valid_page_size(pages)?;
        write(directory, &format!("hugetlb.{size}.max"), &pages.limit().to_string())?;
        // Since Linux 5.7, pages can count when they are reserved, so that `mmap` fails in place of a later access.
        let reserved = format!("hugetlb.{size}.rsvd.max");
        if directory.join(&reserved).exists() {
            write(directory, &reserved, &pages.limit().to_string())?;
        }
    }
    set_unified(directory, resources)
}

/// Writes the settings that the CRI names by their files.
pub fn set_unified(directory: &Path, resources: &LinuxResources) -> Result<()> {
    for (name, value) in resources.unified().iter().flatten() {
        ensure!(!name.contains('/') && !name.starts_with('.'), "invalid cgroup setting {name:?}");
        // A file such as `io.max` takes one line at a time.
        for line in value.lines() {
            write(directory, name, line)?;
        }
    }
    Ok(())
}

fn limit_cpu(directory: &Path, cpu: &LinuxCpu) -> Result<()> {
    if let Some(shares) = cpu.shares() {
        write(directory, "cpu.weight", &weight_of(shares).to_string())?;
    }

    let quota = match cpu.quota() {
        Some(quota) => Some(number_or_max(quota)),
        None if cpu.period().is_some() => {
            read(&directory.join("cpu.max"))?.split_ascii_whitespace().next().map(str::to_owned)
        }
        None => None,
    };
    if let Some(quota) = quota {
        let period = cpu.period().map(|period| format!(" {period}")).unwrap_or_default();
        write(directory, "cpu.max", &(quota + &period))?;
    }

    for (name, list) in [("cpuset.cpus", cpu.cpus()), ("cpuset.mems", cpu.mems())] {
        if let Some(list) = list {
            write(directory, name, list)?;
        }
    }
    Ok(())
}

/// The curve of runc 1.3.2 and crun. It maps the minimum, the default and the maximum of cgroup v1's shares to those of the weight.
fn weight_of(shares: u64) -> u64 {
    match shares {
        ..=2 => 1,
        262_144.. => 10_000,
        _ => {
            let logarithm = (shares as f64).log2();
            10_f64.powf((logarithm * logarithm + 125.0 * logarithm) / 612.0 - 7.0 / 34.0).ceil() as u64
        }
    }
}

fn limit_memory(directory: &Path, memory: &LinuxMemory) -> Result<()> {
    let Some(limit) = memory.limit() else { return Ok(()) };

    // The spec limits memory and swap together, and the kernel swap alone.
    if let Some(with_swap) = memory.swap() {
        ensure!(
            with_swap < 0 || with_swap >= limit,
            "the swap limit {with_swap} is below the memory limit {limit}"
        );
        let swap = if with_swap < 0 { with_swap } else { with_swap - limit.max(0) };
        write(directory, "memory.swap.max", &number_or_max(swap))?;
    }
    write(directory, "memory.max", &number_or_max(limit))
}

fn number_or_max(limit: i64) -> String {
    if limit < 0 { "max".to_owned() } else { limit.to_string() }
}

fn write(directory: &Path, name: &str, value: &str) -> Result<()> {
    match write_existing(&directory.join(name), value) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("the cgroup has no {name}; is its controller enabled?"))
        }
        written => written.with_context(|| format!("failed to set {name} to {value}")),
    }
}

/// An attempt to create the file would fail with "permission denied".
fn write_existing(file: &Path, value: &str) -> io::Result<()> {
    File::options().write(true).truncate(true).open(file)?.write_all(value.as_bytes())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const FILES: [&str; 6] =
        ["cpu.weight", "cpu.max", "memory.max", "memory.swap.max", "hugetlb.2MB.max", "memory.oom.group"];

    /// The contents of [`FILES`] afterwards.
    fn apply(resources: Value) -> Result<[String; 6]> {
        let directory = tempfile::tempdir().unwrap();
        for name in FILES {
            std::fs::write(directory.path().join(name), if name == "cpu.max" { "7 8" } else { "" }).unwrap();
        }
        set_limits(directory.path(), &serde_json::from_value(resources).unwrap())?;
        Ok(FILES.map(|name| read(&directory.path().join(name)).unwrap()))
    }

    #[test]
    fn limits_are_converted_as_by_runc() {
        let limited = apply(json!({
            "cpu": {"shares": 1024, "quota": 50, "period": 100},
            "memory": {"limit": 64, "swap": 64},
            "hugepageLimits": [{"pageSize": "2MB", "limit": 0}],
            "unified": {"memory.oom.group": "1"},
        }));
        assert_eq!(limited.unwrap(), ["100", "50 100", "64", "0", "0", "1"]);

        let unlimited =
            apply(json!({"cpu": {"shares": 2, "quota": -1}, "memory": {"limit": -1, "swap": -1}}));
        assert_eq!(unlimited.unwrap(), ["1", "max", "max", "max", "", ""]);
        assert_eq!(apply(json!({"cpu": {"period": 100}})).unwrap()[1], "7 100");
    }

    #[test]
    fn a_limit_that_cannot_be_set_is_an_error() {
        let error = |resources| apply(resources).unwrap_err().to_string();

        assert_eq!(
            error(json!({"cpu": {"cpus": "1"}})),
            "the cgroup has no cpuset.cpus; is its controller enabled?"
        );
        assert_eq!(
            error(json!({"unified": {"../memory.max": "1"}})),
            r#"invalid cgroup setting "../memory.max""#
        );
        assert!(error(json!({"memory": {"limit": 64, "swap": 32}})).contains("below the memory limit"));
    }

    #[test]
    fn a_missing_controller_is_enabled_from_the_root_down() {
        let root = tempfile::tempdir().unwrap();
        let path = |file| root.path().join(file);
        std::fs::create_dir_all(path("pod/container")).unwrap();
        for (file, text) in [
            ("cgroup.controllers", "cpuset cpu hugetlb misc\n"),
            ("pod/container/cgroup.controllers", "cpuset cpu\n"),
            ("cgroup.subtree_control", ""),
            ("pod/cgroup.subtree_control", ""),
        ] {
            std::fs::write(path(file), text).unwrap();
        }

        create(root.path(), &path("pod/container")).unwrap();
        assert_eq!(read(&path("cgroup.subtree_control")).unwrap(), "+hugetlb");
        assert_eq!(read(&path("pod/cgroup.subtree_control")).unwrap(), "+hugetlb");
    }
}
