//! Dependencies only. Cargo resolves a library's features from the crates being built, so testing different crates
//! would rebuild most libraries. Every crate has this one as a dev-dependency, which gives all of them the workspace's
//! features.
//!
//! `cargo xtask tidy` reports features missing from `Cargo.toml`.
