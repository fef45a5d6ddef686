//! Compares the tables that are written by hand with a checkout of Kubernetes: protobuf field numbers, how Go holds each field, and
//! feature gates.
//!
//! What only one side has is a note, since the checkout may be of another version. What both have must agree.

mod go;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};

use self::go::{Field, Package, Type, short_name};

const TAGS: &str = "crates/api/protobuf/src/tags.txt";
const PRESENCE: &str = "crates/api/catalog/src/presence.txt";
const GATES: &str = "crates/api/field-support/src/flags/gates.txt";
const UPSTREAM_GATES: &str = "test/compatibility_lifecycle/reference/versioned_feature_list.yaml";

/// The words of each type's line, by package and type.
type Table<'a> = BTreeMap<&'a str, BTreeMap<&'a str, Vec<&'a str>>>;
type Packages<'a> = BTreeMap<&'a str, Package>;

#[derive(Default)]
struct Report {
    compared: usize,
    errors: Vec<String>,
    notes: Vec<String>,
}

pub fn run(repository: &Path, checkout: &Path) -> Result<()> {
    let read =
        |path: &Path| fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()));
    let (tags, presence) = (read(&repository.join(TAGS))?, read(&repository.join(PRESENCE))?);
    let (tags, presence) = (parse_table(&tags), parse_table(&presence));

    let gates = read(&checkout.join(UPSTREAM_GATES)).context("this is no checkout of Kubernetes")?;

    let mut report = Report::default();
    let mut packages = Packages::new();
    for name in tags.keys() {
        // The others are Skiff's own.
        let Some(path) = name.strip_prefix("io.k8s.") else { continue };
        let directory = checkout.join("staging/src/k8s.io").join(path.replace('.', "/"));
        if fs::exists(&directory)? {
            packages.insert(name, go::read_package(&directory)?);
        } else {
            report.notes.push(format!("upstream has no package {name}"));
        }
    }
    ensure!(!packages.is_empty(), "{} has no API packages in staging", checkout.display());

    check_numbers(&tags, &packages, &mut report);
    check_presence(&tags, &presence, &packages, &mut report);
    check_gates(&read(&repository.join(GATES))?, &gates, &mut report);

    report.notes.iter().for_each(|note| println!("note: {note}"));
    report.errors.iter().for_each(|error| println!("error: {error}"));
    ensure!(
        report.errors.is_empty(),
        "{} of {} entries differ from upstream's",
        report.errors.len(),
        report.compared
    );
    println!("{} entries agree with upstream's", report.compared);
    Ok(())
}

fn parse_table(text: &str) -> Table<'_> {
    let mut table = Table::new();
    let mut package = "";
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        if let Some(name) = line.strip_prefix('[').and_then(|line| line.strip_suffix(']')) {
            package = name;
        } else if let Some((name, words)) = line.split_once(':') {
            table.entry(package).or_default().insert(name, words.split_whitespace().collect());
        }
    }
    table
}

/// Each type of the table that upstream has as a struct, with its package, name, words and fields.
fn common_structs<'a>(
    table: &'a Table<'a>,
    packages: &'a Packages<'a>,
) -> impl Iterator<Item = (&'a str, &'a str, &'a [&'a str], &'a [Field])> {
    let types = table
        .iter()
        .flat_map(|(package, types)| types.iter().map(move |(name, words)| (*package, *name, words)));
    types.filter_map(|(package, name, words)| match packages.get(package)?.get(name)? {
        Type::Struct(fields) => Some((package, name, words.as_slice(), fields.as_slice())),
        Type::Other(_) => None,
    })
}

fn check_numbers(tags: &Table<'_>, packages: &Packages<'_>, report: &mut Report) {
    for (package, types) in tags {
        let missing = types
            .keys()
            .filter(|name| packages.get(package).is_some_and(|upstream| !upstream.contains_key(**name)));
        report.notes.extend(missing.map(|name| format!("upstream has no {package}.{name}")));
    }

    for (package, name, words, fields) in common_structs(tags, packages) {
        let mut ours = BTreeMap::new();
        let mut number = 0;
        for word in words {
            let (field, explicit) = word.split_once('=').unwrap_or((word, ""));
            number = explicit.parse().unwrap_or(number + 1);
            ours.insert(field.strip_prefix('+').map_or(field, short_name), number);
        }

        for (field, theirs) in fields.iter().filter_map(|field| Some((field, field.number?))) {
            let key = if field.json_name.is_empty() { short_name(&field.go_type) } else { &field.json_name };
            let Some(number) = ours.remove(key) else {
                report.notes.push(format!("{TAGS} lacks {package}.{name}.{key}={theirs}"));
                continue;
            };
            report.compared += 1;
            if number != theirs {
                report.errors.push(format!(
                    "{package}.{name}.{key} has the number {number}, but upstream's is {theirs}"
                ));
            }
        }
        report
            .notes
            .extend(ours.keys().map(|key| format!("upstream has no number for {package}.{name}.{key}")));
    }
}

