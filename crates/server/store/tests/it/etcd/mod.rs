//! The store on real etcd members: failures and refusals.

mod full;
pub mod harness;
mod quorum;
mod refusals;
mod several;
mod slow;
mod tenants;
