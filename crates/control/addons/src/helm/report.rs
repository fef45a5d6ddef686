//! Puts the state of a HelmChart into words, for its conditions. Pure.

use api_machinery::meta;
use pod_rules::helm::{NODE_LABEL, WRITTEN_BY};
use serde_json::Value;

use super::plan::{State, Step};
use super::release::{Location, record_selector};

const DEPLOYED: &str = "Deployed";
const RUNNING: &str = "JobRunning";
const WAITING_FOR_NODE: &str = "WaitingForNode";

/// The content of a chart's conditions.
pub(super) struct Report {
    pub reason: &'static str,
    pub message: String,
}

impl Report {
    /// `failure` says why the last Job failed. `None` leaves the conditions as they are.
    pub fn of_step(step: Step, state: &State<'_>, failure: String, remarks: &[&str]) -> Option<Self> {
        let latest = state.release.latest().cloned().unwrap_or_default();
        let revision = format!("revision {} is {}", latest.number, latest.status);
        let (reason, mut message) = match step {
            Step::Keep if latest.status == "deployed" => (DEPLOYED, revision),
            Step::Keep | Step::WaitForOtherHelm => {
                ("ChangedByOthers", format!("{revision}, by another run of helm"))
            }
            Step::Abort => ("Aborted", failure),
            Step::GiveUp => ("BackOffLimitReached", failure),
            Step::BackOff(_) => ("Retrying", failure),
            Step::Run(_) if state.attempts > 0 => ("Retrying", failure),
            // The last failure stays visible during a retry.
            Step::WaitForJob if state.attempts > 1 => return None,
            _ => (RUNNING, "waiting for its Job".to_owned()),
        };

        for remark in remarks {
            message = format!("{message}; {remark}");
        }
        Some(Self { reason, message })
    }

    pub fn waiting_for_node() -> Self {
        let message = format!(
            "Helm has cluster-admin, so it runs only on a server, and no server has a schedulable node. To trust another \
             node with that, run: kubectl label node NAME --overwrite {NODE_LABEL}=true"
        );
        Self { reason: WAITING_FOR_NODE, message }
    }

    pub fn untrusted_release(chart: &Value, location: &Location, author: &str) -> Self {
        let name = meta::name(chart);
        let Location { namespace, driver } = location;
        let records = format!("{} -l {}", location.plural(), record_selector(chart));
        let message = format!(
            "the release {name} in {namespace} was recorded by {author:?}, who is no administrator, and Helm would act on that \
             record with cluster-admin. To drop the records and keep the objects, run: kubectl -n {namespace} delete {records}. \
             To accept them, check `HELM_DRIVER={driver} helm get all` for each revision, and run: \
             kubectl -n {namespace} annotate {records} {WRITTEN_BY}-"
        );
        Self { reason: "UntrustedRelease", message }
    }

    pub fn is_ready(&self) -> bool {
        self.reason == DEPLOYED
    }

    /// A server's node registers a moment after its first charts are applied, so waiting for one is no failure.
    pub fn has_failed(&self) -> bool {
        ![DEPLOYED, RUNNING, WAITING_FOR_NODE].contains(&self.reason)
    }

    pub fn is_waiting_for_node(&self) -> bool {
        self.reason == WAITING_FOR_NODE
    }
}
