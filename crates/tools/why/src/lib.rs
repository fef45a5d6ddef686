//! The rules behind `skiff why`: the chain of causes that keeps an object from its desired state, with suggested fixes.
//!
//! Rules are pure functions of a [`ClusterSnapshot`]. [`explain_object`] reads it with the user's own permissions, so an
//! explanation reveals nothing that the user may not read. A rule refers to an object outside the snapshot with a
//! placeholder, which `follow` replaces. Logs, sockets and history are `evidence`, which is read when a rule needs it.
//! Only the standard API is required, and an explanation changes nothing.
//!
//! Each part says what it owns and what it must not know. It imports only from those before it: `text`, `snapshot`, `explanation`, then the
//! rules in `general`, `volumes`, `connections`, `pods`, `workloads` and `services`. `rules` selects among them by kind, and applies
//! `general` to every object. `query` reads the cluster for them.
//!
//! A rule states a cause as a [`Text`], in which what others wrote is [`Quoted`], and its remedy as [`Advice`], which cannot hold
//! their text. `metering`, `pruning` and the allowances in `evidence` and `follow` limit what their objects cost the reader.
//!
//! A remedy can do damage too. `suspects` decides which changes are offered for undoing, and [`hazards`] which writes
//! destroy something or do not last. `refusals` withdraws those that would not be admitted.
//!
//! For notifications, [`examine`] takes one namespace at a time, and `root_causes` groups problems by their `culprit`.
//!
//! [`history`] is the command `skiff history`, which selects a cluster and an object in the same way. Both commands
//! add the nodes' records of the [`last_day`].

#[macro_use]
extern crate printing;

// First, for its macro.
#[macro_use]
mod text;

pub mod command;
mod connections;
mod explanation;
mod general;
pub mod history;
pub mod last_day;
mod pods;
mod query;
mod rules;
mod services;
mod snapshot;
mod volumes;
mod workloads;

pub use connections::dependencies::AddressOrigin;
pub use connections::policy_path::stable_labels;
pub use explanation::advice::Advice;
pub use explanation::cause_kind::CauseKind;
pub use explanation::culprit::ObjectName;
pub use explanation::hazards;
pub use explanation::remedy::{Action, Command, Effect, Verb, select_cluster};
pub use explanation::root_causes::{Passage, RootCause};
pub use explanation::{Cause, Explanation, Severity};
pub use general::lasting_problems::NOTIFICATIONS_FAILED;
pub use general::sources::{PodSource, pod_sources};
pub use query::cluster::{reports_store_down, silent_store, store_failure};
pub use query::examination::{Examination, examine};
pub use query::last_known::LastKnownReader;
pub use query::other_kinds::SILENCE_ANNOTATION;
pub use query::reach::explain_connection;
pub use query::reader::{ResourcePath, discover, read_health};
pub use query::survey::{Connection, Survey};
pub use query::{ObjectQuery, explain_object, explain_problems, explain_unhealthy};
pub use rules::explain;
pub use services::ingresses::{
    CONTROLLER_LABELS as INGRESS_CONTROLLER_LABELS, backends as ingress_backends, class_of as ingress_class,
};
pub use services::tls::matches_host;
pub use snapshot::event_log::EventLog;
pub use snapshot::evidence::Evidence;
pub use snapshot::metering::{decoded_size, with_busy_time};
pub use snapshot::requests::{Error, list_metadata, read as read_json, read_text};
pub use snapshot::unseen::{Unseen, summarize_unseen};
pub use snapshot::{ClusterSnapshot, DraView, NetworkView, decode_as};
pub use text::{Origin, Piece, Quoted, Text, count_placeholders};
pub use volumes::backup_state;
