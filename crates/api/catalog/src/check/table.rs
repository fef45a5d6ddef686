//! Declarative validation of fields that do not depend on other fields.

use api_machinery::field::Errors;
use api_machinery::names;

use super::{
    NameCheck, between, label_selector, labels, name, not_negative, one_of, required_name, required_one_of,
};
use crate::at::At;

/// A constraint on a field. Absent fields pass unless it is a `Required` one.
pub(crate) enum Rule {
    Required,
    OneOf(&'static [&'static str]),
    RequiredOneOf(&'static [&'static str]),
    Name(NameCheck),
    /// A name that is checked even if it is empty.
    NameIfSet(NameCheck),
    RequiredName(NameCheck),
    NotNegative,
    /// Between two bounds, both included.
    Between(i64, i64),
    Labels,
    Selector,
    /// An object whose fields follow a table.
    Object(&'static [(&'static str, Rule)]),
    /// A list of such objects.
    Each(&'static [(&'static str, Rule)]),
    /// Anything else, if the field is set.
    Check(fn(&At, &mut Errors)),
}

/// Fields and their constraints.
pub(crate) type Table = [(&'static str, Rule)];

pub(crate) fn validate_fields(at: &At, table: &Table, errors: &mut Errors) {
    for (field, rule) in table {
        rule.apply(&at.get(field), errors);
    }
}

impl Rule {
    pub(crate) fn apply(&self, at: &At, errors: &mut Errors) {
        match self {
            Rule::Required => {
                at.must_be_set(errors);
            }
            Rule::OneOf(supported) => one_of(at, supported, errors),
            Rule::RequiredOneOf(supported) => required_one_of(at, supported, errors),
            Rule::Name(check) => name(at, *check, errors),
            Rule::NameIfSet(check) => super::name_if_set(at, *check, errors),
            Rule::RequiredName(check) => required_name(at, *check, errors),
            Rule::NotNegative => not_negative(at, errors),
            Rule::Between(low, high) => between(at, *low, *high, errors),
            Rule::Labels => labels(at, errors),
            Rule::Selector => label_selector(at, errors),
            Rule::Object(table) if at.is_set() => validate_fields(at, table, errors),
            Rule::Each(table) => {
                for item in at.items() {
                    validate_fields(&item, table, errors);
                }
            }
            Rule::Check(check) if at.is_set() => check(at, errors),
            Rule::Object(_) | Rule::Check(_) => {}
        }
    }
}

/// A DNS label.
pub(crate) const LABEL: NameCheck = names::is_dns1123_label;
/// A DNS subdomain, as most names are.
pub(crate) const SUBDOMAIN: NameCheck = names::is_dns1123_subdomain;
/// A name with an optional DNS prefix.
pub(crate) const QUALIFIED: NameCheck = names::is_qualified_name;
