//! The store against real programs and mock registries. The tests need root.

mod archives;
mod authentication;
mod images;
mod layers;
mod lifecycle;
mod mock;
mod pulls;
mod real_registry;
mod sandbox;
