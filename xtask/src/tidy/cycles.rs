//! Rejects import cycles between sibling modules, at every depth.

use std::collections::BTreeSet;
use std::path::Path;

use super::imports::Graph;

/// One finding for each group of modules that import each other, with the imports inside the group.
pub fn check(root: &Path, graph: &Graph) -> Vec<String> {
    let mut findings = Vec::new();
    for cycle in cycles(graph) {
        let mut finding = format!("{}: import cycle between {} modules", root.display(), cycle.len());
        for from in &cycle {
            for (to, place) in graph[*from].iter().filter(|(to, _)| cycle.contains(to.as_str())) {
                finding += &format!("\n  {from} -> {to} ({place})");
            }
        }
        findings.push(finding);
    }
    findings
}

/// The strongly connected components with more than one module.
fn cycles(graph: &Graph) -> BTreeSet<BTreeSet<&str>> {
    let component = |module: &String| {
        let mut members = reachable(graph, module);
        members.retain(|other| reachable(graph, other).contains(module.as_str()));
        members
    };
    graph.keys().map(component).filter(|members| members.len() > 1).collect()
}

fn reachable<'a>(graph: &'a Graph, from: &str) -> BTreeSet<&'a str> {
    let mut seen = BTreeSet::new();
    let mut pending = Vec::from_iter(graph.get(from));
    while let Some(imports) = pending.pop() {
        let new = imports.keys().filter(|module| seen.insert(module.as_str()));
        pending.extend(new.filter_map(|module| graph.get(module)));
    }
    seen
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tidy::imports;

    /// The cycles of a crate with the modules `a`, which imports `b`, and `b`.
    fn found(root: &str, b: &str) -> Vec<String> {
        let read = |file: &Path| match file.to_str()? {
            "src/lib.rs" => Some(format!("mod a; mod b; {root}")),
            "src/a.rs" => Some("use crate::b::B;".to_owned()),
            "src/b/mod.rs" => Some(b.to_owned()),
            "src/b/inner.rs" => Some("use super::super::a::A;".to_owned()),
            _ => None,
        };
        let graph = imports::graph(Path::new("src/lib.rs"), &read).unwrap();
        cycles(&graph).into_iter().map(|cycle| Vec::from_iter(cycle).join(" ")).collect()
    }

    #[test]
    fn every_way_to_name_a_module_closes_a_cycle() {
        for b in [
            "use crate::{a::A, other};",
            "use super::a;",
            "fn f() { crate::a::f() }",
            "fn f() { println!(\"{}\", crate::a::f()) }",
            "mod inner;",
            "use crate::Reexported;",
        ] {
            assert_eq!(found("pub use a::A as Reexported;", b), ["a b"], "{b}");
        }
    }

    #[test]
    fn the_items_of_the_root_are_a_module() {
        assert_eq!(found("struct Config; fn run() { a::run() }", "use crate::Config;"), ["a b crate"]);
        assert!(found("struct Config; pub use a::A;", "use crate::Config;").is_empty());
    }

    #[test]
    fn tests_and_submodules_of_the_same_name_are_no_cycle() {
        for b in ["#[cfg(test)] mod inner;", "mod a {} mod c { use super::a; }", "use other::a::A;"] {
            assert!(found("", b).is_empty(), "{b}");
        }
    }

    #[test]
    fn siblings_below_the_top_level_close_a_cycle_too() {
        let intent = "mod intent { use super::revert::FIELDS; }";
        for revert in [
            "use super::intent;",
            "use crate::b::intent::find;",
            "mod inner { fn f() { super::super::intent::f() } }",
        ] {
            assert_eq!(
                found("", &format!("{intent} mod revert {{ {revert} }}")),
                ["b::intent b::revert"],
                "{revert}"
            );
        }
        assert!(
            found("", &format!("{intent} struct Shared; mod revert {{ use super::Shared; }}")).is_empty()
        );
    }
}
