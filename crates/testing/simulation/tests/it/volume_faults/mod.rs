//! Moves and restores of a local-path volume, with one fault at each step in turn.
//!
//! The volume controller, the nodes' sessions and their renaming and removing of directories are the real ones. There is always
//! one writable copy, nothing is deleted before its successor is complete, and the application runs again in the end.

mod application;
mod injection;
mod site;

use std::time::Duration;

use pod_rules::volume_record::{Fate, Phase, RECORD, Record};
use pod_rules::volume_status::{Action, Outcome, REQUEST, Request};
use serde_json::json;
use tokio::time::Instant;

use self::application::Application;
use self::injection::Fault;
use self::site::{NODES, Site};
use crate::world::{CORE, simulated};

const FAULTS: [Fault; 4] = [Fault::ServerCrash, Fault::NodeCrash, Fault::LostReply, Fault::FullDisk];
const TICK: Duration = Duration::from_millis(250);
const PATIENCE: Duration = Duration::from_secs(300);

struct Story {
    site: Site,
    /// One for each volume. Requests name the first.
    applications: Vec<Application>,
}

impl Story {
    /// Lets the application write, and restarts a controller that has crashed.
    async fn tick(&mut self) {
        let deadline = Instant::now() + TICK;
        while let Ok(changed) = tokio::time::timeout_at(deadline, self.site.world.0.changed()).await {
            changed.expect("the store works");
        }
        self.site.world.0.observe(|observer| assert_eq!(observer.broken(), None));
        self.applications.iter_mut().for_each(|application| application.step(&self.site));

        if self.site.injector.server.lock().is_cancelled() {
            self.site.start_controller().await;
        }
    }

    /// Returns when the request has ended, nothing is left to clean up, and the application runs.
    async fn request(&mut self, claim: &str, action: Action, to: Option<&str>) -> Outcome {
        let context = &self.site.administrator;
        let request = Request {
            to: to.map(str::to_owned),
            ..Request::new(context.entropy.suffix(8), action, context.clock.now())
        };
        let patch =
            json!({"metadata": {"annotations": {REQUEST: serde_json::to_string(&request).expect("JSON")}}});
        let (path, merge) =
            (format!("{CORE}/persistentvolumeclaims/{claim}"), Some("application/merge-patch+json"));
        self.site
            .world
            .0
            .request("PATCH", &path, merge, patch.to_string().into_bytes())
            .await
            .expect("requested");

        let deadline = Instant::now() + PATIENCE;
        loop {
            self.tick().await;
            let record = self.record_of(claim);
            match record.outcome.clone().filter(|outcome| outcome.request == request.id) {
                Some(outcome) if self.is_settled() => return outcome,
                _ => assert!(Instant::now() < deadline, "it never settles: {record:?}"),
            }
        }
    }

    fn record_of(&self, claim: &str) -> Record {
        let volume = self.site.volume(claim);
        Record::decode(volume["metadata"]["annotations"][RECORD].as_str().expect("a record")).expect("valid")
    }

    fn is_settled(&self) -> bool {
        let is_at_rest = |application: &Application| {
            let record = self.record_of(application.claim);
            let annotations =
                &self.site.world.get("persistentvolumeclaims", application.claim)["metadata"]["annotations"];
            record.phase() == Phase::Idle
                && record.leftovers.iter().all(|leftover| leftover.fate == Fate::Keep)
                && annotations[REQUEST].is_null()
                && !annotations.to_string().contains("activity")
                && application.is_running()
        };
        let pods = self.site.world.list("pods");
        matches!(&pods[..], [pod] if pod["metadata"]["deletionTimestamp"].is_null())
            && self.applications.iter().all(is_at_rest)
    }

    /// Returns whether the fault has struck.
    async fn try_with(&mut self, action: Action, changes_node: bool, fault: Fault, step: usize) -> bool {
        let claims = Vec::from_iter(self.applications.iter().map(|application| application.claim));
        let from = self.site.node_of(claims[0]);
        let to = NODES.into_iter().find(|node| (*node != from) == changes_node).expect("two nodes");
        self.applications[0].expects_restore = action == Action::Restore;

        self.site.injector.arm(fault, step);
        let outcome = self.request(claims[0], action, Some(to)).await;
        let has_struck = self.site.injector.disarm();
        println!("{fault:?} at step {step}: {}", outcome.message);

        assert!(outcome.succeeded || has_struck);
        for claim in &claims {
            assert_eq!(self.site.node_of(claim), if outcome.succeeded { to } else { &from });
        }
        // Only a restore that has failed while it switched in place may have either files, and says so.
        let is_either =
            !outcome.succeeded && outcome.message.contains("either its earlier files or the backup's");
        assert!(
            is_either
                || self.applications[0].has_restored() == (action == Action::Restore && outcome.succeeded)
        );

        // The record knows every directory, so this leaves only the volume's.
        self.applications[0].replaced.clear();
        for claim in &claims {
            assert!(self.request(claim, Action::Discard, None).await.succeeded);
        }
        assert_eq!(
            self.site.directories(),
            claims.iter().map(|claim| self.site.directory_of(claim)).collect()
        );
        has_struck
    }
}

fn with_a_fault_at_each_step(action: Action, changes_node: bool, claims: &[&'static str]) {
    simulated(async {
        let applications = claims.iter().map(|claim| Application::new(claim)).collect();
        let mut story = Story { site: Site::start(claims).await, applications };
        story.tick().await;

        for fault in FAULTS {
            let mut step = 0;
            while story.try_with(action, changes_node, fault, step).await {
                step += 1;
            }
            assert!(step >= 5, "{fault:?} has found only {step} steps");
        }
    });
}

#[test]
fn a_move_survives_a_fault_at_each_step() {
    with_a_fault_at_each_step(Action::Move, true, &["db"]);
}

#[test]
fn the_volumes_of_a_pod_move_together_or_not_at_all() {
    with_a_fault_at_each_step(Action::Move, true, &["db", "wal"]);
}

#[test]
fn a_restore_in_place_survives_a_fault_at_each_step() {
    with_a_fault_at_each_step(Action::Restore, false, &["db"]);
}

#[test]
fn a_restore_on_another_node_survives_a_fault_at_each_step() {
    with_a_fault_at_each_step(Action::Restore, true, &["db"]);
}
