//! The names of this machine's time zone. Upstream's controller manager reads a CronJob without `timeZone` in that zone.

use std::path::Path;

use offload::PathExt;

/// The zone that a value of `TZ`, or the path of a zone's file, names. It need not exist.
pub fn name_in(value: &str) -> String {
    let value = value.trim().trim_start_matches(':');
    let name = value.rsplit_once("zoneinfo/").map_or(value, |(_, name)| name);
    name.trim_start_matches("posix/").to_owned()
}

/// The zone of this process's `TZ`, unless that only refers to the host's.
pub fn of_environment() -> Option<String> {
    let name = name_in(&std::env::var("TZ").ok()?);
    (!name.is_empty() && !name.starts_with('/')).then_some(name)
}

/// The zone of the system below `root`. `None` if /etc/localtime is a copy whose name is not recorded.
pub fn of_host(root: &Path) -> Option<String> {
    let file = root.join("etc/localtime");
    if file.lstat().is_err() {
        return Some("UTC".to_owned());
    }

    // NixOS and Alpine have a chain of links.
    for target in [file.link_target(), file.real_path()].into_iter().flatten() {
        let target = target.to_string_lossy();
        if target.contains("zoneinfo/") {
            return Some(name_in(&target));
        }
    }
    offload::fs::read_to_string(root.join("etc/timezone")).ok().map(|name| name_in(&name))
}

/// Whether a zone has UTC's time all year.
pub fn is_utc(name: &str) -> bool {
    let name = name.trim_start_matches("Etc/");
    ["UTC", "UTC0", "UCT", "Universal", "Zulu", "GMT", "GMT0", "GMT+0", "GMT-0", "Greenwich"].contains(&name)
}

/// The zone of this process, unless that is UTC or unknown.
pub fn other_than_utc() -> Option<String> {
    of_environment().or_else(|| of_host(Path::new("/"))).filter(|name| !is_utc(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hosts_zone_is_named_by_a_link_or_a_file() {
        let root = tempfile::tempdir().expect("a directory");
        let etc = root.path().join("etc");
        std::fs::create_dir(&etc).expect("created");
        assert_eq!(of_host(root.path()).as_deref(), Some("UTC"));

        std::os::unix::fs::symlink("../usr/share/zoneinfo/Europe/Berlin", etc.join("localtime"))
            .expect("a link");
        assert_eq!(of_host(root.path()).as_deref(), Some("Europe/Berlin"));

        std::fs::remove_file(etc.join("localtime")).expect("removed");
        std::fs::write(etc.join("localtime"), "TZif").expect("a copy");
        assert_eq!(of_host(root.path()), None);
        std::fs::write(etc.join("timezone"), "Asia/Tokyo\n").expect("written");
        assert_eq!(of_host(root.path()).as_deref(), Some("Asia/Tokyo"));
    }
}
