//! Manifests, verification, sharing, resumption and proxies.

use std::time::Duration;

use serde_json::json;

use crate::images::*;
use crate::mock::*;
use crate::sandbox::*;

fn index_for(image: &Image, architectures: &[&str]) -> String {
    let mut entries = Vec::new();
    for name in architectures {
        let manifest = if *name == architecture() { image.manifest() } else { Vec::new() };
        let mut entry = descriptor(MANIFEST_TYPE, &manifest);
        entry["platform"] = json!({"os": "linux", "architecture": name});
        entries.push(entry);
    }
    json!({"schemaVersion": 2, "manifests": entries}).to_string()
}

#[test]
fn the_nodes_platform_is_chosen_and_other_documents_are_explained() {
    isolated(async {
        let image = Image::with_file("a");
        let index = index_for(&image, &["mips", architecture(), "unknown"]);
        let index_digest = digest_of(index.as_bytes());
        let chart = json!({"schemaVersion": 2, "config": descriptor("application/vnd.cncf.helm.config.v1+json", b"")});
        serve(5000, move |request| match request.split('/').nth(2).unwrap() {
            "index" if request.contains("latest") => Response::new(200, "", &index),
            "foreign" => Response::new(200, "", index_for(&image, &["mips"])),
            "old" => Response::new(200, "", r#"{"schemaVersion": 1, "fsLayers": []}"#),
            "altered" => {
                Response::new(200, &format!("Docker-Content-Digest: {}", digest_of(b"")), image.manifest())
            }
            "chart" => Response::new(200, "", chart.to_string()),
            "huge" => Response::new(200, "", vec![b' '; 9 << 20]),
            "loop" => Response::new(302, "Location: latest", ""),
            "corrupt" if request.contains(&digest_of(&image.layers[0])) => {
                Response::new(200, "", tar_file("file", "b"))
            }
            "long" if request.contains(&digest_of(&image.layers[0])) => Response::new(200, "", [0; 2000]),
            _ => respond_with(&image, request),
        });
        let store = open_store();
        for (name, phrase) in [
            ("foreign", "no match for platform in manifest"),
            (&format!("foreign@{index_digest}"), "unexpected commit digest"),
            ("altered", "unexpected commit digest"),
            ("old", "schema 1"),
            ("chart", "not a container image"),
            ("huge", "exceeds the limit"),
            ("loop", "10 redirects"),
            ("corrupt", "unexpected commit digest"),
            ("long", "failed size validation"),
        ] {
            assert_fails(store.pull(&format!("localhost:5000/{name}"), None).await, phrase);
        }
        assert_eq!(stored_files().await, "");
        let id = store.pull("localhost:5000/index", None).await.unwrap();
        assert_eq!(store.acquire(&id).unwrap().reference, format!("localhost:5000/index@{index_digest}"));
    });
}

#[test]
fn a_layer_is_downloaded_and_unpacked_once() {
    isolated(async {
        let image = Image::with_file([1; 200_000]);
        let requests = serve_image(5000, &image);
        let store = open_store();
        tokio::try_join!(store.pull("localhost:5000/a", None), store.pull("localhost:5000/b", None)).unwrap();
        open_store().pull("localhost:5000/c", None).await.unwrap();
        assert_eq!(requests.count(&digest_of(&image.layers[0])), 3);
        assert_eq!(requests.count(&format!("bytes={}-", image.layers[0].len() - 1)), 2);
        assert_eq!(shell("ls store/layers").await, "1\n1.json");

        let before = requests.count("GET");
        store.pull("localhost:5000/a", None).await.unwrap();
        assert_eq!(requests.count("GET"), before);
        assert_eq!(requests.count("HEAD"), 1);
    });
}

#[test]
fn another_tag_of_a_present_image_needs_no_manifest_download() {
    isolated(async {
        let old = Image::with_file("old");
        let new = Image::with_file("new");
        let requests = serve(5000, move |request| {
            let is_new = request.contains("/latest-new")
                || new.blobs().iter().any(|blob| request.contains(&digest_of(blob)));
            respond_with(if is_new { &new } else { &old }, request)
        });
        let store = open_store();
        let id = store.pull("localhost:5000/a", None).await.unwrap();

        let before = requests.count("GET");
        assert_eq!(store.pull("localhost:5000/a:latest-alias", None).await.unwrap(), id);
        assert_eq!(requests.count("GET"), before);
        store.acquire("localhost:5000/a:latest-alias").unwrap();

        assert_ne!(store.pull("localhost:5000/a:latest-new", None).await.unwrap(), id);
    });
}

#[test]
fn naming_a_layer_does_not_grant_it() {
    isolated(async {
        let private = Image::with_file("secret");
        let layer_digest = digest_of(&private.layers[0]);
        let claiming = Image { layers: vec![tar_file("file", "other")], ..private.clone() };
        let import = claiming.clone();
        let respond = move |request: &str| match request.split('/').nth(2).unwrap() {
            "diff-id" => respond_with(&claiming, request),
            "unlinked" if request.contains(&layer_digest) => Response::new(404, "", ""),
            "pretending" if request.contains(&layer_digest) => Response::new(200, "", &claiming.layers[0]),
            _ => respond_with(&private, request),
        };
        serve(5000, respond.clone());
        serve(5001, respond);
        let store = open_store();
        store.pull("localhost:5000/private", None).await.unwrap();
        assert_fails(store.pull("localhost:5000/diff-id", None).await, "wrong diff id");
        assert_fails(store.pull("localhost:5000/unlinked", None).await, "not found");
        assert_fails(store.pull("localhost:5001/pretending", None).await, "unexpected commit digest");
        assert_fails(import.import(&store, "a:1").await, "wrong diff id");

        // This text has the chain ID of the upper layer as its digest.
        let layers = [tar_file("a", ""), tar_file("b", "")];
        Image::new(&layers).import(&store, "b:1").await.unwrap();
        let text = layers.map(|layer| digest_of(&layer)).join(" ");
        assert_fails(Image::new(&[text.into()]).import(&store, "b:2").await, "failed to extract layer");
    });
}

#[test]
fn a_download_resumes_after_a_break_a_stall_and_an_error() {
    isolated(async {
        let image = Image::with_file([1; 4096]);
        let mut count = 0;
        let requests = serve(5000, move |request| {
            count += usize::from(request.contains(&digest_of(&image.layers[0])));
            match count {
                1 => respond_with(&image, request).closed_before_last(3608),
                2 => respond_with(&image, request).stalled_before_last(2608),
                3 => Response::new(503, "", ""),
                // It ignores the range.
                4 => Response::new(200, "", &image.layers[0]),
                _ => respond_with(&image, request),
            }
        });
        open_store().with_stall_timeout(Duration::from_secs(2)).pull("localhost:5000/a", None).await.unwrap();
        assert_eq!(requests.count("bytes=1000-"), 1);
        assert_eq!(requests.count("bytes=2000-"), 2);
    });
}

#[test]
fn parallel_downloads_report_progress_and_resume_after_a_restart() {
    isolated(async {
        let image = Image::new(&[tar_file("a", "a"), tar_file("b", "b")]);
        let mut stalls = 0;
        let requests = serve(5000, move |request| {
            if stalls < 2 && image.layers.iter().any(|layer| request.contains(&digest_of(layer))) {
                stalls += 1;
                return respond_with(&image, request).stalled_before_last(24);
            }
            respond_with(&image, request)
        });
        let store = open_store();
        let progress = || store.pull_progress("localhost:5000/a:latest").unwrap();
        let both_stall = async || progress().downloaded_bytes == 2000 && progress().total_bytes == 2048;
        tokio::select! {
            result = store.pull("localhost:5000/a", None) => panic!("{result:?}"),
            () = test_support::wait_until("both downloads stall", both_stall) => {}
        }
        assert_eq!(progress().total_bytes, 0);
        // A power cut can leave zeros in place of data.
        shell("set store/downloads/*; head -c 1000 /dev/zero > $1").await;
        let store = open_store();
        let id = store.pull("localhost:5000/a", None).await.unwrap();
        assert_eq!(requests.count("bytes=1000-"), 2);
        assert_eq!(in_image(&store, &id, "cat a b").await, "ab");
    });
}

/// Each saving syncs the whole file system.
#[test]
fn small_layers_are_saved_together_and_no_restart_downloads_them_again() {
    isolated(async {
        let image = Image::new(&[tar_file("a", vec![1; 64 << 20]), tar_file("b", "b"), tar_file("c", "c")]);
        let [first, second, last] = [0, 1, 2].map(|index| digest_of(&image.layers[index]));
        let second_chain_id = [digest_of(format!("{first} {second}").as_bytes())];
        let mut has_stalled = false;
        let requests = serve(5000, move |request| {
            let response = respond_with(&image, request);
            let stalls = request.contains(&last) && !std::mem::replace(&mut has_stalled, true);
            if stalls { response.stalled_before_last(24) } else { response }
        });
        let count = async |pattern: &str| shell(&format!("find store -path 'store/{pattern}' | wc -l")).await;

        let store = open_store();
        let is_unpacked = async || !store.retain_layers(&second_chain_id).ids().is_empty();
        tokio::select! {
            result = store.pull("localhost:5000/a", None) => panic!("{result:?}"),
            () = test_support::wait_until("the second layer is unpacked", is_unpacked) => {}
        }
        assert_eq!(count("layers/*.json").await, "1", "only the large layer is saved");
        assert_eq!(count("downloads/*").await, "2", "the others keep their downloads");

        let store = open_store();
        let id = store.pull("localhost:5000/a", None).await.unwrap();
        assert_eq!(requests.count("bytes=1023-"), 1, "the second layer's last byte");
        assert_eq!(count("downloads/*").await, "0");
        assert_eq!(in_image(&open_store(), &id, "cat b c").await, "bc");
    });
}

#[test]
fn proxies_are_used_unless_a_host_is_exempt() {
    let environment = [
        "env",
        "HTTP_PROXY=http://a:b@127.0.0.1:3128",
        "HTTPS_PROXY=127.0.0.1:3128",
        "NO_PROXY=192.0.2.0/24",
    ];
    isolated_with(&environment, async {
        shell("ip address add 192.0.2.1/32 dev lo").await;
        let proxy = serve_image(3128, &Image::with_file("a"));
        let store = open_store_with("mirrors: {plain.test: {endpoint: ['http://plain.test']}}");
        store.pull("plain.test/a", None).await.unwrap();
        assert_eq!(proxy.count("GET http://plain.test/v2/a/"), 3);
        assert_eq!(proxy.count("proxy-authorization: Basic YTpi"), 3);
        assert_fails(store.pull("secure.test/a", None).await, "proxyconnect");
        assert_eq!(proxy.count("CONNECT secure.test:443"), 1);
        assert_fails(store.pull("192.0.2.1/a", None).await, "connection refused");
    });
}

#[test]
fn the_layers_of_a_pull_share_connections() {
    isolated(async {
        let layers: Vec<_> = (0..30).map(|number| tar_file(&format!("file-{number}"), "")).collect();
        let connections = serve_with_keep_alive(5000, &Image::new(&layers));

        // The second pull only checks its access to each layer.
        let store = open_store();
        store.pull("localhost:5000/a", None).await.unwrap();
        store.pull("localhost:5000/b", None).await.unwrap();
        assert!(connections.count("") < layers.len(), "{} connections", connections.count(""));
    });
}

#[test]
fn every_request_of_a_pull_survives_one_failure() {
    isolated(async {
        let mut count = 0;
        serve(5000, move |request| {
            count += 1;
            match count {
                1 => Response::new(503, "", ""),
                3 => Response::new(200, "", "").closed_before_last(10),
                5 => Response::new(429, "Retry-After: 0", ""),
                _ => respond_with(&Image::with_file("a"), request),
            }
        });

        open_store().pull("localhost:5000/a", None).await.unwrap();
    });
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    std::io::Write::write_all(&mut encoder, bytes).unwrap();
    encoder.finish().unwrap()
}

#[test]
fn gzip_encoding_is_removed_unless_it_is_the_layers_own() {
    isolated(async {
        serve(5000, |request| {
            let name = request.split('/').nth(2).unwrap();
            let mut image = Image::with_file(name.repeat(20_000));
            if name == "mislabelled" {
                image.layers[0] = gzip(&image.layers[0]);
            }

            let blob = image.blobs().into_iter().find(|blob| request.contains(&digest_of(blob)));
            let body = blob.unwrap_or_else(|| image.manifest());
            match name {
                "bomb" => Response::labelled_as_gzip(&gzip(&[b' '; 1 << 16]).repeat(1000)),
                "mislabelled" if body == image.layers[0] => Response::labelled_as_gzip(&body),
                _ => Response::labelled_as_gzip(&gzip(&body)),
            }
        });

        let store = open_store();
        store.pull("localhost:5000/encoded", None).await.unwrap();
        store.pull("localhost:5000/mislabelled", None).await.unwrap();
        assert_fails(store.pull("localhost:5000/bomb", None).await, "exceeds the limit");
    });
}
