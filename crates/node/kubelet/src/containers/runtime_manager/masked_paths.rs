//! The masked paths that depend on the machine.

use std::io;
use std::path::Path;

use offload::PathExt;

pub(super) const CPU_DIRECTORY: &str = "/sys/devices/system/cpu";

/// The CPUs' thermal throttling counters. Upstream hides them, because they leak what other containers compute.
pub(super) fn thermal_throttle_paths(cpu_directory: &Path) -> io::Result<Vec<String>> {
    let mut paths = Vec::new();
    for entry in offload::fs::read_dir(cpu_directory)? {
        let entry = entry?;
        let counters = entry.path().join("thermal_throttle");
        if entry.file_name().as_encoded_bytes().starts_with(b"cpu") && counters.is_present() {
            paths.push(counters.to_string_lossy().into_owned());
        }
    }
    Ok(paths)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_counters_that_exist_are_masked() {
        let cpus = tempfile::tempdir().expect("a directory");
        for directory in ["cpu0/thermal_throttle", "cpu1/topology"] {
            std::fs::create_dir_all(cpus.path().join(directory)).expect("a directory");
        }
        let expected = format!("{}/cpu0/thermal_throttle", cpus.path().display());
        assert_eq!(thermal_throttle_paths(cpus.path()).expect("it is read"), [expected]);
    }
}
