//! Importing archives.

use serde_json::json;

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
