//! Parsing and ordering of semantic versions (semver.org 2.0.0).

use std::cmp::Ordering;

/// A semantic version. Build metadata is neither compared nor kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Semver {
    pub(crate) numbers: [u64; 3],
    pre_release: Vec<Identifier>,
}

/// A pre-release identifier. Numeric ones sort first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Identifier {
    Number(u64),
    Word(String),
}

impl Semver {
    pub(crate) fn parse(source: &str) -> Result<Semver, &'static str> {
        let (rest, build) = split_suffix(source, '+');
        let (core, pre) = split_suffix(rest, '-');

        let parts: Vec<&str> = core.split('.').collect();
        let [major, minor, patch] = parts[..] else { return Err("No Major.Minor.Patch elements found") };
        let numbers = [parse_number(major)?, parse_number(minor)?, parse_number(patch)?];

        if !pre.is_none_or(are_valid_identifiers) || !build.is_none_or(are_valid_identifiers) {
            return Err("Invalid character(s) found in prerelease or build");
        }
        let pre_release = pre.map_or(Ok(Vec::new()), |pre| pre.split('.').map(parse_identifier).collect())?;
        Ok(Semver { numbers, pre_release })
    }

    /// Removes a leading `v` and leading zeros, and adds a missing minor or patch number, like upstream's `normalizeAndParse`.
    pub(crate) fn normalised(source: &str) -> String {
        let source = source.strip_prefix('v').unwrap_or(source);
        let end = source.find(['-', '+']).unwrap_or(source.len());
        let (core, rest) = source.split_at(end);

        let mut parts: Vec<&str> = core.split('.').map(trim_leading_zeros).collect();
        parts.resize(parts.len().max(3), "0");
        format!("{}{rest}", parts.join("."))
    }

    pub(crate) fn compare(&self, other: &Semver) -> Ordering {
        self.numbers.cmp(&other.numbers).then_with(|| {
            // A release sorts after its pre-releases.
            match (self.pre_release.is_empty(), other.pre_release.is_empty()) {
                (true, false) => Ordering::Greater,
                (false, true) => Ordering::Less,
                _ => self.pre_release.cmp(&other.pre_release),
            }
        })
    }
}

fn split_suffix(text: &str, separator: char) -> (&str, Option<&str>) {
    match text.split_once(separator) {
        Some((before, suffix)) => (before, Some(suffix)),
        None => (text, None),
    }
}

fn trim_leading_zeros(number: &str) -> &str {
    match number.trim_start_matches('0') {
        "" if !number.is_empty() => "0",
        trimmed => trimmed,
    }
}

fn are_valid_identifiers(text: &str) -> bool {
    text.split('.')
        .all(|part| !part.is_empty() && part.chars().all(|c| c.is_ascii_alphanumeric() || c == '-'))
}

fn parse_number(text: &str) -> Result<u64, &'static str> {
    if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err("Invalid character(s) found in version number");
    }
    if text.len() > 1 && text.starts_with('0') {
        return Err("Version number must not contain leading zeroes");
    }
    text.parse().map_err(|_| "Version number is too large")
}

fn parse_identifier(text: &str) -> Result<Identifier, &'static str> {
    if text.bytes().all(|byte| byte.is_ascii_digit()) {
        parse_number(text).map(Identifier::Number)
    } else {
        Ok(Identifier::Word(text.to_owned()))
    }
}
