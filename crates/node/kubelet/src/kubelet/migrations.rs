//! The agent's one-time conversions of what earlier releases stored. Each does nothing once it has been made.
//!
//! Old forms that are read as they are stay beside their rules, in comments that start with "Stored data:".

use std::io;
use std::path::Path;

use node_files::files;
use node_files::paths::Paths;
use offload::PathExt;

use crate::volumes::CLAIMS_DIR;

/// Tools that search `volumes/*/NAME` take the links in it for volumes.
const EARLIER_CLAIMS_DIR: &str = "volumes/kubernetes.io~claim";

/// Runs before anything reads the pods' directories. A failure does not stop the start.
pub(crate) fn run(paths: &Paths) {
    // A volume without its record is set up again.
    if let Err(error) = move_claim_records(paths) {
        tracing::warn!(%error, "failed to move the records of pods' PersistentVolumes");
    }
}

fn move_claim_records(paths: &Paths) -> io::Result<()> {
    for pod_dir in files::list(&paths.pods_dir())? {
        move_claim_records_of(&pod_dir)?;
    }
    Ok(())
}

fn move_claim_records_of(pod_dir: &Path) -> io::Result<()> {
    let earlier = pod_dir.join(EARLIER_CLAIMS_DIR);
    if !earlier.is_directory() {
        return Ok(());
    }

    // If there are both, the earlier release ran last, and its records are the current ones.
    host::files::remove::remove_tree(&pod_dir.join(CLAIMS_DIR))?;
    offload::fs::rename(earlier, pod_dir.join(CLAIMS_DIR))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claim_records_are_moved_once() {
        let pod_dir = tempfile::tempdir().unwrap();
        let earlier = pod_dir.path().join("volumes/kubernetes.io~claim");
        std::fs::create_dir_all(&earlier).unwrap();
        std::fs::write(earlier.join("data.json"), "record").unwrap();

        for _ in 0..2 {
            move_claim_records_of(pod_dir.path()).unwrap();
            let moved = std::fs::read_to_string(pod_dir.path().join("volume-claims/data.json"));
            assert_eq!(moved.unwrap(), "record");
            assert!(!earlier.exists());
        }
    }
}
