//! Name validation: DNS labels and subdomains, qualified names, label values and similar formats.
//!
//! Each function returns upstream's messages without a field path, and none for a valid name.

/// `IsDNS1123Label`.
pub fn is_dns1123_label(value: &str) -> Vec<String> {
    let mut messages = Vec::new();
    if value.len() > DNS1123_LABEL_MAX {
        messages.push(max_len_error(DNS1123_LABEL_MAX));
    }
    if !matches_dns1123_label(value) {
        if matches_dns1123_subdomain(value) {
            messages.push("must not contain dots".to_owned());
        } else {
            messages.push(regex_error(DNS1123_LABEL_MESSAGE, DNS1123_LABEL, &["my-name", "123-abc"]));
        }
    }
    messages
}

/// `IsDNS1123Subdomain`.
pub fn is_dns1123_subdomain(value: &str) -> Vec<String> {
    let mut messages = Vec::new();
    if value.len() > DNS1123_SUBDOMAIN_MAX {
        messages.push(max_len_error(DNS1123_SUBDOMAIN_MAX));
    }
    if !matches_dns1123_subdomain(value) {
        messages.push(regex_error(DNS1123_SUBDOMAIN_MESSAGE, DNS1123_SUBDOMAIN, &["example.com"]));
    }
    messages
}

/// `IsDNS1035Label`.
pub fn is_dns1035_label(value: &str) -> Vec<String> {
    let mut messages = Vec::new();
    if value.len() > DNS1035_LABEL_MAX {
        messages.push(max_len_error(DNS1035_LABEL_MAX));
    }
    let starts_with_letter = value.bytes().next().is_some_and(|byte| byte.is_ascii_lowercase());
    if !starts_with_letter || !matches_dns1123_label(value) {
        messages.push(regex_error(DNS1035_LABEL_MESSAGE, DNS1035_LABEL, &["my-name", "abc-123"]));
    }
    messages
}

/// `IsWildcardDNS1123Subdomain`.
pub fn is_wildcard_dns1123_subdomain(value: &str) -> Vec<String> {
    let mut messages = Vec::new();
    if value.len() > DNS1123_SUBDOMAIN_MAX {
        messages.push(max_len_error(DNS1123_SUBDOMAIN_MAX));
    }
    if !value.strip_prefix("*.").is_some_and(matches_dns1123_subdomain) {
        messages.push(regex_error(WILDCARD_MESSAGE, WILDCARD, &["*.example.com"]));
    }
    messages
}

/// `IsQualifiedName`: `name`, or `prefix/name` with a DNS prefix.
pub fn is_qualified_name(value: &str) -> Vec<String> {
    let (prefix, name) = match value.bytes().position(|byte| byte == b'/') {
        None => (None, value),
        Some(slash) if !value.as_bytes()[slash + 1..].contains(&b'/') => {
            (Some(&value[..slash]), &value[slash + 1..])
        }
        _ => {
            let shape =
                regex_error(QUALIFIED_NAME_MESSAGE, QUALIFIED_NAME, &["MyName", "my.name", "123-abc"]);
            return vec![format!(
                "a valid label key {shape} with an optional DNS subdomain prefix and '/' (e.g. 'example.com/MyName')"
            )];
        }
    };

    let mut messages = Vec::new();
    match prefix {
        Some("") => messages.push("prefix part must be non-empty".to_owned()),
        Some(prefix) => {
            let mut of_prefix = is_dns1123_subdomain(prefix);
            if prefix.len() > DNS1123_SUBDOMAIN_MAX {
                of_prefix[0] = max_bytes_error(DNS1123_SUBDOMAIN_MAX);
            }
            messages.extend(of_prefix.into_iter().map(|text| format!("prefix part {text}")));
        }
        None => {}
    }

    if name.is_empty() {
        messages.push("name part must be non-empty".to_owned());
    } else if name.len() > QUALIFIED_NAME_MAX {
        messages.push(format!("name part {}", max_bytes_error(QUALIFIED_NAME_MAX)));
    }
    if !matches_qualified_name(name) {
        let shape = regex_error(QUALIFIED_NAME_MESSAGE, QUALIFIED_NAME, &["MyName", "my.name", "123-abc"]);
        messages.push(format!("name part {shape}"));
    }
    messages
}

