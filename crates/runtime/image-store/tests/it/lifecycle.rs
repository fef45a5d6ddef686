//! Names, removal, restarts and full disks.

use std::path::Path;

use cri::messages::*;
use image_store::Store;

use crate::images::{Image, tar_file};
use crate::mock::serve_image;
use crate::sandbox::*;

fn image_spec(name: &str) -> Option<ImageSpec> {
    Some(ImageSpec { image: name.to_owned(), ..ImageSpec::default() })
}

async fn check_image_service(client: cri::Client) {
    let status = async |name: &str| {
        client
            .image_status(ImageStatusRequest { image: image_spec(name), verbose: true })
            .await
            .unwrap()
            .image
    };
    let pull = async |name: &str| {
        client.pull_image(PullImageRequest { image: image_spec(name), ..Default::default() }).await
    };
    let used_bytes = async || {
        client.image_fs_info(ImageFsInfoRequest {}).await.unwrap().image_filesystems[0]
            .used_bytes
            .unwrap()
            .value
    };
    let mut image = Image::with_file([1; 100_000]);
    image.config["config"]["User"] = "1002:group".into();
    serve_image(5000, &image);
    let id = pull("localhost:5000/a").await.unwrap().image_ref;
    pull("localhost:5000/b").await.unwrap();
    assert!(pull("localhost:5000/a:none").await.unwrap_err().is_not_found());
    let pulled = status(&image.id()).await.unwrap();
    assert_eq!(pulled.repo_tags, ["localhost:5000/a:latest", "localhost:5000/b:latest"]);
    assert_eq!(pulled.uid, Some(Int64Value { value: 1002 }));
    for name in [&id[7..], &id[7..19], &id[..19], &pulled.repo_digests[1]] {
        assert_eq!(status(name).await.as_ref(), Some(&pulled), "{name}");
    }
    assert_eq!(status("").await, None);

    // Another image with the same layer takes a tag.
    image.config["config"]["User"] = "www:1".into();
    std::fs::write("image.tar", image.oci_archive("localhost:5000/a")).unwrap();
    client.import_archive(&std::path::absolute("image.tar").unwrap()).await.unwrap();
    assert_eq!(status("localhost:5000/a").await.unwrap().username, "www");
    assert_eq!(status(&id).await.unwrap().repo_tags, ["localhost:5000/b:latest"]);
    assert_eq!(client.list_images(ListImagesRequest::default()).await.unwrap().images.len(), 2);
    assert!((100_000..200_000).contains(&used_bytes().await));

    for name in [&id, &id, "localhost:5000/a"] {
        client.remove_image(RemoveImageRequest { image: image_spec(name) }).await.unwrap();
    }
    assert_eq!(used_bytes().await, 0);
    assert_eq!(stored_files().await, "");
}

#[test]
fn the_image_service_names_moves_and_removes_images() {
    isolated(async {
        let listener = tokio::net::UnixListener::bind("socket").unwrap();
        tokio::select! {
            () = grpc::serve(listener, open_store().add_methods(grpc::Service::default())) => unreachable!(),
            () = check_image_service(cri::Client::new(Path::new("socket"))) => {}
        }
    });
}

#[test]
fn a_containers_layers_outlive_its_image_and_a_restart() {
    isolated(async {
        let store = open_store();
        Image::new(&[tar_file("a", ""), tar_file("b", "")]).import(&store, "a:1").await.unwrap();
        let layers = store.acquire("a:1").unwrap().layers;
        store.remove("a:1").await.unwrap();
        // What a crash leaves of a layer and of a record.
        shell("mkdir -p store/layers/90/half; touch store/layers/.90.json.new").await;

        let store = open_store();
        assert!(store.acquire("a:1").unwrap_err().is_not_found());
        let retained = store.retain_layers(&layers.ids());
        store.remove("other").await.unwrap();
        assert_eq!(retained.directories(), layers.directories());
        assert!(retained.directories()[0].join("b").exists());
        drop(retained);
        tokio::select! {
            () = store.collect_garbage() => unreachable!(),
            () = test_support::wait_until("the store is empty", async || stored_files().await.is_empty()) => {}
        }
    });
}

