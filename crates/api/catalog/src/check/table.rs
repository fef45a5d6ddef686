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

pub(crate) fn follow(at: &At, table: &Table, e: &mut Errors) {
    for (field, rule) in table {
        rule.apply(&at.get(field), e);
    }
}

impl Rule {
    pub(crate) fn apply(&self, at: &At, e: &mut Errors) {
        match self {
            Rule::Required => {
                at.must_be_set(e);
            }
            Rule::OneOf(supported) => one_of(at, supported, e),
            Rule::RequiredOneOf(supported) => required_one_of(at, supported, e),
            Rule::Name(check) => name(at, *check, e),
            Rule::NameIfSet(check) => super::name_if_set(at, *check, e),
            Rule::RequiredName(check) => required_name(at, *check, e),
            Rule::NotNegative => not_negative(at, e),
            Rule::Between(low, high) => between(at, *low, *high, e),
            Rule::Labels => labels(at, e),
            Rule::Selector => label_selector(at, e),
            Rule::Object(table) if at.is_set() => follow(at, table, e),
            Rule::Each(table) => at.items().for_each(|item| follow(&item, table, e)),
            Rule::Check(check) if at.is_set() => check(at, e),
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