/// Finds a type in the package that uses it, or else in any.
fn resolve<'a>(packages: &'a Packages<'_>, package: &str, go_type: &str) -> Option<&'a Type> {
    let own = packages.get(package).filter(|_| !go_type.contains('.'));
    own.into_iter().chain(packages.values()).find_map(|types| types.get(short_name(go_type)))
}

/// The marks that `presence.txt` may have for a field; `None` stands for not naming it.
fn allowed_marks(packages: &Packages<'_>, package: &str, field: &Field) -> &'static [Option<&'static str>] {
    let mut go_type = field.go_type.as_str();
    let is_struct = loop {
        match resolve(packages, package, go_type).filter(|_| !go_type.contains(['[', '*'])) {
            Some(Type::Other(underlying)) if short_name(underlying) != short_name(go_type) => {
                go_type = underlying
            }
            Some(_) => break true,
            None => {
                break matches!(go_type, "resource.Quantity" | "intstr.IntOrString" | "runtime.RawExtension");
            }
        }
    };

    // In JSON, a byte slice is a string.
    let is_collection = go_type != "[]byte" && (go_type.starts_with("[]") || go_type.starts_with("map["));
    let is_omitted = field.omits_zero || (field.omits_empty && !is_struct);
    match (go_type.chars().next(), is_omitted) {
        (Some('*'), true) => &[None],
        (Some('*'), false) => &[Some("*")],
        (_, true) if is_collection => &[None, Some("?")],
        (_, false) if is_collection => &[Some("!"), Some("?")],
        (_, true) => &[Some("")],
        (_, false) => &[Some("!")],
    }
}

fn check_presence(tags: &Table<'_>, presence: &Table<'_>, packages: &Packages<'_>, report: &mut Report) {
    // A type that has only pointers has no line in `presence.txt`, and one that is only embedded is listed with its parents.
    let embedded: Vec<&str> = tags
        .values()
        .flat_map(BTreeMap::values)
        .flatten()
        .filter_map(|word| word.strip_prefix('+'))
        .collect();
    for (package, name, numbered, fields) in common_structs(tags, packages) {
        // Beta kinds share the schemas of their stable versions, and metrics are never decoded or stored.
        let Some(types) = presence.get(package) else { continue };
        let words = types.get(name);
        if words.is_none()
            && embedded.iter().any(|word| short_name(word.split('=').next().unwrap_or(word)) == name)
        {
            continue;
        }

        // The others have a note from `check_numbers`.
        let is_known = |field: &&Field| {
            field.json_name.is_empty()
                || numbered.iter().any(|word| word.split('=').next() == Some(&field.json_name))
        };
        let mut unvisited: Vec<&Field> = fields.iter().filter(is_known).collect();
        while let Some(field) = unvisited.pop() {
            if field.json_name.is_empty() {
                if let (Some(Type::Struct(inner)), false) =
                    (resolve(packages, package, &field.go_type), short_name(&field.go_type) == "TypeMeta")
                {
                    unvisited.extend(inner);
                }
                continue;
            }

            let marks = words.into_iter().flatten().filter_map(|word| word.strip_prefix(&field.json_name));
            let ours = marks.into_iter().find(|mark| matches!(*mark, "" | "!" | "*" | "?"));
            let allowed = allowed_marks(packages, package, field);
            report.compared += 1;
            if !allowed.contains(&ours) {
                let show = |mark: Option<&str>| {
                    mark.map_or("not named".to_owned(), |mark| format!("{}{mark}", field.json_name))
                };
                report.errors.push(format!(
                    "{package}.{name}.{} is {} in {PRESENCE}, but should be {} ({})",
                    field.json_name,
                    show(ours),
                    show(allowed[0]),
                    field.go_type
                ));
            }
        }
    }
}

/// A gate's stage and default, and the minor version since which it has them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Gate {
    stage: String,
    default: String,
    since: u32,
}