#[test]
fn a_full_disk_leaves_nothing_and_images_can_still_be_removed() {
    isolated(async {
        shell("mkdir store; mount -t tmpfs -o size=1m small store").await;
        let store = open_store();
        // The first fails while it is downloaded, and the second while it is unpacked.
        for (port, size) in [(5000, 1_200_000), (5001, 700_000)] {
            serve_image(port, &Image::with_file(vec![1; size]));
            assert_fails(store.pull(&format!("localhost:{port}/a"), None).await, "No space left on device");
            assert_eq!(stored_files().await, "");
        }
        shell("mount -o remount,size=2m store").await;
        let id = store.pull("localhost:5001/a", None).await.unwrap();
        shell("! head -c 2M /dev/zero > store/filler").await;
        open_store().remove(&id).await.unwrap();
        assert_eq!(stored_files().await, "");
    });
}

#[test]
fn damaged_records_are_mended_from_their_copies_or_cost_only_their_image() {
    isolated(async {
        let image = Image::new(&[tar_file("a", "text")]);
        image.import(&open_store(), "a:1").await.unwrap();

        for damage in [": >$file", "sed -i s/a/b/ $file", "rm $file; mkdir $file"] {
            shell(&format!("for file in store/*.json store/layers/*.json store/images/*; do {damage}; done"))
                .await;
            assert_eq!(in_image(&open_store(), "a:1", "cat a").await, "text", "{damage}");
        }

        for record in ["store/layers/*.json", "store/images/*.json", "store/images/*[0-9a-f]"] {
            let store = open_store();
            let mounted = store.acquire("a:1").unwrap().layers;
            shell(&format!("find store -name '*.spare' -delete; truncate -s 9 {record}")).await;

            // The second start must not take the layer for a leftover either.
            drop(open_store());
            let store = open_store();
            let _container = store.recover_layers(&mounted.ids());
            assert!(store.acquire("a:1").unwrap_err().is_not_found(), "{record}");
            store.remove("other").await.unwrap();
            assert!(mounted.directories()[0].join("a").exists(), "{record}");

            image.import(&store, "a:1").await.unwrap();
            assert_eq!(in_image(&store, "a:1", "cat a").await, "text");
        }
    });
}

#[test]
fn a_damaged_layer_loses_its_images_and_stays_for_its_containers() {
    isolated(async {
        let contents = [vec![0; 100_000], b"text".to_vec()].concat();
        let image = Image::new(&[tar_file("a", contents)]);
        for (damage, is_damage) in [
            ("fallocate --dig-holes a; touch a", false),
            ("printf x | dd of=a bs=1 seek=5 conv=notrunc", true),
            ("truncate -s +1 a", true),
            ("mv a b", true),
        ] {
            image.import(&open_store(), "a:1").await.unwrap();
            let store = open_store();
            let mounted = store.acquire("a:1").unwrap().layers;
            let directory = mounted.directories().remove(0);
            shell(&format!("cd {}; {damage}", directory.display())).await;

            store.verify_layers(mounted.clone()).await;
            assert_eq!(store.acquire("a:1").is_err(), is_damage, "{damage}");
            store.remove("other").await.unwrap();
            assert!(directory.exists());

            drop(mounted);
            store.remove("a:1").await.unwrap();
            assert_eq!(stored_files().await, "");
        }
    });
}

#[test]
fn format_1_stays_readable_and_later_formats_are_refused() {
    isolated(async {
        let fixture = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/format-1.tar.gz");
        shell(&format!("tar --xattrs --xattrs-include='*' -xf '{fixture}'")).await;
        let store = open_store();
        assert_eq!(in_image(&store, "localhost:5000/a", "find * ! -type d").await, "kept\nopaque/new");
        let image = store.acquire("localhost:5000/a").unwrap();
        assert_eq!(image.config.cmd, ["sh"]);
        assert!(image.reference.starts_with("localhost:5000/a@sha256:"));

        std::fs::write("store/format.json", r#"{"format":2}"#).unwrap();
        assert_fails(Store::open(Path::new("store"), None).map(drop), "has format 2");
    });
}

/// If a checksum were computed differently, an upgrade would take every layer for damaged.
#[test]
fn stored_checksums_and_spare_copies_stay_valid() {
    isolated(async {
        let fixture = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/format-1-with-checksums.tar.gz");
        for (damage, is_kept) in [
            ("true", true),
            ("sed -i s/sha256:4/sha256:5/ store/layers/2.json", true),
            ("echo changed >store/layers/2/zeros-first", false),
        ] {
            shell(&format!("rm -rf store; tar -xf '{fixture}'; {damage}")).await;
            let store = open_store();

            store.verify_layers(store.acquire("skiff.local/a:1").unwrap().layers).await;
            assert_eq!(store.acquire("skiff.local/a:1").is_ok(), is_kept, "{damage}");
        }
    });
}
