//! Objects and what defaulting makes of them.
//!
//! A file holds pairs of YAML documents: what a client sends, and what is stored, as far as defaults and
//! `prepare_create` are concerned. A third document after the pair would start the next one.

use api_machinery::normalize;

use crate::fixture::{files, resource_of, yaml};

#[test]
fn defaults_match_the_fixtures() {
    for (file, text) in files("defaults") {
        let documents: Vec<&str> = text.split("\n---\n").collect();
        assert!(documents.len().is_multiple_of(2), "{file}: documents come in pairs");
        for pair in documents.chunks(2) {
            let mut object = yaml(pair[0]);
            let expected = yaml(pair[1]);
            let rules = resource_of(&object).rules;
            (rules.default)(&mut object);
            (rules.prepare_create)(&mut object);
            let shown = |v| serde_json::to_string_pretty(v).expect("JSON");
            assert_eq!(object, expected, "{file}: found {}\nexpected {}", shown(&object), shown(&expected));
            let once = object.clone();
            (rules.default)(&mut object);
            assert_eq!(object, once, "{file}: defaulting twice must change nothing");
        }
    }
}

/// Defaulting must take the zero value that Go writes for an unset field as unset.
#[test]
fn normalizing_first_changes_no_default() {
    for (file, text) in files("defaults") {
        for document in text.split("\n---\n").step_by(2) {
            let mut sparse = yaml(document);
            let mut normal = yaml(document);
            let resource = resource_of(&sparse);
            normalize::object(&resource, &mut normal);
            normalize::with_defaults(&resource, &mut normal);
            normalize::with_defaults(&resource, &mut sparse);
            assert_eq!(normal, sparse, "{file}");
            assert!(!normalize::object(&resource, &mut normal), "{file}: {normal} is not normal");
        }
    }
}
