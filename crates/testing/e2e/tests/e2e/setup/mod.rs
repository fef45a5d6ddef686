//! Installing, configuring, joining and upgrading.

pub mod bootstrap;
pub mod checks;
pub mod cluster_upgrade;
pub mod compatibility;
pub mod components;
pub mod configuration;
mod default_images;
mod fetched_programs;
pub mod home_server;
pub mod host_changes;
pub mod join;
pub mod laptop;
pub mod local_cluster;
mod node_problems;
pub mod old_releases;
pub mod ownership;
mod package;
pub mod procedures;
pub mod refusals;
mod released_machine;
mod self_test;
pub mod server_args;
pub mod service;
pub mod system;
pub mod tutorial;
pub mod versions;
