//! Skiff's own network as a CNI plugin, for a node without the reference plugins. Multus runs the default network's configuration
//! itself, so it needs programs named `bridge` and `portmap`.
//!
//! The plugin only connects the sandbox, and leaves a record in its directory. From that, the runtime adds the hostPorts and later
//! undoes everything, as for a sandbox that it attached itself.

use std::io::Read;
use std::path::Path;

use api_machinery::value_ext::ValueExt;
use serde_json::{Value, json};

use crate::attachment::POD_INTERFACE;
use crate::bridge::{self, NewPort};
use crate::config::{BridgeConfig, MAX_CONFIG_BYTES, is_valid_name};
use crate::error::Error;
use crate::network::{DELEGATED_DIR, Setup};
use crate::record::Record;

const VERSIONS: [&str; 5] = ["0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"];

/// Serves the CNI call in this process's environment and standard input. `sandboxes` has the directories of all sandboxes.
/// Returns what the plugin prints.
pub async fn serve_plugin_call(sandboxes: &Path) -> Result<Option<Value>, Error> {
    let variable = |name| std::env::var(name).unwrap_or_default();
    match variable("CNI_COMMAND").as_str() {
        "VERSION" => return Ok(Some(json!({"cniVersion": "1.1.0", "supportedVersions": VERSIONS}))),
        "DEL" | "GC" | "STATUS" => return Ok(None),
        "ADD" => {}
        _ => return Err(Error::NeedsReferencePlugins),
    }

    let input = std::io::stdin().take(MAX_CONFIG_BYTES);
    let mut request: Value =
        serde_json::from_reader(input).map_err(Error::malformed(Path::new("standard input")))?;
    let sandbox = variable("CNI_CONTAINERID");
    if !is_valid_name(&sandbox) || variable("CNI_IFNAME") != POD_INTERFACE {
        return Err(Error::NeedsReferencePlugins);
    }

    let sandbox_dir = sandboxes.join(&sandbox);
    let record_dir = sandbox_dir.join(DELEGATED_DIR);
    if request["type"] == "portmap" && Record::read(&record_dir)?.is_some() {
        return Ok(Some(request["prevResult"].take()));
    }

    let config = BridgeConfig::from_request(&request).ok_or(Error::NeedsReferencePlugins)?;
    // This fails for the container of another runtime, and for a second call.
    offload::fs::create_dir(&record_dir).map_err(Error::file(&record_dir))?;
    let record = Setup::default().allocate(&config, &sandbox, &sandbox_dir, &record_dir)?;

    let netns = variable("CNI_NETNS");
    NewPort::create(&config, &record, Path::new(&netns))?.announce().await?;
    Ok(Some(bridge::cni_result(&record, request.str_field("cniVersion"), Path::new(&netns))))
}
