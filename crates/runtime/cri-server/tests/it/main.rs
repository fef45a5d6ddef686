//! The built-in runtime on the real kernel, through the CRI. Each test runs in namespaces of its own, and needs root.

mod comparison;
mod image;
mod isolation;
mod lifecycle;
mod node;
