//! Generates `differences.md` and `feature-gates.md` in `docs/reference` from the tables, and fails if a committed page is stale.

use std::collections::{BTreeMap, BTreeSet};

use field_support::gates::{self, FeatureGate, Stage};
use field_support::table::{API, CONFIG, FieldTable, Support};

const UPDATE: &str = "SKIFF_UPDATE_DOCS=1 cargo nextest run -p field-support";

fn field_rows(table: &FieldTable) -> String {
    let mut rows: BTreeMap<_, Vec<String>> = BTreeMap::new();
    for (type_name, entries) in &table.types {
        for (name, entry) in entries.iter().filter(|(_, entry)| !entry.explanation.is_empty()) {
            let field = match entry.accepted.join("`, `").as_str() {
                "" => format!("`{name}`"),
                accepted => format!("`{name}` (`{accepted}`)").replace("`zero`", "zero"),
            };
            rows.entry((type_name, entry.support, entry.explanation)).or_default().push(field);
        }
    }
    let mut text = "| Type | Fields | Class | Behaviour |\n|---|---|---|---|".to_owned();
    for ((type_name, support, explanation), fields) in rows {
        let class = match support {
            Support::Honoured => "honoured",
            Support::Warned => "warned",
            Support::WarnedIfZero => "warned if zero",
            Support::Refused => "refused",
        };
        text += &format!("\n| {type_name} | {} | {class} | {explanation} |", fields.join(", "));
    }
    text
}

fn page() -> String {
    include_str!("../differences.template.md")
        .replace("{update}", UPDATE)
        .replace("{api}", &field_rows(&API))
        .replace("{config}", &field_rows(&CONFIG))
}

/// Gates of which the same is said share a row.
fn gate_rows(include: impl Fn(&FeatureGate) -> bool) -> String {
    let mut names_by_cells: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for gate in gates::all().filter(include) {
        let (state, detail) = match (gate.enabled, gate.test) {
            (Some(true), Some(test)) if gate.note.is_empty() => ("on", format!("`{test}`")),
            (Some(true), Some(test)) => ("on", format!("`{test}`; {}", gate.note)),
            (Some(true), None) => ("on", gate.note.to_owned()),
            (Some(false), _) => ("absent", gate.reason().to_owned()),
            (None, _) => ("no meaning", gate.reason().to_owned()),
        };
        let cells = format!("{} | {state} | {detail}", gate.is_default);
        names_by_cells.entry(cells).or_default().push(gate.name.to_owned());
    }

    let rows: BTreeSet<String> =
        names_by_cells.iter().map(|(cells, names)| format!("\n| {} | {cells} |", names.join(", "))).collect();
    "| Gates | Default | Skiff | Test, limit or reason |\n|---|---|---|---|".to_owned()
        + &String::from_iter(rows)
}

fn assert_current(name: &str, page: &str) {
    let path = format!("{}/../../../docs/reference/{name}", env!("CARGO_MANIFEST_DIR"));
    if std::env::var_os("SKIFF_UPDATE_DOCS").is_some() {
        std::fs::write(&path, page).expect("the page is writable");
    }
    assert!(
        std::fs::read_to_string(&path).expect(name) == page,
        "docs/reference/{name} is stale; run {UPDATE}"
    );
}

#[test]
fn the_page_of_differences_is_current() {
    assert_current("differences.md", &page());
}

#[test]
fn the_page_of_feature_gates_is_current() {
    let mut page = include_str!("../feature-gates.template.md").replace("{update}", UPDATE);
    for stage in [Stage::Ga, Stage::Beta, Stage::Alpha, Stage::Deprecated] {
        page = page.replace(&format!("{{{stage:?}}}"), &gate_rows(|gate| gate.stage == stage));
    }
    assert_current("feature-gates.md", &page);
}
