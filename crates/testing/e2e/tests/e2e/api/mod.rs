//! The API server, as stock clients and extensions use it.

pub mod access;
pub mod audit;
pub mod authentication;
pub mod clients;
pub mod custom_resources;
pub mod encryption;
pub mod envtest;
pub mod fairness;
pub mod history;
pub mod kubeconfig;
pub mod kubectl;
pub mod limits;
pub mod linearizability;
pub mod operators;
pub mod streams;
pub mod tunnel;
pub mod users;
mod versions;
