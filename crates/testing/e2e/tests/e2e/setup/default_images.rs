//! The weekly check of the default images, with stand-ins for the programs that reach a registry.

use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use serde_json::json;

use crate::harness::machine::repository;

/// Its registries have the tags that the source names, and those in `$NEWER`.
const SKOPEO: &str = r#"#!/bin/sh
tags=$(scripts/checks/image-advisories --list | sed -n "s|^${2#docker://}:\(.*\)|\"\1\",|p")
echo "{\"Tags\": [$tags \"v99.0.0\", \"v3.7.999-rc1\", \"$NEWER\"]}"
"#;
const GRYPE: &str = r#"#!/bin/sh
case $1 in registry:traefik:*) echo "$REPORT" ;; *) echo '{"matches": []}' ;; esac
"#;

/// The output, as an error if the check fails.
#[expect(clippy::disallowed_methods, reason = "a test runs a script of the repository")]
fn check(arguments: &[&str], newer_tag: &str, report: &str) -> Result<String, String> {
    let programs = tempfile::tempdir().expect("a directory");
    for (name, script) in [("skopeo", SKOPEO), ("grype", GRYPE)] {
        let path = programs.path().join(name);
        std::fs::write(&path, script).expect("written");
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).expect("executable");
    }

    let path = format!("{}:{}", programs.path().display(), std::env::var("PATH").expect("a PATH"));
    let output = Command::new(repository().join("scripts/checks/image-advisories"))
        .args(arguments)
        .current_dir(repository())
        .envs([("PATH", path.as_str()), ("NEWER", newer_tag), ("REPORT", report)])
        .output()
        .expect("the script runs");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if output.status.success() { Ok(text) } else { Err(text) }
}

fn report_about(module: &str) -> String {
    let advisory = json!({"id": "CVE-1", "severity": "High", "fix": {"versions": ["9"]}});
    let metadata = json!({"mainModule": "github.com/traefik/traefik/v3"});
    let artifact = json!({"name": module, "version": "1", "type": "go-module", "metadata": metadata});
    json!({"matches": [{"vulnerability": advisory, "artifact": artifact}]}).to_string()
}

#[test]
fn every_default_image_is_found() {
    let images = check(&["--list"], "", "").expect("a list");
    for name in ["busybox:", "klipper-helm:", "/etcd:", "/kubectl:v1.", "traefik:"] {
        assert!(images.contains(name), "{name}: {images}");
    }
}

#[test]
fn only_what_a_maintainer_can_fix_fails_the_check() {
    let library = report_about("github.com/traefik/yaegi");
    let output = check(&[], "latest", &library).expect("a library's advisory passes");
    assert!(output.contains("note: CVE-1"), "{output}");

    let output =
        check(&["--advisories-only"], "v3.7.999", &library).expect("a newer patch blocks no release");
    assert!(output.contains("0 of "), "{output}");

    let own = report_about("github.com/traefik/traefik/v3");
    check(&["--advisories-only"], "latest", &own).expect_err("an advisory blocks a release");
    for (newer_tag, report, expected) in [
        ("latest", own.as_str(), "error: CVE-1"),
        ("v3.7.999", library.as_str(), "error: v3.7.999 is a newer patch release"),
        ("latest", "no database", "error: grype has failed"),
    ] {
        let output = check(&[], newer_tag, report).expect_err(expected);
        assert!(output.contains(expected) && output.contains("1 of "), "{output}");
    }
}
