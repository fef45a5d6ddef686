//! The `WWW-Authenticate` header. Pure.

use std::collections::BTreeMap;

/// The scheme and the parameters' names are in lower case.
pub struct Challenge {
    pub scheme: String,
    pub parameters: BTreeMap<String, String>,
}

/// Commas separate both challenges and their parameters. A challenge starts with a word that no `=` follows.
pub fn parse_challenges(header: &str) -> Vec<Challenge> {
    let mut challenges: Vec<Challenge> = Vec::new();
    for item in split_and_unquote(header) {
        let (before, value) = item.split_once('=').unwrap_or((&item, ""));
        let mut words = before.split_whitespace().map(str::to_ascii_lowercase);
        let name = if item.contains('=') { words.next_back() } else { None };

        if let Some(scheme) = words.next() {
            challenges.push(Challenge { scheme, parameters: BTreeMap::new() });
        }
        if let Some(name) = name
            && let Some(challenge) = challenges.last_mut()
        {
            challenge.parameters.insert(name, value.trim().to_owned());
        }
    }
    challenges
}

fn split_and_unquote(header: &str) -> Vec<String> {
    let mut items = Vec::new();
    let mut item = String::new();
    let mut is_quoted = false;
    let mut letters = header.chars();
    while let Some(letter) = letters.next() {
        match letter {
            '"' => is_quoted = !is_quoted,
            '\\' if is_quoted => item.extend(letters.next()),
            ',' if !is_quoted => items.push(std::mem::take(&mut item)),
            _ => item.push(letter),
        }
    }

    items.push(item);
    items
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_may_have_several_challenges_and_quoted_commas() {
        let found = parse_challenges(
            r#"Negotiate, Basic realm="a \"b\"", BEARER Realm="https://t/?a=b",scope="r:a:pull,push", service=s"#,
        );
        assert!(found.iter().map(|challenge| &challenge.scheme).eq(["negotiate", "basic", "bearer"]));
        assert_eq!(found[1].parameters["realm"], r#"a "b""#);
        assert!(found[2].parameters.values().eq(["https://t/?a=b", "r:a:pull,push", "s"]));
    }
}
