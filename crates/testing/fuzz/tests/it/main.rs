//! Replays each target's corpus.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use fuzz::limits::{self, MAX_CPU_TIME};
use fuzz::{TARGETS, Target};
use offload::PathExt;

fn replay(name: &str) {
    let target = Target::named(name).unwrap();
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    assert!(root.join(format!("dictionaries/{name}.dict")).is_regular_file(), "{name} has no dictionary");
    let mut outcomes = BTreeSet::new();
    for entry in fs::read_dir(root.join("corpus").join(name)).unwrap() {
        let file = entry.unwrap().path();
        // A stack overflow kills the process; the last line printed then names the input.
        println!("{}", file.display());
        let input = fs::read(&file).unwrap();
        for input in [&input[..], &input[..input.len() / 2]] {
            let outcome = limits::check(target, input, MAX_CPU_TIME);
            outcomes.insert(outcome.unwrap_or_else(|error| panic!("{}: {error}", file.display())));
        }
    }
    assert!(outcomes.len() > 1, "{name} has the same outcome for all inputs");
}

macro_rules! targets {
    ($($name:ident)+) => {
        $(#[test] fn $name() { replay(stringify!($name)) })+

        #[test]
        fn every_target_has_a_test() {
            let mut tested = vec![$(stringify!($name)),+];
            let mut all: Vec<&str> = TARGETS.iter().map(|target| target.name).collect();
            tested.sort_unstable();
            all.sort_unstable();
            assert_eq!(tested, all);
        }
    };
}

targets! {
    addresses apply bearer_tokens cel certificate_requests dbus_messages dns_queries field_selectors grpc_authorities json
    json_patches key_files kubeconfigs label_selectors managed_fields merge_patches objects printer_columns protobuf quantities requests
    schedules sign_in snapshots spdy_frames strategic_merge_patches tokens trace_contexts websocket_frames yaml history_files
    image_archives image_layers image_manifests
    spdy_requests volume_streams websocket_channels
}
