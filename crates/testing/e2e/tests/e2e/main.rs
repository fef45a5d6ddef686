//! End-to-end tests with real containers, packets and disks, driven by stock kubectl. They need root, containerd and
//! the images of `make images`; without them they report a skip, or fail if SKIFF_REQUIRE_CONTAINERD is set.

mod api;
mod clouds;
mod harness;
mod network;
mod node;
mod operations;
mod setup;
mod stock;
