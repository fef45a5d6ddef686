//! Checks the claims of the table of feature gates.

use std::collections::BTreeSet;
use std::path::Path;

use field_support::config;
use field_support::gates::{self, Stage};
use serde_json::json;

/// The GA gates that are about Windows, or about how upstream's programs work inside.
const WITHOUT_MEANING: [&str; 8] = [
    "DeclarativeValidation",
    "DisableAllocatorDualWrite",
    "InOrderInformers",
    "InformerResourceVersion",
    "PLEGOnDemandRelist",
    "WatchCacheInitializationPostStartHook",
    "WinDSR",
    "WinOverlay",
];

#[test]
fn every_ga_feature_for_linux_is_implemented() {
    let others = gates::all().filter(|gate| gate.stage == Stage::Ga && gate.enabled != Some(true));
    assert_eq!(others.map(|gate| gate.name).collect::<Vec<_>>(), WITHOUT_MEANING);
}

#[test]
fn an_absent_default_feature_has_a_reason() {
    for gate in gates::all().filter(|gate| gate.is_default && gate.enabled == Some(false)) {
        assert_ne!(gate.note, "", "{}", gate.name);
    }
}

/// Adds the names of the test functions and scenario files below a directory.
fn collect_tests(directory: &Path, names: &mut BTreeSet<String>) {
    for entry in std::fs::read_dir(directory).expect("a directory") {
        let entry = entry.expect("an entry");
        let path = entry.path();
        if entry.file_type().expect("a file type").is_dir() {
            collect_tests(&path, names);
        } else if directory.ends_with("scenarios") {
            names.insert(entry.file_name().to_string_lossy().into_owned());
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let source = std::fs::read_to_string(&path).expect("a source file");
            for attribute in ["#[test]", "#[tokio::test"] {
                names.extend(source.split(attribute).skip(1).filter_map(first_function_name));
            }
        }
    }
}

fn first_function_name(source: &str) -> Option<String> {
    let (_, signature) = source.split_once("fn ")?;
    Some(signature.split_once('(')?.0.to_owned())
}

#[test]
fn every_implemented_feature_names_a_test_that_exists() {
    let mut tests = BTreeSet::new();
    collect_tests(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../.."), &mut tests);

    let implemented = gates::all().filter(|gate| gate.enabled == Some(true));
    let untested = implemented.filter(|gate| gate.test.is_none_or(|test| !tests.contains(test)));
    assert_eq!(untested.map(|gate| gate.name).collect::<Vec<_>>(), [""; 0]);
}

#[test]
fn unknown_gates_and_values_against_skiffs_behaviour_are_refused() {
    for (name, enabled, message) in [
        ("SidecarContainers", true, "Kubernetes 1.37 has none of that name"),
        ("MemoryManager", false, "Kubernetes 1.37 has none of that name"),
        ("KubeletTracing", false, "this feature cannot be disabled"),
    ] {
        let error = gates::check(name, enabled).expect_err(name).to_string();
        assert!(error.contains(message), "{error}");

        let file = json!({"featureGates": {name: enabled}});
        let error = config::check("KubeletConfiguration", &file).expect_err(name).to_string();
        assert!(error.contains(message), "{error}");
    }
}
