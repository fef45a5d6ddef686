//! `skiff console`: a web page on loopback that shows a cluster, why something in it is broken, and what changed.
//!
//! It is an ordinary API client. A page is a synchronous function from caches to HTML: reading a cache starts the watch or
//! the request that fills it, and the page is rendered again when that changes. The browser only merges the HTML into its
//! document.
//!
//! Layers, from the top:
//!
//! - `command`, `browser`, `server`, `guard`, `contexts`: the process and its HTTP endpoints.
//! - `pages` and `fields`; below them `actions`, the only code that changes the cluster.
//! - `widgets` and `view`: shared markup, and what one rendering reads.
//! - `cluster`: the caches, shells and port forwards of one context.
//! - `api`, `logs`, `terminal`, `helm`, `difference`, `location`, `yaml`: requests and formats.
//! - `containment`: keeps one object's panic or cost from reaching the others.

#[macro_use]
extern crate printing;

mod actions;
mod api;
mod browser;
mod cluster;
pub mod command;
mod containment;
mod contexts;
mod difference;
mod fields;
mod filter;
mod guard;
mod helm;
mod location;
mod logs;
mod pages;
mod server;
mod terminal;
mod view;
mod widgets;
mod yaml;
