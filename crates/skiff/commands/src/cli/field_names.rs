//! Checks the string keys by which the tools and the Helm controller read JSON. A misspelt one would compile, and give null.
//!
//! Each chain of keys in their sources must exist in the schema of a built-in kind, or be listed in `field_names.txt`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use api_machinery::schema::{Kind, View};
use offload::fs;

use crate::cli::quoted_commands::sources_and_pages;

const DIRECTORIES: [&str; 3] = ["tools", "control/addons", "cluster/import"];
const OTHER_PATHS: &str = include_str!("field_names.txt");

/// What comes before a key or a JSON pointer.
const ACCESSORS: [&str; 9] = [
    "[",
    ".get(",
    ".get_mut(",
    ".str_field(",
    ".array_field(",
    ".str_at(",
    ".array_at(",
    ".pointer(",
    ".pointer_mut(",
];
/// A string that starts like this is a JSON pointer, wherever it stands.
const POINTER_STARTS: [&str; 3] = ["\"/metadata/", "\"/spec/", "\"/status/"];

/// The key of the access at the start of `code`, and the code after it.
fn parse_access(code: &str) -> Option<(&str, &str)> {
    let code = code.trim_start_matches("[0]");
    let argument = ACCESSORS.iter().find_map(|accessor| code.strip_prefix(accessor))?;
    let (key, rest) = argument.strip_prefix('"')?.split_once('"')?;
    // A string that ends with a bracket makes the code up to the next string look like a key.
    if key.contains(' ') {
        return None;
    }
    Some((key.trim_start_matches('/'), rest.strip_prefix([']', ')'])?.trim_start_matches('?')))
}

/// The chains of keys in a source file, joined by slashes.
fn find_paths(source: &str) -> Vec<String> {
    let product = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let code = String::from_iter(product.lines().map(str::trim).filter(|line| !line.starts_with("//")));

    let mut paths = Vec::new();
    let mut rest = code.as_str();
    while let Some(previous) = rest.chars().next() {
        rest = &rest[previous.len_utf8()..];
        if POINTER_STARTS.iter().any(|start| rest.starts_with(start)) {
            paths.extend(rest[2..].split('"').next().map(str::to_owned));
        }

        // After anything else, a bracket starts an array.
        if previous.is_alphanumeric() || ")]?".contains(previous) {
            let mut keys = Vec::new();
            while let Some((key, after)) = parse_access(rest) {
                keys.push(key);
                rest = after;
            }
            if !keys.is_empty() {
                paths.push(keys.join("/"));
            }
        }
    }
    paths
}

fn has_path(schema: View<'_>, keys: &[&str]) -> bool {
    let [key, rest @ ..] = keys else { return true };
    match schema.kind() {
        // A key such as `{index}` is filled in by `format!`.
        Kind::Array(items) if key.parse::<usize>().is_ok() || key.starts_with(['{', '-']) => {
            has_path(schema.arena.view(*items), rest)
        }
        Kind::Array(items) => has_path(schema.arena.view(*items), keys),
        Kind::Map(_) => true,
        Kind::Object(_) => {
            key.is_empty()
                || key.starts_with('{')
                || schema.field(key).is_some_and(|field| has_path(field, rest))
        }
        _ => false,
    }
}

fn is_built_in(path: &str) -> bool {
    let keys = Vec::from_iter(path.split('/'));
    let arena = api_catalog::catalog().arena();
    arena.definitions().any(|(_, id)| !arena.view(id).fields().is_empty() && has_path(arena.view(id), &keys))
}

#[test]
fn misspelt_and_misplaced_keys_are_found() {
    let source = r#"pod["spec"]["containers"][0].str_field("image"); f(["list"], "/spec/nodename"); pod.get("status")?["nodeName"]"#;
    let paths = find_paths(source);

    assert_eq!(paths, ["spec/containers/image", "spec/nodename", "status/nodeName"]);
    assert_eq!(Vec::from_iter(paths.iter().map(|path| is_built_in(path))), [true, false, false]);
}

#[test]
fn string_keys_name_fields_that_exist() {
    let crates = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut unknown = BTreeMap::new();
    for file in DIRECTORIES.iter().flat_map(|directory| sources_and_pages(&crates.join(directory))) {
        let name = file.strip_prefix(&crates).expect("below the crates").display().to_string();
        if name.ends_with(".rs") && !name.contains("tests") {
            for path in find_paths(&fs::read_to_string(&file).expect("the file is readable")) {
                unknown.insert(path, name.clone());
            }
        }
    }
    unknown.retain(|path, _| !is_built_in(path));

    let mut listed = BTreeSet::from_iter(
        OTHER_PATHS.lines().filter(|line| !line.starts_with('#')).flat_map(str::split_whitespace),
    );
    unknown.retain(|path, _| !listed.remove(path.as_str()));
    assert!(
        unknown.is_empty(),
        "no built-in kind has these fields; correct them, or list them in field_names.txt: {unknown:#?}"
    );
    assert!(listed.is_empty(), "remove these from field_names.txt: {listed:?}");
}
