//! The store on real etcd members: failures and refusals.

pub mod harness;
mod quorum;
mod refusals;
mod several;
