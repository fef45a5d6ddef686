//! Admission webhook configurations, parsed once per change.

use std::sync::Arc;
use std::time::Duration;

use api_machinery::field::{Errors, Path};
use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use cel::conditions::{self, Conditions};
use serde_json::Value;
use small_code::StableSort;

use super::matching::MatchCriteria;
use super::review::Version;
use crate::types::endpoint::{ClientConfigError, Endpoint};

#[derive(Debug)]
pub struct Hook {
    pub name: String,
    /// The name of its webhook configuration.
    pub configuration: String,
    pub matching: MatchCriteria,
    /// The match conditions that compile.
    pub conditions: Conditions,
    /// Why another does not. It counts as a condition that fails.
    pub condition_error: Option<String>,
    /// `failurePolicy: Ignore`.
    pub ignores_failure: bool,
    /// `reinvocationPolicy: IfNeeded`.
    pub reinvoke: bool,
    /// Whether it has no side effects on a dry run.
    pub supports_dry_run: bool,
    pub timeout: Duration,
    /// The first supported `AdmissionReview` version that it accepts.
    pub version: Option<Version>,
    /// With an invalid `clientConfig`, every call fails.
    pub endpoint: Result<Endpoint, ClientConfigError>,
}

/// The webhooks in calling order, by configuration name. Another API server may have stored one that is invalid here;
/// its failure policy then decides about the requests that it matches.
pub fn compile(mut configurations: Vec<Arc<Value>>) -> Vec<Hook> {
    configurations.stable_sort_by(|a, b| meta::name(a).cmp(meta::name(b)));
    let mut hooks = Vec::new();
    for configuration in &configurations {
        let webhooks = configuration.array_field("webhooks").iter();
        hooks.extend(webhooks.map(|webhook| Hook::of(meta::name(configuration), webhook)));
    }
    hooks
}

impl Hook {
    fn of(configuration: &str, webhook: &Value) -> Hook {
        let seconds = webhook["timeoutSeconds"].as_u64().unwrap_or(10).clamp(1, 30);
        let endpoint = Endpoint::from_client_config(&webhook["clientConfig"]);

        let mut errors = Errors::new();
        let path = Path::new("matchConditions");
        let conditions =
            Conditions::compile(&webhook["matchConditions"], &conditions::environment(), &path, &mut errors);

        Hook {
            name: webhook.str_field("name").to_owned(),
            configuration: configuration.to_owned(),
            matching: MatchCriteria::of_webhook(webhook),
            conditions,
            condition_error: cel::fatal_error(&errors).map(|error| format!("compilation error: {error}")),
            ignores_failure: webhook["failurePolicy"] == "Ignore",
            reinvoke: webhook["reinvocationPolicy"] == "IfNeeded",
            supports_dry_run: matches!(webhook.str_field("sideEffects"), "None" | "NoneOnDryRun"),
            timeout: Duration::from_secs(seconds),
            version: Version::first_of(
                webhook.array_field("admissionReviewVersions").iter().filter_map(Value::as_str),
            ),
            endpoint,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_first_configuration_by_name_comes_first() {
        let configuration = |name: &str, webhooks: &[&str]| {
            let webhooks: Vec<Value> = webhooks
                .iter()
                .map(|name| json!({"name": name, "clientConfig": {"url": "https://a"}}))
                .collect();
            Arc::new(json!({"metadata": {"name": name}, "webhooks": webhooks}))
        };
        let broken = Arc::new(json!({"metadata": {"name": "a"}, "webhooks": [{"name": "x"}]}));
        let hooks = compile(vec![configuration("c", &["3"]), broken, configuration("b", &["2", "1"])]);
        assert_eq!(hooks.iter().map(|hook| &*hook.name).collect::<Vec<_>>(), ["x", "2", "1", "3"]);
    }
}
