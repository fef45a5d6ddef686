//! Tells whether the kernel killed a container for lack of memory.

use std::path::{Path, PathBuf};

const KILLED_EXIT_CODE: i32 = 137;

pub struct Counter<'a> {
    container_events: &'a Path,
    pod_events: Option<PathBuf>,
    pod_kills_at_start: Option<u64>,
}

impl<'a> Counter<'a> {
    pub fn new(container_events: &'a Path) -> Self {
        let pod_cgroup = container_events.ancestors().nth(2);
        let pod_events = pod_cgroup.zip(container_events.file_name()).map(|(cgroup, file)| cgroup.join(file));
        let pod_kills_at_start = pod_events.as_deref().and_then(read_kills);
        Self { container_events, pod_events, pod_kills_at_start }
    }

    pub fn has_kills(&self, exit_code: i32) -> bool {
        if let Some(kills) = read_kills(self.container_events) {
            return kills > 0;
        }

        // systemd removes a scope as soon as it is empty. The pod's cgroup has counted the kill too.
        let pod_kills = self.pod_events.as_deref().and_then(read_kills).unwrap_or(0);
        exit_code == KILLED_EXIT_CODE && pod_kills > self.pod_kills_at_start.unwrap_or(0)
    }
}

fn read_kills(events: &Path) -> Option<u64> {
    let text = std::fs::read_to_string(events).ok()?;
    text.lines().find_map(|line| line.strip_prefix("oom_kill ")?.parse().ok())
}
