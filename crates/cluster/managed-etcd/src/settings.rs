//! The settings that all servers of a cluster must share. Pure.

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use api_machinery::terminal::escape;

/// The effective value of each flag, by its name without dashes.
pub type Settings = BTreeMap<String, String>;

/// Refuses a joining server with other settings than the cluster's. A flag that only one version knows is not compared.
pub fn check(own: &Settings, cluster: &Settings) -> Result<()> {
    let mut differences = Vec::new();
    for (name, value) in own {
        if let Some(theirs) = cluster.get(name)
            && theirs != value
        {
            let here = describe_value(value);
            let there = describe_value(theirs);
            differences.push(format!("--{name} is {here} here and {there} in the cluster"));
        }
    }

    if !differences.is_empty() {
        bail!("all servers need the same settings, but {}", differences.join("; "));
    }
    Ok(())
}

fn describe_value(value: &str) -> String {
    if value.is_empty() { "not set".to_owned() } else { escape(value) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(pairs: &[(&str, &str)]) -> Settings {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn differences_are_named_with_both_values() {
        let cluster = settings(&[("service-cidr", "10.43.0.0/16"), ("disable", "servicelb")]);
        check(&settings(&[("service-cidr", "10.43.0.0/16"), ("newer", "x")]), &cluster).expect("equal");
        let own = settings(&[("service-cidr", "10.43.0.0/16"), ("disable", "")]);
        let error = check(&own, &cluster).expect_err("different").to_string();
        assert!(error.ends_with("--disable is not set here and servicelb in the cluster"), "{error}");
    }
}
