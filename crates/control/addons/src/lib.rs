//! Add-ons: applies the files in a server's manifests directory, and keeps them applied.
//!
//! Every server applies its own directory with server-side apply. Servers meet in one ConfigMap for each file (`record`),
//! which says whose version of the file counts and which objects it has created.
//!
//! Layers, from the bottom: `object`, `manifest`, `directory` and `crds` read files and tables; `api` and `record` talk to
//! the API server; `handover`, `ownership` and `strategy` adapt an apply to the live object; `addon` syncs one file; `helm` is the controller of
//! HelmCharts; `acme` keeps certificates; `traefik` writes the packaged manifest; `controller` loops over all files; `options` has the flags.

pub mod acme;
mod addon;
mod api;
mod controller;
mod crds;
mod directory;
mod handover;
pub mod helm;
mod manifest;
mod object;
pub mod options;
mod ownership;
mod record;
mod strategy;
mod traefik;

pub use controller::{Config, run};
pub use handover::K3S_MANAGER_PREFIX;
pub use manifest::parse_objects;
pub use traefik::image::{
    DEFAULT_IMAGE as DEFAULT_TRAEFIK_IMAGE, IMPORTED_IMAGE as IMPORTED_TRAEFIK_IMAGE, TraefikImage,
    compare_versions, image_of as traefik_image_of,
};
pub use traefik::{TraefikPreview, preview_traefik};
