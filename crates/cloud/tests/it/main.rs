//! The cloud controller manager against moto (a simulated AWS), behind a proxy that loses, delays and falsifies
//! responses, and against the real API server in this process. Without moto (see scripts/setup) the tests print a
//! notice and are skipped, or fail under SKIFF_REQUIRE_CONTAINERD.

mod aws_annotations;
mod aws_contract;
mod aws_credentials;
mod cluster;
mod contract;
mod controllers;
mod exposure;
mod faults;
mod loopback;
mod moto;
