//! The symlinks in `/var/log/containers`, one per container log. Log collectors read pod, namespace and container from
//! their names.

use std::io;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::Pod;
use node_files::paths::Paths;

use crate::rules::pod::{name, namespace};
use crate::rules::podspec::log_directory_name;

/// The limit of a file name.
const MAX_FILE_NAME: usize = 255;
const SUFFIX: &str = ".log";

pub(crate) fn log_directory(paths: &Paths, pod: &Pod) -> PathBuf {
    paths.logs_dir().join(log_directory_name(pod))
}

/// Creates the link to a container's log. A name that is too long is truncated, as in upstream's `logSymlink`.
pub(crate) fn link(directory: &Path, pod: &Pod, container: &str, id: &str, log: &Path) -> io::Result<()> {
    let stem = format!("{}_{}_{container}-{id}", name(pod), namespace(pod));
    let stem = stem.get(..MAX_FILE_NAME - SUFFIX.len()).unwrap_or(&stem);

    host::files::create_dir(directory, 0o755)?;
    match offload::fs::symlink(log, directory.join(format!("{stem}{SUFFIX}"))) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use node_files::files::remove_dead_links;
    use node_files::paths::links_beside;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_link_names_its_container_and_is_removed_with_its_log() {
        let root = tempfile::tempdir().expect("a folder");
        let log = root.path().join("0.log");
        let links = links_beside(&root.path().join("pods"));
        std::fs::write(&log, "words").expect("a log");
        let pod =
            |name: &str| serde_json::from_value::<Pod>(json!({"metadata": {"name": name, "namespace": "n"}}));
        let make =
            |name: &str| link(&links, &pod(name).expect("a pod"), "main", "abc", &log).expect("a link");
        make("web");
        make("web");
        assert_eq!(std::fs::read_to_string(links.join("web_n_main-abc.log")).expect("a log"), "words");
        make(&"x".repeat(253));
        assert_eq!(std::fs::read_dir(&links).expect("links").count(), 2);
        std::fs::remove_file(&log).expect("removed");
        remove_dead_links(&links).expect("removed");
        assert_eq!(std::fs::read_dir(&links).expect("links").count(), 0);
        remove_dead_links(&root.path().join("none")).expect("nothing to do");
    }
}
