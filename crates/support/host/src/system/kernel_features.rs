//! Optional kernel features that pods can request: AppArmor, SELinux and huge pages.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::Path;

use offload::PathExt;

/// Whether AppArmor is enabled.
#[must_use]
pub fn has_app_armor() -> bool {
    Path::new("/sys/kernel/security/apparmor").is_present()
        && offload::fs::read("/sys/module/apparmor/parameters/enabled")
            .is_ok_and(|text| text.starts_with(b"Y"))
}

/// Whether SELinux is enabled with a policy that has types for containers.
#[must_use]
pub fn has_container_selinux() -> bool {
    // Writing to this file only validates a context. Without a policy there are no classes and every context is valid.
    let validator = offload::fs::File::options().write(true).open("/sys/fs/selinux/context");
    Path::new("/sys/fs/selinux/class/process").is_present()
        && validator.and_then(|mut file| file.write_all(b"system_u:system_r:spc_t:s0")).is_ok()
}

/// Bytes reserved as huge pages, by page size in bytes.
pub fn huge_pages() -> io::Result<BTreeMap<u64, u64>> {
    let entries = match offload::fs::read_dir("/sys/kernel/mm/hugepages") {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeMap::new()),
        other => other?,
    };

    let mut pools = BTreeMap::new();
    for entry in entries {
        let entry = entry?;
        let name = entry.file_name();
        let kibibytes = name.to_str().and_then(|name| name.strip_prefix("hugepages-")?.strip_suffix("kB"));
        let Some(kibibytes) = kibibytes else { continue };

        let size = kibibytes.parse::<u64>().map_err(io::Error::other)? * 1024;
        let count = offload::fs::read_to_string(entry.path().join("nr_hugepages"))?;
        pools.insert(size, size * count.trim().parse::<u64>().map_err(io::Error::other)?);
    }
    Ok(pools)
}
