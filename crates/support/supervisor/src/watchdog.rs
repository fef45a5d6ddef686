//! Tells a process that hangs from one that is slow. Killing a slow one would only make it start over.

use std::time::Duration;

use host::cgroup::process_usage::ProcessUsage;
use host::process::Identity;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use transport::retry::Backoff;

use crate::Supervised;
use crate::inspect::describe_standstill;
use crate::reports::Streak;

/// A process that does not respond hangs after this many seconds of doing nothing, or after this many in all.
const MAX_IDLE_SECONDS: u32 = 30;
const MAX_SILENT_SECONDS: u32 = 240;
/// A process that is silent for this long is reported, though it may only be slow.
const REPORT_AFTER_SECONDS: u32 = 45;
/// The timers of a process that does nothing take less CPU time than this in a second.
const BUSY_CPU_NANOSECONDS: u64 = 20_000_000;

const PROBE_TIMEOUT: Duration = Duration::from_secs(30);
/// A start waits for the first probe that succeeds, so they follow each other closely at first.
const QUICK_PROBES: u32 = 100;
const QUICK_PROBE_INTERVAL: Duration = Duration::from_millis(20);
const PROBE_BACKOFF: Backoff = Backoff::from_millis(50, 1_000);

/// A process has not responded within its limits.
pub(crate) struct Hang {
    pub seconds: u32,
    pub probe_error: String,
}

/// Probes until the process responds or counts as hung. The limits are multiplied by `patience`.
pub(crate) async fn wait_for_response(
    supervised: &dyn Supervised,
    process: Identity,
    patience: u32,
    streak: &Streak,
) -> Result<(), Hang> {
    let last_error = watch::Sender::new("no response".to_owned());
    let describe_silence = || {
        let error = last_error.borrow().clone();
        match describe_standstill(process) {
            Some(standstill) => format!("{error}; {standstill}"),
            None => error,
        }
    };
    let report = || {
        let (name, log) = (supervised.name(), supervised.log_file());
        streak.report(format!("{name} does not respond ({}); see {}", describe_silence(), log.display()));
    };

    tokio::select! {
        biased;
        () = probe_until_response(supervised, process, &last_error) => Ok(()),
        seconds = count_silence(process, patience, report) => {
            Err(Hang { seconds, probe_error: describe_silence() })
        }
    }
}

async fn probe_until_response(
    supervised: &dyn Supervised,
    process: Identity,
    last_error: &watch::Sender<String>,
) {
    for attempt in 0_u32.. {
        match timeout(PROBE_TIMEOUT, supervised.probe(process)).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => drop(last_error.send_replace(format!("{error:#}"))),
            Err(_) => {}
        }

        let slow_attempt = attempt.checked_sub(QUICK_PROBES);
        sleep(slow_attempt.map_or(QUICK_PROBE_INTERVAL, |attempt| PROBE_BACKOFF.delay(attempt))).await;
    }
}

/// Returns the seconds of silence once they exceed a limit. They are counted one by one, so that a time in which the supervisor
/// itself was frozen counts for nothing.
async fn count_silence(process: Identity, patience: u32, report: impl Fn()) -> u32 {
    let mut silent = 0;
    let mut idle = 0;
    let mut earlier_cpu = None;

    while idle < MAX_IDLE_SECONDS * patience && silent < MAX_SILENT_SECONDS * patience {
        sleep(Duration::from_secs(1)).await;
        silent += 1;
        if silent == REPORT_AFTER_SECONDS {
            report();
        }

        let cpu = cpu_time(process);
        let has_worked =
            cpu.zip(earlier_cpu).is_some_and(|(now, earlier)| now >= earlier + BUSY_CPU_NANOSECONDS);
        earlier_cpu = cpu;
        if !has_worked && !process.has_busy_thread() {
            idle += 1;
        }
    }
    silent
}

fn cpu_time(process: Identity) -> Option<u64> {
    let usage = ProcessUsage::read(process.pid.try_into().ok()?).ok()?;
    Some(usage.usage.cpu.total)
}
