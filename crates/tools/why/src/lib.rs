//! The rules behind `skiff why`: the chain of causes that keeps an object from its desired state, with suggested fixes.
//!
//! Rules are pure functions of a [`ClusterSnapshot`]. [`explain_object`] reads it with the user's own permissions, so an
//! explanation reveals nothing that the user may not read. A rule refers to an object outside the snapshot with a
//! placeholder, which `follow` replaces. Logs, sockets and history are `evidence`, which is read when a rule needs it.
//! Only the standard API is required, and an explanation changes nothing.
//!
//! `rules` selects by kind. `workloads` and `jobs` lead to `pods`, and those to `scheduling` or `containers`, whose errors
//! `logs` finds and `hints` relates to the spec. `route` follows a connection, for `reach` and for a container's `dependencies`.
//! `local_volumes` adds what concerns local-path volumes to the rules for nodes, pods and PVCs.
//!
//! `general` then applies to every object, of any kind: its `conditions`, `warnings`, `references` and `schedules`. A list of
//! problems has the objects of all `other_kinds` too.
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

mod add_ons;
mod addresses;
mod admission;
mod advice;
mod attempts;
mod autoscalers;
pub mod backup_state;
mod cause_kind;
mod certificate;
mod changes;
mod cluster;
pub mod command;
mod conditions;
mod containers;
mod culprit;
mod deletion;
mod dependencies;
mod devices;
mod diff;
mod edits;
mod event_log;
mod evidence;
mod examination;
mod explanation;
mod file_errors;
mod follow;
mod gateways;
mod general;
mod generic;
pub mod hazards;
mod helm_charts;
mod helm_releases;
mod hints;
pub mod history;
mod images;
mod ingresses;
mod jobs;
mod kubeconfig;
pub mod last_day;
mod last_known;
mod lasting_problems;
mod local_volumes;
mod log_causes;
mod log_lines;
mod logs;
mod metering;
mod missing_data;
mod network_policies;
mod node_state;
mod nodes;
mod oom_kills;
mod other_kinds;
mod permissions;
mod pod_volumes;
mod pods;
mod polarity;
mod policy_path;
mod probes;
mod pruning;
mod pvcs;
mod query;
mod reach;
mod reader;
mod references;
mod refusals;
mod remedy;
mod requests;
mod resource_claims;
mod root_causes;
mod route;
mod rules;
mod runtime_socket;
mod scheduler_cache;
mod schedules;
mod scheduling;
mod selectors;
mod service_ports;
mod services;
mod similar;
mod snapshot;
mod sockets;
mod sources;
mod subject;
mod survey;
mod suspects;
mod tls;
mod tree;
mod unseen;
mod users;
mod variables;
mod warnings;
mod workloads;

pub use advice::Advice;
pub use cause_kind::CauseKind;
pub use cluster::{reports_store_down, silent_store, store_failure};
pub use culprit::ObjectName;
pub use dependencies::AddressOrigin;
pub use event_log::EventLog;
pub use evidence::Evidence;
pub use examination::{Examination, examine};
pub use explanation::{Cause, Explanation, Severity};
pub use ingresses::{
    CONTROLLER_LABELS as INGRESS_CONTROLLER_LABELS, backends as ingress_backends, class_of as ingress_class,
};
pub use kubeconfig::{KubeconfigFlags, Session};
pub use last_known::LastKnownReader;
pub use lasting_problems::NOTIFICATIONS_FAILED;
pub use metering::{decoded_size, with_busy_time};
pub use other_kinds::SILENCE_ANNOTATION;
pub use policy_path::stable_labels;
pub use query::{ObjectQuery, explain_object, explain_problems, explain_unhealthy};
pub use reach::explain_connection;
pub use reader::{ResourcePath, discover, read_health};
pub use remedy::{Action, Command, Effect, Verb, select_cluster};
pub use requests::{Error, list_metadata, read as read_json, read_text};
pub use root_causes::{Passage, RootCause};
pub use rules::explain;
pub use snapshot::{ClusterSnapshot, DraView, NetworkView, decode_as};
pub use sources::{PodSource, pod_sources};
pub use survey::{Connection, Survey};
pub use text::{Origin, Piece, Quoted, Text, count_placeholders};
pub use tls::matches_host;
pub use unseen::{Unseen, summarize_unseen};
