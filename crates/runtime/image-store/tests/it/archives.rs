//! Importing archives.

use image_store::Error;
use image_store::parts::{SourceArchive, SourceImages};
use serde_json::{Value, json};

use crate::images::*;
use crate::sandbox::*;

#[test]
fn a_docker_archive_is_imported_through_a_fifo() {
    isolated(async {
        let layer = tar_file("file", "hello");
        let image = Image::new(&[layer.clone(), layer.clone()]);
        let empty = Image::new(&[]);
        let manifest = json!([
            {"Config": "a.json", "RepoTags": ["app:1", "a.test/b:2"], "Layers": ["1/layer.tar", "2/layer.tar"]},
            {"Config": "b.json", "RepoTags": null, "Layers": null},
        ]);
        let archive = [
            tar_file("./1/layer.tar", layer),
            tar_entry(tar::EntryType::Symlink, "2/layer.tar", b"../1/layer.tar"),
            tar_file("a.json", image.config.to_string()),
            tar_file("b.json", empty.config.to_string()),
            tar_file("manifest.json", manifest.to_string()),
        ];
        std::fs::write("saved.tar", archive.concat()).unwrap();
        shell("mkfifo fifo; head -c 2048 saved.tar > cut.tar").await;
        let store = open_store();
        assert_fails(import_file(&store, "cut.tar").await, "it is incomplete");
        assert_fails(import_file(&store, "store").await, "not a regular file or a FIFO");

        let (names, _) = tokio::join!(import_file(&store, "fifo"), shell("zstd -c saved.tar > fifo"));
        assert_eq!(names.unwrap(), ["docker.io/library/app:1", "a.test/b:2", &empty.id()]);
        assert_eq!(in_image(&store, "app:1", "cat file").await, "hello");
        assert_eq!(in_image(&store, &empty.id(), "ls -A").await, "");
        assert_eq!(store.acquire("app:1").unwrap().reference, image.id());

        let names = image.import(&store, "v1").await.unwrap();
        assert!(names[0].contains("/import-20") && names[0].ends_with(":v1"), "{names:?}");
    });
}

#[test]
fn an_image_with_too_many_names_loses_the_oldest() {
    isolated(async {
        let image = Image::new(&[]);
        let tags: Vec<String> = (0..4096).map(|commit| format!("app:{commit}")).collect();
        let manifest = json!([{"Config": "a.json", "RepoTags": tags, "Layers": null}]);
        let archive =
            [tar_file("a.json", image.config.to_string()), tar_file("manifest.json", manifest.to_string())];
        std::fs::write("saved.tar", archive.concat()).unwrap();
        let store = open_store();
        import_file(&store, "saved.tar").await.unwrap();

        image.import(&store, "docker.io/library/app:next").await.unwrap();
        assert_eq!(
            ["app:0", "app:4095", "app:next"].map(|name| store.acquire(name).is_ok()),
            [false, true, true]
        );
    });
}

/// What a push selects from an OCI layout with these blobs and named entries.
fn select_for_push(blobs: &[Vec<u8>], entries: &[(&str, Value)]) -> Result<SourceImages, Error> {
    let mut archive = tar_file("oci-layout", "{}");
    for blob in blobs {
        archive.extend(tar_file(&format!("blobs/{}", digest_of(blob).replace(':', "/")), blob));
    }
    let mut manifests = Vec::new();
    for (name, entry) in entries {
        let mut entry = entry.clone();
        entry["annotations"] = json!({"io.containerd.image.name": name});
        manifests.push(entry);
    }
    archive.extend(tar_file("index.json", json!({"schemaVersion": 2, "manifests": manifests}).to_string()));

    let directory = tempfile::tempdir().unwrap();
    SourceArchive::read(&mut archive.as_slice(), &directory.path().join("spool"))?.select(architecture())
}

#[test]
fn a_push_names_the_images_that_it_leaves_out_but_not_their_signatures() {
    let image = Image::with_file("plain");
    let encrypted = String::from_utf8(image.manifest()).unwrap().replace("v1.tar", "v1.tar+encrypted");
    let unsupported = descriptor(MANIFEST_TYPE, encrypted.as_bytes());
    let entries = [
        ("a.test/plain:1", descriptor(MANIFEST_TYPE, &image.manifest())),
        ("a.test/plain:sha256-00.sig", unsupported.clone()),
        ("a.test/encrypted:1", unsupported),
    ];

    let selected = select_for_push(&[image.blobs(), vec![encrypted.into()]].concat(), &entries).unwrap();
    assert_eq!(selected.images.len(), 1);
    assert_eq!(Vec::from_iter(selected.unsuitable.iter().map(|(name, _)| name)), ["a.test/encrypted:1"]);
}

#[test]
fn a_platform_that_is_listed_but_was_not_saved_is_no_match() {
    let [own, other] = [Image::with_file("own"), Image::with_file("other")];
    let manifests = [(&own, architecture()), (&other, "s390x")].map(|(image, architecture)| {
        let mut entry = descriptor(MANIFEST_TYPE, &image.manifest());
        entry["platform"] = json!({"os": "linux", "architecture": architecture});
        entry
    });
    let index = json!({"schemaVersion": 2, "manifests": manifests}).to_string().into_bytes();
    let entries = [("a.test/app:1", descriptor("application/vnd.oci.image.index.v1+json", &index))];
    let select = |blobs: Vec<Vec<u8>>| select_for_push(&[blobs, vec![index.clone()]].concat(), &entries);

    assert_eq!(select(own.blobs()).unwrap().images.len(), 1);
    assert!(
        matches!(select(other.blobs()), Err(Error::NoMatchingPlatform { offered, .. }) if offered == ["linux/s390x"])
    );
    assert!(matches!(select(Vec::new()), Err(Error::MissingMember(_))));
}

#[test]
fn each_small_file_of_a_pushed_layer_counts_as_a_block() {
    let image = Image::new(&[(0..10).flat_map(|name| tar_file(&name.to_string(), "x")).collect()]);
    let entries = [("a.test/app:1", descriptor(MANIFEST_TYPE, &image.manifest()))];
    let selected = select_for_push(&image.blobs(), &entries).unwrap();

    let layer = &selected.images[0].parts.layers[0];
    assert_eq!((layer.tar_size, layer.entry_count, layer.unpacked_size()), (10 << 10, 10, 40 << 10));
}
