//! The built-in runtime on the real kernel, through the CRI. Each test runs in namespaces of its own, and needs root.

mod comparison;
mod damage;
mod devices;
mod execs;
mod generator;
mod image;
mod image_settings;
mod isolation;
mod lifecycle;
mod mounts;
mod node;
mod sandboxes;