/// `IsValidLabelValue`.
pub fn is_valid_label_value(value: &str) -> Vec<String> {
    let mut messages = Vec::new();
    if value.len() > LABEL_VALUE_MAX {
        messages.push(max_bytes_error(LABEL_VALUE_MAX));
    }
    if !value.is_empty() && !matches_qualified_name(value) {
        messages.push(regex_error(LABEL_VALUE_MESSAGE, LABEL_VALUE, &["MyValue", "my_value", "12345"]));
    }
    messages
}

/// `IsEnvVarName`: since 1.34 any printable ASCII but `=`.
pub fn is_env_var_name(value: &str) -> Vec<String> {
    if value.is_empty() {
        return vec!["environment variable name must be non-empty".to_owned()];
    }
    if value.bytes().all(|byte| matches!(byte, 0x20..=0x7e) && byte != b'=') {
        Vec::new()
    } else {
        vec![RELAXED_ENV_MESSAGE.to_owned()]
    }
}

/// `IsCIdentifier`.
pub fn is_c_identifier(value: &str) -> Vec<String> {
    let mut bytes = value.bytes();
    let has_valid_start = bytes.next().is_some_and(|byte| byte.is_ascii_alphabetic() || byte == b'_');
    if has_valid_start && bytes.all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
        Vec::new()
    } else {
        vec![regex_error(C_IDENTIFIER_MESSAGE, C_IDENTIFIER, &["my_name", "MY_NAME", "MyName"])]
    }
}

/// `IsConfigMapKey`: keys of ConfigMaps and Secrets.
pub fn is_config_map_key(value: &str) -> Vec<String> {
    let mut messages = Vec::new();
    if value.len() > DNS1123_SUBDOMAIN_MAX {
        messages.push(max_len_error(DNS1123_SUBDOMAIN_MAX));
    }

    if value.is_empty() || !value.bytes().all(is_name_byte) {
        messages.push(regex_error(
            CONFIG_MAP_KEY_MESSAGE,
            CONFIG_MAP_KEY,
            &["key.name", "KEY_NAME", "key-name"],
        ));
    }

    messages.extend(relative_path_error(value));
    messages
}

fn relative_path_error(value: &str) -> Option<String> {
    match value {
        "." => Some("must not be '.'".to_owned()),
        ".." => Some("must not be '..'".to_owned()),
        _ if value.starts_with("..") => Some("must not start with '..'".to_owned()),
        _ => None,
    }
}

/// `IsValidPortName`.
pub fn is_valid_port_name(value: &str) -> Vec<String> {
    let mut messages = Vec::new();
    if value.len() > 15 {
        messages.push(max_len_error(15));
    }

    if value.is_empty() || !value.as_bytes().iter().all(is_dns_label_byte) {
        messages.push("must contain only alpha-numeric characters (a-z, 0-9), and hyphens (-)".to_owned());
    }
    if !value.bytes().any(|byte| byte.is_ascii_lowercase()) {
        messages.push("must contain at least one letter (a-z)".to_owned());
    }

    if value.contains("--") {
        messages.push("must not contain consecutive hyphens".to_owned());
    }
    if value.starts_with('-') || value.ends_with('-') {
        messages.push("must not begin or end with a hyphen".to_owned());
    }
    messages
}

/// `IsValidPortNum`.
pub fn is_valid_port_num(port: i64) -> Vec<String> {
    if (1..=65535).contains(&port) { Vec::new() } else { vec![inclusive_range(1, 65535)] }
}

/// `InclusiveRangeError`.
pub fn inclusive_range(low: i64, high: i64) -> String {
    format!("must be between {low} and {high}, inclusive")
}

/// Validates that a name can be a URL path segment, as every kind requires.
pub fn is_path_segment(value: &str) -> Vec<String> {
    match value {
        "." => vec!["may not be '.'".to_owned()],
        ".." => vec!["may not be '..'".to_owned()],
        _ => path_segment_prefix(value),
    }
}

fn path_segment_prefix(value: &str) -> Vec<String> {
    ["/", "%"]
        .iter()
        .filter(|illegal| value.contains(**illegal))
        .map(|illegal| format!("may not contain '{illegal}'"))
        .collect()
}

/// Name rule of most kinds: a DNS subdomain.
pub fn dns_subdomain_name(name: &str, prefix: bool) -> Vec<String> {
    is_dns1123_subdomain(&mask_trailing_dash(name, prefix))
}

