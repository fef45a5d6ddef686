//! Machines, clusters and load for the other modules.

pub mod driver;
pub mod load;
pub mod machine;
pub mod neighbour;
pub mod runtime;
pub mod waiting;
