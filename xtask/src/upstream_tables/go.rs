//! Reads the struct types of Kubernetes' API packages from their Go source, which gofmt keeps regular enough for that.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};

#[derive(Debug, PartialEq, Eq)]
pub struct Field {
    /// Empty for a struct whose fields are its parent's in JSON.
    pub json_name: String,
    /// As written, such as `*metav1.Time`.
    pub go_type: String,
    pub omits_empty: bool,
    pub omits_zero: bool,
    pub number: Option<u32>,
}

#[derive(Debug)]
pub enum Type {
    Struct(Vec<Field>),
    /// With the type that it is defined as.
    Other(String),
}

/// By name.
pub type Package = BTreeMap<String, Type>;

/// A type's name without its package.
pub fn short_name(go_type: &str) -> &str {
    go_type.rsplit('.').next().unwrap_or(go_type)
}

pub fn read_package(directory: &Path) -> Result<Package> {
    let mut package = Package::new();
    for entry in fs::read_dir(directory).with_context(|| format!("cannot read {}", directory.display()))? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if name.ends_with(".go") && !name.ends_with("_test.go") && !name.contains("generated") {
            package.extend(parse(&fs::read_to_string(&path)?));
        }
    }
    Ok(package)
}

pub fn parse(source: &str) -> Package {
    let mut package = Package::new();
    let mut lines = source.lines();
    while let Some(line) = lines.next() {
        let Some((name, definition)) = line.strip_prefix("type ").and_then(|rest| rest.split_once(' '))
        else {
            continue;
        };
        let found = match definition.trim_start_matches("= ").split("//").next().unwrap_or_default().trim() {
            "struct {" => {
                Type::Struct(lines.by_ref().take_while(|line| *line != "}").filter_map(parse_field).collect())
            }
            "struct{}" => Type::Struct(Vec::new()),
            other => Type::Other(other.to_owned()),
        };
        package.insert(name.to_owned(), found);
    }
    package
}

fn parse_field(line: &str) -> Option<Field> {
    let (declaration, tags) =
        line.trim().split_once('`').filter(|(declaration, _)| !declaration.starts_with("//"))?;
    let tag = |key: &str| {
        Some(tags.split_once(&format!("{key}:\""))?.1.split('"').next()?.split(',').collect::<Vec<_>>())
    };
    let json = tag("json").filter(|json| json[0] != "-")?;

    Some(Field {
        json_name: json[0].to_owned(),
        go_type: declaration.split_whitespace().last()?.to_owned(),
        omits_empty: json.contains(&"omitempty"),
        omits_zero: json.contains(&"omitzero"),
        number: tag("protobuf").and_then(|protobuf| protobuf.get(1)?.parse().ok()),
    })
}
