//! Which volumes pods need and which are mounted, for `volume_manager_total_volumes` and `storage_operation_*`, and
//! what was last written to them.

use std::collections::BTreeMap;
use std::time::Duration;

use instrumentation::GaugeGuard;
use offload::Mutex;
use tokio::time::Instant;

use crate::shared::metrics::{STORAGE_DURATION, STORAGE_ERRORS, VOLUMES};

/// How long written files are taken to be intact. Upstream checks them at every sync of the pod, about once a minute.
const FILES_TRUSTED_FOR: Duration = Duration::from_secs(60);

/// The volumes of each pod, by UID and volume name.
#[derive(Default)]
pub(crate) struct VolumeStates(Mutex<BTreeMap<String, BTreeMap<String, VolumeState>>>);

struct VolumeState {
    plugin: String,
    _desired: GaugeGuard,
    mounted: Option<GaugeGuard>,
    /// The digest of its files, and when they were written or found intact.
    written: Option<(u64, Instant)>,
}

impl VolumeStates {
    /// Records an attempt to set up a volume. Repeating it for a mounted volume counts only if it fails.
    pub(super) fn record_set_up(
        &self,
        uid: &str,
        volume: &str,
        plugin: &str,
        started: Instant,
        succeeded: bool,
    ) {
        let mut pods = self.0.lock();
        let volumes = pods.entry(uid.to_owned()).or_default();
        let state = volumes.entry(volume.to_owned()).or_insert_with(|| VolumeState {
            plugin: plugin.to_owned(),
            _desired: VOLUMES.with([plugin, "desired_state_of_world"]).track(),
            mounted: None,
            written: None,
        });
        if !succeeded {
            state.written = None;
        }

        let actual = VOLUMES.with([plugin, "actual_state_of_world"]);
        if state.mounted.is_none() || !succeeded {
            record_operation("volume_mount", plugin, started, succeeded);
        }
        if succeeded {
            state.mounted.get_or_insert_with(|| actual.track());
        }
    }

    /// Whether this process has set a volume up.
    pub(super) fn is_mounted(&self, uid: &str, volume: &str) -> bool {
        let pods = self.0.lock();
        pods.get(uid).and_then(|volumes| volumes.get(volume)).is_some_and(|state| state.mounted.is_some())
    }

    /// Whether a volume was given the files with this digest a short while ago.
    pub(super) fn has_recent_files(&self, uid: &str, volume: &str, digest: u64) -> bool {
        let pods = self.0.lock();
        let written = pods.get(uid).and_then(|volumes| volumes.get(volume)?.written);
        written.is_some_and(|(known, at)| known == digest && at.elapsed() < FILES_TRUSTED_FOR)
    }

    /// Records the files of a volume whose set-up is recorded.
    pub(super) fn record_files(&self, uid: &str, volume: &str, digest: u64) {
        if let Some(state) = self.0.lock().get_mut(uid).and_then(|volumes| volumes.get_mut(volume)) {
            state.written = Some((digest, Instant::now()));
        }
    }

    /// Records an attempt to unmount all volumes of a pod.
    pub(super) fn record_teardown(&self, uid: &str, started: Instant, succeeded: bool) {
        let mut pods = self.0.lock();
        let Some(volumes) = pods.get_mut(uid) else { return };
        for state in volumes.values_mut().filter(|state| state.mounted.is_some()) {
            state.written = None;
            record_operation("volume_unmount", &state.plugin, started, succeeded);
        }

        if succeeded {
            pods.remove(uid);
        }
    }
}

fn record_operation(operation: &str, plugin: &str, started: Instant, succeeded: bool) {
    let status = if succeeded { "success" } else { "fail-unknown" };
    STORAGE_DURATION.with(["false", operation, status, plugin]).observe_duration(started.elapsed());
    STORAGE_ERRORS.with([operation, plugin]).add((!succeeded).into());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn volumes_count_from_their_first_attempt_until_teardown() {
        let states = VolumeStates::default();
        let now = Instant::now();
        let expect = |desired: u32, actual: u32, errors: u32| {
            let text = instrumentation::KUBELET.page().text();
            for line in [
                format!("{{plugin_name=\"test\",state=\"desired_state_of_world\"}} {desired}\n"),
                format!("{{plugin_name=\"test\",state=\"actual_state_of_world\"}} {actual}\n"),
                format!("errors_total{{operation_name=\"volume_mount\",volume_plugin=\"test\"}} {errors}\n"),
            ] {
                assert!(text.contains(&line), "{line}{text}");
            }
        };
        states.record_set_up("u", "a", "test", now, false);
        expect(1, 0, 1);
        for volume in ["a", "a", "b"] {
            states.record_set_up("u", volume, "test", now, true);
        }
        states.record_teardown("u", now, false);
        expect(2, 2, 1);
        states.record_teardown("u", now, true);
        expect(0, 0, 1);
    }
}
