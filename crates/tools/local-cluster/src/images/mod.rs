//! Lists and removes the images of a cluster's nodes, and waits for their imports.

pub(crate) mod archives;
pub(crate) mod load;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use api_machinery::image_name::full_image_name;
use api_machinery::terminal::escape;
use bytesize::ByteSize;
use kubelet::node_runtime::{NodeImage, NodeRuntime};
use tokio::time::Instant;
use transport::retry::Backoff;

use self::archives::{IMAGES_DIR, Index, images_directory};
use crate::layout::{DATA_DIR, Layout};
use crate::{nodes, progress};

pub const IMPORT_TIMEOUT: Duration = Duration::from_secs(600);
const SHORT_ID_LENGTH: usize = 12;

/// Waits until a node's kubelet has imported a stored archive, and so all earlier ones.
pub async fn wait_for_import(layout: &Layout, node: &str, file: &str) -> Result<()> {
    let Some(runtime) = nodes::find_runtime(layout, node)? else { return Ok(()) };
    // With an external runtime, the kubelet records no imports while it runs.
    if !runtime.is_managed() || !images_directory(layout, node).join(file).exists() {
        return Ok(());
    }

    let path = Path::new(DATA_DIR).join(IMAGES_DIR).join(file);
    let deadline = Instant::now() + IMPORT_TIMEOUT;
    let mut backoff = Backoff::from_millis(10, 250);
    loop {
        if let Some(outcome) = runtime.import_outcome(&path) {
            return outcome.map_err(|message| anyhow!("{node}: {message}"));
        }
        // It catches up when it starts, before it runs a pod.
        if !nodes::runs_skiff(layout, node)? {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "{node} did not import it within {IMPORT_TIMEOUT:?}");
        backoff.wait().await;
    }
}

/// Waits until nodes that have just started have all loaded images, and none that was removed or replaced.
pub async fn synchronize(layout: &Layout, started: &[String]) -> Result<()> {
    let index = Index::read(layout)?;
    index.save(layout)?;
    if index.archives.is_empty() {
        return Ok(());
    }

    for node in started {
        for archive in &index.archives {
            let name = archive.names.first().unwrap_or(&archive.file);
            wait_for_import(layout, node, &archive.file)
                .await
                .with_context(|| format!("cannot load {name}"))?;
        }
        remove_replaced(layout, node, &index).await?;
    }
    Ok(())
}

/// Removes the images that no container uses and that have lost their tags, or came back with an archive after their removal.
pub async fn remove_replaced(layout: &Layout, node: &str, index: &Index) -> Result<()> {
    let Some(runtime) = nodes::find_runtime(layout, node)?.filter(NodeRuntime::is_managed) else {
        return Ok(());
    };

    let failed = || format!("cannot remove replaced images from {node}");
    for image in runtime.list_images().await.with_context(failed)? {
        // containerd invents the first kind of digest. The second can be pulled again without network access.
        let is_local =
            image.digests.iter().all(|name| name.contains("import-") || name.starts_with("localhost:"));
        let is_wanted = image.tags.iter().any(|tag| !index.is_removed(tag))
            || image.names().any(|name| index.provides(name));
        if is_local && !is_wanted && !image.is_used {
            runtime.remove_image(&image.id).await.with_context(failed)?;
        }
    }
    Ok(())
}

struct NodeImages {
    node: String,
    runtime: NodeRuntime,
    images: Vec<NodeImage>,
}

async fn read_running_nodes(layout: &Layout) -> Result<Vec<NodeImages>> {
    let mut all = Vec::new();
    for node in layout.nodes()? {
        let Some(runtime) = nodes::find_runtime(layout, &node)? else {
            progress::note(&format!("{node} is not running, so its images are not listed"));
            continue;
        };
        let images = runtime
            .list_images()
            .await
            .with_context(|| format!("cannot list the images of {node} in {layout}"))?;
        all.push(NodeImages { node, runtime, images });
    }

    ensure!(!all.is_empty(), "{layout} is stopped; run `skiff cluster start --name {}`", layout.name);
    Ok(all)
}

