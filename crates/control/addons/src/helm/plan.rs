//! Decides the next step for a HelmChart. Pure.

use std::time::Duration;

use super::release::Release;

const FIRST_BACKOFF: Duration = Duration::from_secs(5);
const MAX_BACKOFF: Duration = Duration::from_mins(5);

/// What happens to a failed release. k3s's default is `Reinstall`, which deletes its volumes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum FailurePolicy {
    #[default]
    Retry,
    Abort,
    Reinstall,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    Install,
    Upgrade,
    Reinstall,
    Uninstall,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum JobState {
    Absent,
    /// Helm has not started yet.
    Starting,
    Running,
    Finished {
        ago: Duration,
    },
}

pub(super) struct State<'a> {
    pub is_deleting: bool,
    /// Helm has succeeded with the present chart and values.
    pub is_applied: bool,
    pub has_cluster_admin: bool,
    pub release: &'a Release,
    pub job: JobState,
    /// The number of Jobs with the present settings, including the one that exists.
    pub attempts: u32,
    pub max_retries: u64,
    pub failure_policy: FailurePolicy,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Run(Operation),
    WaitForJob,
    CancelJob,
    BackOff(Duration),
    GiveUp,
    Abort,
    /// Someone else's Helm is working on the release, or was interrupted.
    WaitForOtherHelm,
    /// A weaker user has written a record of the release, on which Helm would act with cluster-admin.
    Distrust,
    Keep,
    RemoveFinalizer,
}

pub(super) fn next_step(state: &State<'_>) -> Step {
    // Helm is never interrupted for a change. A Job that cannot start must not hold up the change that repairs it.
    match state.job {
        JobState::Starting if state.attempts == 0 => return Step::CancelJob,
        JobState::Starting | JobState::Running => return Step::WaitForJob,
        JobState::Absent | JobState::Finished { .. } => {}
    }

    let step = step_for_release(state);
    let is_untrusted = state.has_cluster_admin && state.release.weaker_author.is_some();
    if is_untrusted && !matches!(step, Step::Keep | Step::RemoveFinalizer) {
        return Step::Distrust;
    }

    let (Step::Run(_), JobState::Finished { ago }, 1..) = (step, state.job, state.attempts) else {
        return step;
    };
    if u64::from(state.attempts) > state.max_retries {
        return Step::GiveUp;
    }

    let backoff = FIRST_BACKOFF.saturating_mul(2_u32.saturating_pow(state.attempts - 1)).min(MAX_BACKOFF);
    if ago < backoff { Step::BackOff(backoff - ago) } else { step }
}

fn step_for_release(state: &State<'_>) -> Step {
    if state.is_deleting {
        return if state.release.latest().is_some() {
            Step::Run(Operation::Uninstall)
        } else {
            Step::RemoveFinalizer
        };
    }

    let revisions = state.release.finished_revisions();
    let Some(latest) = revisions.last().filter(|latest| latest.status != "uninstalled") else {
        return Step::Run(Operation::Install);
    };
    match (latest.status.as_str(), state.failure_policy) {
        _ if state.is_applied => Step::Keep,
        ("deployed" | "superseded", _) => Step::Run(Operation::Upgrade),
        ("failed" | "uninstalling", FailurePolicy::Reinstall) => Step::Run(Operation::Reinstall),
        ("failed", FailurePolicy::Abort) => Step::Abort,
        // An upgrade would report success without ever running the install hooks.
        ("failed", _) if revisions.iter().all(|revision| revision.status == "failed") => {
            Step::Run(Operation::Install)
        }
        ("failed", _) => Step::Run(Operation::Upgrade),
        _ => Step::WaitForOtherHelm,
    }
}

#[cfg(test)]
mod tests {
    use super::super::release::Revision;
    use super::*;

    /// A status that ends with `*` is that of someone else's revision, and one with `!` that of a weaker user's.
    fn step(statuses: &str, change: impl FnOnce(&mut State<'_>)) -> Step {
        let revisions = statuses.split_whitespace().map(|status| Revision {
            status: status.trim_end_matches(['*', '!']).to_owned(),
            is_ours: !status.ends_with('*'),
            ..Revision::default()
        });
        let release = Release {
            revisions: revisions.collect(),
            weaker_author: statuses.contains('!').then(|| "ann".to_owned()),
        };
        let mut state = State {
            is_deleting: false,
            is_applied: false,
            has_cluster_admin: true,
            release: &release,
            job: JobState::Absent,
            attempts: 0,
            max_retries: 1000,
            failure_policy: FailurePolicy::default(),
        };
        change(&mut state);
        next_step(&state)
    }

    #[test]
    fn only_the_reinstall_policy_uninstalls_a_failed_release() {
        let [install, upgrade, reinstall] =
            [Operation::Install, Operation::Upgrade, Operation::Reinstall].map(Step::Run);
        let cases = [
            ("", [install; 3]),
            ("deployed*", [upgrade; 3]),
            ("failed", [install, Step::Abort, reinstall]),
            ("deployed failed", [upgrade, Step::Abort, reinstall]),
            ("pending-install", [install; 3]),
            ("deployed pending-upgrade", [upgrade; 3]),
            ("deployed pending-upgrade*", [Step::WaitForOtherHelm; 3]),
        ];
        for (statuses, expected) in cases {
            let policies = [FailurePolicy::default(), FailurePolicy::Abort, FailurePolicy::Reinstall];
            assert_eq!(
                policies.map(|policy| step(statuses, |state| state.failure_policy = policy)),
                expected,
                "{statuses}"
            );
        }
    }

    #[test]
    fn cluster_admin_never_acts_on_a_weaker_users_record() {
        for statuses in ["deployed!", "uninstalled!", "superseded! failed", "pending-upgrade!"] {
            assert_eq!(step(statuses, |_| {}), Step::Distrust, "{statuses}");
            assert_eq!(step(statuses, |state| state.is_deleting = true), Step::Distrust, "{statuses}");
        }
        assert_eq!(step("deployed!", |state| state.is_applied = true), Step::Keep);
        assert_eq!(step("deployed!", |state| state.has_cluster_admin = false), Step::Run(Operation::Upgrade));
    }

    #[test]
    fn attempts_are_spaced_limited_and_never_interrupted() {
        let finished = JobState::Finished { ago: Duration::ZERO };
        let cases = [
            (JobState::Starting, 0, Step::CancelJob),
            (JobState::Starting, 1, Step::WaitForJob),
            (JobState::Running, 0, Step::WaitForJob),
            (finished, 0, Step::Run(Operation::Install)),
            (finished, 2, Step::BackOff(FIRST_BACKOFF * 2)),
            (finished, 1000, Step::BackOff(MAX_BACKOFF)),
            (finished, 1001, Step::GiveUp),
        ];
        for (job, attempts, expected) in cases {
            assert_eq!(step("", |state| (state.job, state.attempts) = (job, attempts)), expected);
        }
    }
}
