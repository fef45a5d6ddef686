//! Which hosts of an Ingress get a certificate. Pure.

use std::collections::BTreeSet;

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;

const CLASS: &str = "traefik";
/// With the value `false`, an Ingress gets none.
const ANNOTATION: &str = "skiff.dev/acme";
/// Endings for which no public CA issues a certificate.
const PRIVATE_ENDINGS: [&str; 12] = [
    "arpa",
    "corp",
    "example",
    "home",
    "internal",
    "intranet",
    "invalid",
    "lan",
    "local",
    "localdomain",
    "localhost",
    "test",
];

/// A wildcard needs a challenge by DNS.
fn is_public(host: &str) -> bool {
    !host.starts_with('*')
        && host.rsplit_once('.').is_some_and(|(_, ending)| !PRIVATE_ENDINGS.contains(&ending))
}

pub fn is_covered_by(pattern: &str, host: &str) -> bool {
    match pattern.strip_prefix("*.") {
        Some(domain) => host.split_once('.').is_some_and(|(_, parent)| parent == domain),
        None => pattern == host,
    }
}

/// Whether a line of a log has this host, and not only one that ends or begins like it.
pub fn is_named_in(line: &str, host: &str) -> bool {
    let mut words = line.split(|letter: char| !letter.is_ascii_alphanumeric() && !"-.".contains(letter));
    words.any(|word| word.trim_end_matches('.') == host)
}

pub fn is_for_traefik(ingress: &Value) -> bool {
    let class = ingress["spec"]["ingressClassName"].as_str();
    class.or(meta::annotation(ingress, "kubernetes.io/ingress.class")).is_none_or(|class| class == CLASS)
}

pub fn of_ingress(ingress: &Value) -> BTreeSet<&str> {
    let is_declined =
        meta::annotation(ingress, ANNOTATION).is_some_and(|value| value.trim().eq_ignore_ascii_case("false"));
    if !is_for_traefik(ingress) || is_declined {
        return BTreeSet::new();
    }

    // A Secret without hosts serves whichever names its certificate has.
    let own = Vec::from_iter(
        ingress.array_at("/spec/tls").iter().filter(|tls| !tls.str_field("secretName").is_empty()),
    );
    let has_own = |host: &str| {
        let mut lists = own.iter().map(|tls| tls.array_field("hosts"));
        lists.any(|hosts| {
            hosts.is_empty() || hosts.iter().any(|pattern| is_covered_by(pattern.str_or_empty(), host))
        })
    };

    let hosts = ingress.array_at("/spec/rules").iter().map(|rule| rule.str_field("host"));
    hosts.filter(|host| is_public(host) && !has_own(host)).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_error_of_a_subdomain_is_not_that_of_its_parent() {
        let line = r#"ERR Unable to obtain a certificate domains=["shop.example.com"]"#;
        assert_eq!(["shop.example.com", "example.com"].map(|host| is_named_in(line, host)), [true, false]);
    }

    #[test]
    fn only_public_names_without_a_certificate_of_their_own_get_one() {
        let hosts =
            ["a.example.com", "b.own.example.com", "c.example.com", "*.example.com", "nas.lan", "nas", ""];
        let tls = json!([{"hosts": ["*.own.example.com"], "secretName": "s"}, {"hosts": ["c.example.com"]}]);
        let mut ingress =
            json!({"metadata": {}, "spec": {"rules": hosts.map(|host| json!({"host": host})), "tls": tls}});
        assert_eq!(of_ingress(&ingress), ["a.example.com", "c.example.com"].into());

        let mut declined = ingress.clone();
        meta::set_annotation(&mut declined, ANNOTATION, "false");
        ingress["spec"]["ingressClassName"] = "nginx".into();
        assert!(of_ingress(&declined).is_empty() && of_ingress(&ingress).is_empty());
    }
}