fn short_id(image: &NodeImage) -> String {
    image.id.trim_start_matches("sha256:").chars().take(SHORT_ID_LENGTH).collect()
}

fn display_names(image: &NodeImage) -> Vec<&str> {
    let names = if image.tags.is_empty() { &image.digests } else { &image.tags };
    if names.is_empty() { vec!["<none>"] } else { names.iter().map(String::as_str).collect() }
}

#[derive(Default)]
struct Row<'a> {
    bytes: u64,
    is_used: bool,
    nodes: Vec<&'a str>,
}

/// Prints a table of the images on the running nodes.
pub async fn list(layout: &Layout) -> Result<()> {
    let all = read_running_nodes(layout).await?;
    let mut rows: BTreeMap<(&str, String), Row> = BTreeMap::new();
    for NodeImages { node, images, .. } in &all {
        for image in images {
            for name in display_names(image) {
                let row = rows.entry((name, short_id(image))).or_default();
                row.bytes = image.bytes;
                row.is_used |= image.is_used;
                row.nodes.push(node);
            }
        }
    }

    progress::note(&format!("images of {layout}:"));
    let mut lines = Vec::new();
    for ((name, id), row) in rows {
        let used = if row.is_used { "yes" } else { "no" };
        lines.push([
            name.to_string(),
            id.to_string(),
            ByteSize(row.bytes).to_string(),
            used.to_owned(),
            row.nodes.join(","),
        ]);
    }
    print!("{}", api_machinery::terminal::table(["NAME", "ID", "SIZE", "USED", "NODES"], &lines));
    Ok(())
}

fn has_name(image: &NodeImage, given: &str) -> bool {
    let full_name = full_image_name(given);
    short_id(image) == given || image.names().any(|name| *name == full_name)
}

/// Removes the named images from all nodes, or without names all that no container uses. If one cannot go, none does.
pub async fn remove(layout: &Layout, names: &[String]) -> Result<()> {
    for node in layout.nodes()? {
        nodes::require_running(layout, &node)?;
    }

    let all = read_running_nodes(layout).await?;
    let images: Vec<&NodeImage> = all.iter().flat_map(|node| &node.images).collect();
    let is_used = |id: &str| images.iter().any(|image| image.id == id && image.is_used);
    let mut index = Index::read(layout)?;

    let mut chosen = BTreeSet::new();
    if names.is_empty() {
        chosen.extend(images.iter().map(|image| image.id.as_str()).filter(|id| !is_used(id)));
    }
    for name in names {
        // The index alone has the name if its archive could not be imported.
        if !images.iter().any(|image| has_name(image, name)) && !index.provides(&full_image_name(name)) {
            bail!("{layout} has no image {name}; see `skiff cluster images --name {}`", layout.name);
        }
        for image in images.iter().filter(|image| has_name(image, name)) {
            ensure!(!is_used(&image.id), "a container of {layout} uses {name}; delete its pod first");
            chosen.insert(&image.id);
        }
        index.remove_name(&full_image_name(name));
    }

    let mut removed = BTreeSet::new();
    for NodeImages { node, runtime, images } in &all {
        for image in images.iter().filter(|image| chosen.contains(image.id.as_str())) {
            let label = format!("{} ({})", display_names(image).join(", "), short_id(image));
            runtime
                .remove_image(&image.id)
                .await
                .with_context(|| format!("cannot remove {label} from {node}"))?;
            for name in image.names() {
                index.remove_name(name);
            }
            removed.insert(label);
        }
    }
    index.save(layout)?;

    for label in &removed {
        println!("removed {} from {layout}", escape(label));
    }
    if removed.is_empty() {
        println!("no node of {layout} had an image to remove");
    }
    Ok(())
}