/// Each gate's last entry.
fn parse_upstream_gates(text: &str) -> BTreeMap<&str, Gate> {
    let mut gates = BTreeMap::<&str, Gate>::new();
    let mut name = "";
    for (key, value) in text.lines().filter_map(|line| line.trim_start_matches([' ', '-']).split_once(": ")) {
        match key {
            "name" => name = value,
            "default" => value.clone_into(&mut gates.entry(name).or_default().default),
            "preRelease" => gates.entry(name).or_default().stage = value.to_lowercase(),
            "version" => gates.entry(name).or_default().since = minor_of(value.trim_matches('"')),
            _ => {}
        }
    }
    gates
}

fn minor_of(version: &str) -> u32 {
    let digits = version
        .split_once("1.")
        .map_or("", |(_, rest)| rest)
        .split(|letter: char| !letter.is_ascii_digit())
        .next();
    digits.and_then(|digits| digits.parse().ok()).unwrap_or(0)
}

fn check_gates(ours: &str, upstream: &str, report: &mut Report) {
    let mut gates = parse_upstream_gates(upstream);
    // Gates change with each version, so only a checkout of the table's own can contradict it.
    let newest = gates.values().map(|gate| gate.since).max().unwrap_or(0);
    let is_same_version = newest == minor_of(ours);
    let differences = if is_same_version { &mut report.errors } else { &mut report.notes };

    for line in ours.lines().filter(|line| !line.starts_with('#')) {
        let [name, stage, default, ..] = line.split_whitespace().collect::<Vec<_>>()[..] else { continue };
        match gates.remove(name) {
            Some(gate) if gate.stage == stage.to_lowercase() && gate.default == default => {
                report.compared += 1
            }
            Some(gate) => differences.push(format!(
                "gate {name} is {stage} {default}, but {} {} in 1.{newest}",
                gate.stage, gate.default
            )),
            // Upstream's list leaves out the gates of client-go and component-base.
            None => {}
        }
    }
    differences.extend(gates.keys().map(|name| format!("{GATES} lacks the gate {name} of 1.{newest}")));
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOURCE: &str = "type Names []string
type Spec struct {
\t// Old `json:\"old\"`
\tSize int32 `json:\"size\" protobuf:\"varint,1,opt,name=size\"`
\tNames Names `json:\"names,omitempty\" protobuf:\"bytes,3,rep,name=names\"`
\tLimit *int32 `json:\"limit,omitempty\" protobuf:\"varint,4,opt,name=limit\"`
}";

    fn errors(tags: &str, presence: &str) -> Vec<String> {
        let (tags, presence) = (format!("[p]\nSpec: {tags}"), format!("[p]\nSpec: {presence}"));
        let packages = [("p", go::parse(SOURCE))].into();
        let mut report = Report::default();
        check_numbers(&parse_table(&tags), &packages, &mut report);
        check_presence(&parse_table(&tags), &parse_table(&presence), &packages, &mut report);
        report.errors
    }

    #[test]
    fn a_wrong_number_and_a_wrong_presence_are_errors() {
        assert_eq!(errors("size names=3 limit newer", "size!"), [""; 0]);
        assert_eq!(
            errors("size names limit=4", "size!"),
            ["p.Spec.names has the number 2, but upstream's is 3"]
        );
        assert_eq!(errors("size names=3 limit", "size limit").len(), 2);
    }

    #[test]
    fn gates_must_agree_only_with_their_own_version() {
        let upstream = "- name: A\n  versionedSpecs:\n  - default: false\n    preRelease: Alpha\n    version: \"1.30\"\n  \
                        - default: true\n    preRelease: Beta\n    version: \"1.37\"\n";
        let count = |ours: &str| {
            let mut report = Report::default();
            check_gates(ours, upstream, &mut report);
            (report.errors.len(), report.notes.len())
        };

        assert_eq!(count("# Kubernetes 1.37\nA beta true on"), (0, 0));
        assert_eq!(count("# Kubernetes 1.37\nA alpha false off"), (1, 0));
        assert_eq!(count("# Kubernetes 1.38\nA ga true on"), (0, 1));
    }
}
