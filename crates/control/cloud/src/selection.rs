//! Which cloud controllers run (`--controllers`), by upstream's names.

/// Every controller's name and its older alias.
const KNOWN: [(&str, &str); 5] = [
    ("cloud-node-controller", "cloud-node"),
    ("cloud-node-lifecycle-controller", "cloud-node-lifecycle"),
    ("node-route-controller", "route"),
    ("service-lb-controller", "service"),
    ("volume-controller", "volume"),
];

/// The controllers that run if the provider supports them; all by default.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selection {
    disabled: Vec<&'static str>,
}

impl Selection {
    /// Parses the flag: `*` enables all, `name` one, and `-name` disables one. The first entry for a controller wins.
    pub fn new(words: &[String]) -> Result<Self, String> {
        let names = |word: &str, (long, short): (&str, &str)| {
            [long, short].contains(&word.strip_prefix('-').unwrap_or(word))
        };
        if let Some(word) =
            words.iter().find(|word| *word != "*" && !KNOWN.iter().any(|known| names(word, *known)))
        {
            return Err(format!("{word:?} is not in the list of known controllers"));
        }
        let is_disabled = |known: &(&str, &str)| match words.iter().find(|word| names(word, *known)) {
            Some(word) => word.starts_with('-'),
            None => !words.iter().any(|word| word == "*"),
        };
        Ok(Self { disabled: KNOWN.into_iter().filter(is_disabled).map(|(name, _)| name).collect() })
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        !self.disabled.contains(&name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_aliases_select_controllers() {
        let running = |list: &str| {
            let selection = Selection::new(&list.split(',').map(str::to_owned).collect::<Vec<_>>());
            selection.map(|selection| KNOWN.map(|(name, _)| selection.has(name)))
        };
        assert_eq!(running("*,-route,node-route-controller"), Ok([true, true, false, true, true]));
        assert_eq!(running("service-lb-controller"), Ok([false, false, false, true, false]));
        assert!(running("weather").expect_err("unknown").contains("weather"));
    }
}