/// Name rule of kinds whose names become host names, such as namespaces: a DNS label.
pub fn dns_label_name(name: &str, prefix: bool) -> Vec<String> {
    is_dns1123_label(&mask_trailing_dash(name, prefix))
}

/// Name rule of kinds with free names, such as roles: anything that is one segment of a path.
pub fn path_segment_name(name: &str, prefix: bool) -> Vec<String> {
    if prefix { path_segment_prefix(name) } else { is_path_segment(name) }
}

/// A prefix may end in a dash. Upstream's `maskTrailingDash` replaces both the dash and the character before it with one
/// letter, so such a prefix may be one character longer than a name.
fn mask_trailing_dash(name: &str, prefix: bool) -> String {
    match name.strip_suffix('-') {
        Some(stem) if prefix && !stem.is_empty() => {
            format!("{}a", stem.strip_suffix(|last: char| last.is_ascii()).unwrap_or(stem))
        }
        _ => name.to_owned(),
    }
}

const DNS1123_LABEL: &str = "[a-z0-9]([-a-z0-9]*[a-z0-9])?";
const DNS1123_LABEL_MAX: usize = 63;
const DNS1123_LABEL_MESSAGE: &str = "a lowercase RFC 1123 label must consist of lower case alphanumeric characters or '-', and must start and end with an alphanumeric character";
const DNS1123_SUBDOMAIN: &str = r"[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*";
const DNS1123_SUBDOMAIN_MAX: usize = 253;
const DNS1123_SUBDOMAIN_MESSAGE: &str = "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '-' or '.', and must start and end with an alphanumeric character";
const DNS1035_LABEL: &str = "[a-z]([-a-z0-9]*[a-z0-9])?";
const DNS1035_LABEL_MAX: usize = 63;
const DNS1035_LABEL_MESSAGE: &str = "a DNS-1035 label must consist of lower case alphanumeric characters or '-', start with an alphabetic character, and end with an alphanumeric character";
const WILDCARD: &str = r"\*\.[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*";
const WILDCARD_MESSAGE: &str = "a wildcard DNS-1123 subdomain must start with '*.', followed by a valid DNS subdomain, which must consist of lower case alphanumeric characters, '-' or '.' and end with an alphanumeric character";
const QUALIFIED_NAME: &str = "([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9]";
const QUALIFIED_NAME_MAX: usize = 63;
const QUALIFIED_NAME_MESSAGE: &str = "must consist of alphanumeric characters, '-', '_' or '.', and must start and end with an alphanumeric character";
const LABEL_VALUE: &str = "(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?";
const LABEL_VALUE_MAX: usize = 63;
const LABEL_VALUE_MESSAGE: &str = "a valid label must be an empty string or consist of alphanumeric characters, '-', '_' or '.', and must start and end with an alphanumeric character";
const RELAXED_ENV_MESSAGE: &str =
    "a valid environment variable name must consist only of printable ASCII characters other than '='";
const C_IDENTIFIER: &str = "[A-Za-z_][A-Za-z0-9_]*";
const C_IDENTIFIER_MESSAGE: &str = "a valid C identifier must start with alphabetic character or '_', followed by a string of alphanumeric characters or '_'";
const CONFIG_MAP_KEY: &str = r"[-._a-zA-Z0-9]+";
const CONFIG_MAP_KEY_MESSAGE: &str =
    "a valid config key must consist of alphanumeric characters, '-', '_' or '.'";

fn max_len_error(length: usize) -> String {
    format!("must be no more than {length} characters")
}

/// Upstream's wording for the keys and values of labels.
fn max_bytes_error(length: usize) -> String {
    format!("must be no more than {length} bytes")
}

fn regex_error(message: &str, pattern: &str, examples: &[&str]) -> String {
    let mut text = format!("{message} (");
    if !examples.is_empty() {
        // Upstream's `RegexError` puts two spaces before "or", and clients compare messages.
        let quoted: Vec<String> = examples.iter().map(|example| format!("'{example}'")).collect();
        text.push_str(&format!("e.g. {}, ", quoted.join(",  or ")));
    }
    text.push_str(&format!("regex used for validation is '{pattern}')"));
    text
}

