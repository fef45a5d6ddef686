//! Recognises a configuration file of kind or k3d, and translates it into Skiff's.

use anyhow::{Result, bail};
use serde_json::Value;

use super::foreign::Field;
use super::{ConfigFile, k3d, kind};

pub fn translate(value: Value) -> Result<ConfigFile> {
    let mut root = Field { path: String::new(), value };
    let version = root.take("apiVersion").text()?.unwrap_or_default();
    let kind = root.take("kind").text()?.unwrap_or_default();

    let mut file = ConfigFile::default();
    match (version.split('/').next(), kind.to_lowercase().as_str()) {
        (Some("kind.x-k8s.io" | "kind.sigs.k8s.io"), "cluster") => kind::translate(&mut root, &mut file)?,
        (Some("k3d.io"), "simple") => k3d::translate(&mut root, &mut file)?,
        _ => bail!(
            "apiVersion {version:?} with kind {kind:?} is not kind's or k3d's (kind.x-k8s.io/v1alpha4 Cluster, \
             k3d.io/v1alpha5 Simple); Skiff's own file has neither key"
        ),
    }
    file.report_unused(root);
    Ok(file)
}
