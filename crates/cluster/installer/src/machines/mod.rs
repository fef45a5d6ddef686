//! The machines of a cluster, as an upgrade sees them. `client` sends the operations of `protocol` through the API server, `survey`
//! finds the machines and their versions, and `plan` decides about them.

pub mod client;
pub mod plan;
pub mod protocol;
pub mod survey;
