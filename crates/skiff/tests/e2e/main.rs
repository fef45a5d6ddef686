//! A cluster of one node on real containers, real packets and a real disk, used through stock kubectl. Needs root,
//! containerd and the images of `make images`; without them the tests say loudly that they were skipped, unless
//! SKIFF_REQUIRE_CONTAINERD demands them.

mod adopted;
mod api;
mod bootstrap;
mod clients;
mod cloud;
mod cluster;
mod compatibility;
mod components;
mod custom;
mod driver;
mod etcd;
mod failures;
mod images;
mod internet;
mod join;
mod kills;
mod kubeadm;
mod kubectl;
mod life;
mod limits;
mod load;
mod load_balancers;
mod machine;
mod mixed;
mod neighbour;
mod network_policy;
mod operators;
mod outages;
mod pods;
mod pressure;
mod refusals;
mod renewal;
mod rollouts;
mod servers;
mod services;
mod settings;
mod storage;
mod streams;
mod system;
mod tunnel;
mod upstream;
mod usage;
mod versions;
mod workloads;
