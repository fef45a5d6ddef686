//! Which cloud controllers run (`--controllers`), by upstream's names.

/// Every controller's name and its older alias.
const KNOWN: [(&str, &str); 5] = [
    ("cloud-node-controller", "cloud-node"),
    ("cloud-node-lifecycle-controller", "cloud-node-lifecycle"),
    ("node-route-controller", "route"),
    ("service-lb-controller", "service"),
    ("volume-controller", "volume"),
];

/// The name of the controller that an entry enables or disables.
fn controller_of(entry: &str) -> Option<&'static str> {
    let given = entry.strip_prefix('-').unwrap_or(entry);
    let (name, _) = KNOWN.into_iter().find(|&(name, alias)| given == name || given == alias)?;
    Some(name)
}

/// The controllers that run if the provider supports them; all by default.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selection {
    disabled: Vec<&'static str>,
}

impl Selection {
    /// Parses the flag: `*` enables all, `name` one, and `-name` disables one. The first entry for a controller wins.
    pub fn new(entries: &[String]) -> anyhow::Result<Self> {
        for entry in entries {
            if entry != "*" && controller_of(entry).is_none() {
                anyhow::bail!("{entry:?} is not in the list of known controllers");
            }
        }

        let enables_all = entries.iter().any(|entry| entry == "*");
        let mut disabled = Vec::new();
        for (name, _) in KNOWN {
            let is_enabled = match entries.iter().find(|entry| controller_of(entry) == Some(name)) {
                Some(entry) => !entry.starts_with('-'),
                None => enables_all,
            };
            if !is_enabled {
                disabled.push(name);
            }
        }
        Ok(Self { disabled })
    }

    pub(crate) fn is_enabled(&self, name: &str) -> bool {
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
            selection
                .map(|selection| KNOWN.map(|(name, _)| selection.is_enabled(name)))
                .map_err(|error| error.to_string())
        };
        assert_eq!(running("*,-route,node-route-controller"), Ok([true, true, false, true, true]));
        assert_eq!(running("service-lb-controller"), Ok([false, false, false, true, false]));
        assert!(running("weather").expect_err("unknown").contains("weather"));
    }
}
