//! Assigns pods to nodes. Deciding is pure: [`columns`] hold what nodes have and pods take, [`filter`] says where a pod can run,
//! by what nodes themselves mean for it ([`suitability`]), what they have left ([`fit`]) and the pods around ([`neighbours`]),
//! each [`kept`] for the next pod that asks the same; [`score`] says where it had best run, [`decide`] keeps the reasons, [`volumes`] what its claims mean, [`preempt`] finds who makes room,
//! [`queue`] says whose turn it is, and [`scheduler`] ties them together, by the rules of a [`profile`]. [`dra`] allocates devices.
//! Only [`run`] talks to the API.

pub mod columns;
pub mod crowd;
pub mod decide;
pub mod demand;
pub mod dra;
pub mod filter;
pub mod fit;
pub mod images;
pub mod kept;
pub mod neighbours;
pub mod options;
pub mod preempt;
pub mod profile;
pub mod queue;
pub mod reject;
pub mod relations;
pub mod resources;
mod run;
pub mod scheduler;
pub mod score;
pub mod suitability;
pub mod volumes;

pub use run::run;
pub use scheduler::Settings;