fn matches_dns1123_label(value: &str) -> bool {
    is_label(value.as_bytes())
}

fn is_label(label: &[u8]) -> bool {
    !matches!(label, [] | [b'-', ..] | [.., b'-']) && label.iter().all(is_dns_label_byte)
}

fn is_dns_label_byte(byte: &u8) -> bool {
    matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-')
}

fn matches_dns1123_subdomain(value: &str) -> bool {
    value.as_bytes().split(|byte| *byte == b'.').all(is_label)
}

fn matches_qualified_name(value: &str) -> bool {
    let bytes = value.as_bytes();
    bytes.first().is_some_and(u8::is_ascii_alphanumeric)
        && bytes.last().is_some_and(u8::is_ascii_alphanumeric)
        && value.bytes().all(is_name_byte)
}

fn is_name_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.')
}

/// Validates a name, or with `prefix` a `generateName`, which may end in a dash. Returns messages without a field path.
pub type NameRule = fn(name: &str, prefix: bool) -> Vec<String>;

#[cfg(test)]
mod tests {
    use super::*;

    type Check = fn(&str) -> Vec<String>;

    #[test]
    fn valid_and_invalid_names() {
        let long = "a".repeat(64);
        let very_long = "a".repeat(254);
        let cases: [(Check, &[&str], &[&str]); 10] = [
            (is_dns1123_label, &["a", "a-1", "1"], &["", "-a", "a-", "A", "a.b", "a_b", &long, "a\0b"]),
            (is_dns1123_subdomain, &["a", "a.b-c.1"], &["", ".", "a..b", "a.", "A", "..", "a/b", &very_long]),
            (is_dns1035_label, &["a", "a-1"], &["", "1a", "a.b", "a-", &long]),
            (is_wildcard_dns1123_subdomain, &["*.a.b"], &["*", "*.", "a.b", "*.*.b"]),
            (is_qualified_name, &["a", "A_b.c-1", "x.y/a"], &["", "/a", "a/", "a/b/c", "X/a", "a b", &long]),
            (is_valid_label_value, &["", "a", "A_b.c"], &["-a", "a ", "a/b", &long]),
            (is_env_var_name, &["A", "a b", "1.x"], &["", "A=B", "\u{e9}", "a\tb"]),
            (
                is_config_map_key,
                &["a", "A_b-.c", "..a.".trim_start_matches('.')],
                &["", ".", "..", "..a", "a/b"],
            ),
            (is_valid_port_name, &["http", "a-1"], &["", "123", "a--b", "-a", "A", "aaaaaaaaaaaaaaaa"]),
            (is_path_segment, &["", "a:b", "A b"], &[".", "..", "a/b", "a%b"]),
        ];
        for (number, (check, fine, wrong)) in cases.iter().enumerate() {
            for value in *fine {
                assert_eq!(check(value), Vec::<String>::new(), "case {number}: {value:?}");
            }
            for value in *wrong {
                assert!(!check(value).is_empty(), "case {number}: {value:?}");
            }
        }
    }

    #[test]
    fn wording() {
        assert_eq!(
            is_dns1123_label("A"),
            [
                "a lowercase RFC 1123 label must consist of lower case alphanumeric characters or '-', and must start \
              and end with an alphanumeric character (e.g. 'my-name',  or '123-abc', regex used for validation is \
              '[a-z0-9]([-a-z0-9]*[a-z0-9])?')"
            ]
        );
        assert_eq!(is_dns1123_label("a.b"), ["must not contain dots"]);
        assert_eq!(is_dns1123_subdomain(&"a".repeat(254)), ["must be no more than 253 characters"]);
        assert_eq!(is_path_segment("a/%"), ["may not contain '/'", "may not contain '%'"]);
    }

    #[test]
    fn prefixes_may_end_in_a_dash() {
        assert!(dns_subdomain_name("a-", true).is_empty());
        assert!(!dns_subdomain_name("a-", false).is_empty());
        assert!(dns_subdomain_name(&format!("{}-", "a".repeat(253)), true).is_empty());
        assert!(!dns_subdomain_name(&format!("{}-", "a".repeat(254)), true).is_empty());
        assert!(!dns_subdomain_name("é-", true).is_empty());
        assert!(!dns_label_name("-", true).is_empty());
        assert!(path_segment_name("..", true).is_empty());
    }
}
