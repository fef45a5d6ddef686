//! kube-scheduler: assigns pods to nodes. Only [`run`], `writes` and the `bind` modules talk to the API; the rest is pure.
//!
//! - [`scheduler`] takes the next pod from the scheduling [`queue`] and runs a cycle with the plugins of its
//!   [`profile`].
//! - [`decide`] runs [`filter`] and [`score`] over the [`cache`]; [`preempt`] finds victims if no node is feasible,
//!   and [`nominations`] keeps their capacity for the preemptor.
//! - [`trial`] lets other components run the filters for pods that do not exist yet.
//! - `wake` decides which unschedulable pods a change of the cluster may help.
//! - `panics` and `quarantine` keep a pod that reaches a bug from stopping the others.
//! - Plugins: [`node_match`] (taints, node affinity), [`fit`] (resources), [`inter_pod`] (affinity, topology spread),
//!   [`images`], [`volumes`], [`inline_disks`] and [`dra`].

mod announce;
pub mod cache;
pub mod constraints;
pub mod decide;
pub mod dra;
pub mod filter;
pub mod fit;
pub mod images;
pub mod inline_disks;
pub mod inter_pod;
pub mod memo;
mod metrics;
mod movements;
pub mod node_match;
pub mod nominations;
pub mod options;
mod panics;
pub mod pod_info;
pub mod preempt;
pub mod profile;
mod quarantine;
pub mod queue;
pub mod reject;
mod resource_metrics;
pub mod resources;
mod run;
mod scatter;
pub mod scheduler;
pub mod score;
pub mod topology_index;
pub mod trial;
pub mod volumes;
mod wake;
mod writes;

pub use run::run;
pub use scheduler::Settings;
