//! The runtime's one-time conversions of what earlier releases stored. Each does nothing once it has been made. Those of images are in
//! the `migrations` module of `image-store`, which keeps its records private.
//!
//! Old forms that are read as they are stay beside their rules, in comments that start with "Stored data:".

use crate::named_netns;
use crate::records::NETWORK_NAMESPACE;
use crate::runtime::Runtime;

/// Runs after the recovery, and before the first request. A failure does not stop the start.
pub fn run(runtime: &Runtime) {
    name_network_namespaces(runtime);
    remove_copied_binary(runtime);
}

/// An earlier release started containers with Skiff's binary, and copied it if it could not be mounted where it was.
fn remove_copied_binary(runtime: &Runtime) {
    if let Err(error) = host::files::remove::remove_tree(&runtime.layout.programs().join("skiff")) {
        tracing::warn!(%error, "failed to remove an earlier release's copy of the binary");
    }
}

/// An earlier release mounted a sandbox's namespace only in its directory.
fn name_network_namespaces(runtime: &Runtime) {
    for sandbox in runtime.sandboxes.filter(|_| true) {
        if named_netns::is_mounted(&sandbox.directory.join(NETWORK_NAMESPACE)) {
            named_netns::add(sandbox.id(), &sandbox.directory);
        }
    }
}
