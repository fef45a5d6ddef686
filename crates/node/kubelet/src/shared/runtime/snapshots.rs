//! The layer directories of an image, from containerd's snapshot API. A view keeps them until it is removed, even if
//! the image is. Nothing is mounted here.

use std::path::{Path, PathBuf};

use cri::Error;
use cri::messages::{
    CreateLeaseRequest, DeleteLeaseRequest, ImageFsInfoRequest, ImageFsInfoResponse, ImageSpec,
    ImageStatusRequest, RemoveSnapshotRequest, SnapshotMount, SnapshotMountsRequest, ViewSnapshotRequest,
};

/// The prefix of containerd's image directory; the snapshotter's name follows.
const SNAPSHOTTER_PREFIX: &str = "io.containerd.snapshotter.v1.";
/// Protects a snapshot from containerd's garbage collector.
const GC_ROOT_LABEL: &str = "containerd.io/gc.root";

/// The layer directories of an image, topmost first. `None` if the runtime is not containerd.
pub(crate) async fn view(
    client: &cri::Client,
    image: &str,
    key: &str,
) -> Result<Option<Vec<PathBuf>>, Error> {
    let Some(snapshotter) = snapshotter_of(client).await? else { return Ok(None) };

    let existing = SnapshotMountsRequest { snapshotter: snapshotter.clone(), key: key.to_owned() };
    let response = match client.snapshot_mounts(existing).await {
        Err(error) if error.is_not_found() => {
            let parent = chain_id(client, image).await?;
            let labels = [(GC_ROOT_LABEL.to_owned(), "kubelet".to_owned())].into();
            client
                .view_snapshot(ViewSnapshotRequest { snapshotter, key: key.to_owned(), parent, labels })
                .await?
        }
        other => other?,
    };
    layer_directories(&response.mounts).map(Some)
}

pub(crate) async fn remove(client: &cri::Client, key: &str) -> Result<(), Error> {
    let Some(snapshotter) = snapshotter_of(client).await? else { return Ok(()) };
    client.remove_snapshot(RemoveSnapshotRequest { snapshotter, key: key.to_owned() }).await.map(drop)
}

/// Has containerd delete the snapshots that nothing refers to, and waits for that.
pub(crate) async fn collect_garbage(client: &cri::Client) -> Result<(), Error> {
    if snapshotter_of(client).await?.is_none() {
        return Ok(());
    }

    let id = "kubelet-garbage-collection".to_owned();
    // An interrupted kubelet may have left the lease. After any other failure, the deletion fails too.
    if let Err(error) = client.create_lease(CreateLeaseRequest { id: id.clone() }).await {
        tracing::debug!(%error, "failed to create a containerd lease");
    }
    client.delete_lease(DeleteLeaseRequest { id, sync: true }).await.map(drop)
}

async fn snapshotter_of(client: &cri::Client) -> Result<Option<String>, Error> {
    Ok(snapshotter(client.image_fs_info(ImageFsInfoRequest {}).await?))
}

/// The snapshotter of containerd's CRI plugin. `None` if the runtime is not containerd.
pub(crate) fn snapshotter(filesystems: ImageFsInfoResponse) -> Option<String> {
    let directory = filesystems.image_filesystems.into_iter().next()?.fs_id?.mountpoint;
    let name = Path::new(&directory).file_name()?.to_str()?;
    name.strip_prefix(SNAPSHOTTER_PREFIX).map(str::to_owned)
}

/// The name of the snapshot that has all of an image's layers.
async fn chain_id(client: &cri::Client, image: &str) -> Result<String, Error> {
    let spec = ImageSpec { image: image.to_owned(), ..ImageSpec::default() };
    let response = client.image_status(ImageStatusRequest { image: Some(spec), verbose: true }).await?;

    if let Some(text) = response.info.get("info")
        && let Ok(info) = serde_json::from_str::<serde_json::Value>(text)
        && let Some(chain) = info["chainID"].as_str()
    {
        return Ok(chain.to_owned());
    }
    Err(Error::NotFound(format!("layers of image {image}")))
}

fn layer_directories(mounts: &[SnapshotMount]) -> Result<Vec<PathBuf>, Error> {
    let [mount] = mounts else {
        return Err(Error::Unimplemented(format!("an image snapshot with {} mounts", mounts.len())));
    };

    let lower = mount.options.iter().find_map(|option| option.strip_prefix("lowerdir="));
    match (mount.r#type.as_str(), lower) {
        ("bind", _) => Ok(vec![PathBuf::from(&mount.source)]),
        ("overlay", Some(lower)) => Ok(lower.split(':').map(|layer| Path::new(layer).to_owned()).collect()),
        (kind, _) => Err(Error::Unimplemented(format!("an image whose layers are mounted as {kind:?}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn layers_are_read_from_the_mounts_that_containerd_proposes() {
        let mount = |kind: &str, source: &str, options: &[&str]| SnapshotMount {
            r#type: kind.to_owned(),
            source: source.to_owned(),
            options: options.iter().map(|option| (*option).to_owned()).collect(),
        };
        let read = |mounts: &[SnapshotMount]| {
            layer_directories(mounts)
                .map(|layers| layers.iter().map(|layer| layer.display().to_string()).collect::<Vec<_>>())
        };
        assert_eq!(read(&[mount("bind", "/s/1/fs", &["ro", "rbind"])]).expect("one layer"), ["/s/1/fs"]);
        let overlay = mount("overlay", "overlay", &["index=off", "lowerdir=/s/2/fs:/s/1/fs"]);
        assert_eq!(read(std::slice::from_ref(&overlay)).expect("two layers"), ["/s/2/fs", "/s/1/fs"]);
        for strange in [vec![], vec![overlay.clone(), overlay], vec![mount("fuse3.x", "x", &[])]] {
            assert!(read(&strange).expect_err("not ours to mount").is_unimplemented(), "{strange:?}");
        }
    }
}
