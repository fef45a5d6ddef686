//! The cloud controller manager against moto (a simulated AWS) and fakes of GCP and Azure, behind proxies that lose, delay
//! and falsify responses, and against the real API server in this process. Without what scripts/setup installs, the tests
//! fail.

mod aws_annotations;
mod aws_contract;
mod aws_credentials;
mod aws_routes;
mod azure;
mod cluster;
mod cluster_name;
mod contract;
mod controllers;
mod exposure;
mod fake;
mod faults;
mod gce;
mod loopback;
mod moto;
mod rest_clouds;
