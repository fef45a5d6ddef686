//! These tests run as root, and mount file systems in mount namespaces of their own.

mod baseline;
mod clones;
mod disguises;
mod exactness;
mod holes;
mod moves;
mod races;
mod streams;
mod support;
