//! Generates `docs/reference/differences.md` from the tables, and fails if the committed page is stale.

use std::collections::BTreeMap;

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

#[test]
fn the_page_of_differences_is_current() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference/differences.md");
    if std::env::var_os("SKIFF_UPDATE_DOCS").is_some() {
        std::fs::write(path, page()).expect("the page is writable");
    }
    assert!(
        std::fs::read_to_string(path).expect(path) == page(),
        "docs/reference/differences.md is stale; run {UPDATE}"
    );
}
