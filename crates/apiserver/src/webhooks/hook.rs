//! Admission webhook configurations, parsed once per change.

use std::sync::Arc;
use std::time::Duration;

use api_machinery::field::{Errors, Path};
use api_machinery::meta;
use cel::conditions::{self, Conditions};
use serde_json::Value;
use small_code::StableSort;

use super::matching::MatchCriteria;
use super::review::Version;
use crate::endpoint::Endpoint;
use crate::references::{items, text};

#[derive(Debug)]
pub struct Hook {
    pub name: String,
    /// The name of its webhook configuration.
    pub configuration: String,
    pub matching: MatchCriteria,
    pub conditions: Conditions,
    /// `failurePolicy: Ignore`.
    pub ignores_failure: bool,
    /// `reinvocationPolicy: IfNeeded`.
    pub reinvoke: bool,
    /// Whether it has no side effects on a dry run.
    pub supports_dry_run: bool,
    pub timeout: Duration,
    /// The first supported `AdmissionReview` version that it accepts.
    pub version: Option<Version>,
    pub endpoint: Endpoint,
}

/// The webhooks in calling order, by configuration name. One that cannot be parsed did not pass validation; it is
/// logged and skipped.
pub fn compile(mut configurations: Vec<Arc<Value>>) -> Vec<Hook> {
    configurations.stable_sort_by(|a, b| meta::name(a).cmp(meta::name(b)));
    let mut hooks = Vec::new();
    for configuration in &configurations {
        for webhook in items(configuration, "webhooks") {
            match Hook::of(meta::name(configuration), webhook) {
                Ok(hook) => hooks.push(hook),
                Err(why) => {
                    let (configuration, webhook) = (meta::name(configuration), text(webhook, "/name"));
                    tracing::error!(configuration, webhook, why, "invalid webhook configuration");
                }
            }
        }
    }
    hooks
}

impl Hook {
    fn of(configuration: &str, webhook: &Value) -> Result<Hook, String> {
        let seconds = webhook["timeoutSeconds"].as_u64().unwrap_or(10).clamp(1, 30);
        let endpoint = Endpoint::of(&webhook["clientConfig"], &format!("?timeout={seconds}s"))?;
        let mut errors = Errors::new();
        let (environment, path_of) = (conditions::environment(), Path::new("matchConditions"));
        let conditions =
            Conditions::compile(&webhook["matchConditions"], &environment, &path_of, &mut errors);
        if let Some(error) = cel::fatal_error(&errors) {
            return Err(error.to_string());
        }
        Ok(Hook {
            name: text(webhook, "/name").to_owned(),
            configuration: configuration.to_owned(),
            matching: MatchCriteria::of(webhook).map_err(|error| error.to_string())?,
            conditions,
            ignores_failure: webhook["failurePolicy"] == "Ignore",
            reinvoke: webhook["reinvocationPolicy"] == "IfNeeded",
            supports_dry_run: matches!(text(webhook, "/sideEffects"), "None" | "NoneOnDryRun"),
            timeout: Duration::from_secs(seconds),
            version: Version::first_of(items(webhook, "admissionReviewVersions").filter_map(Value::as_str)),
            endpoint,
        })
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
        assert_eq!(hooks.iter().map(|hook| &*hook.name).collect::<Vec<_>>(), ["2", "1", "3"]);
    }
}
