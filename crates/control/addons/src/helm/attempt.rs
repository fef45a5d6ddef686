//! Builds the Job of one run of Helm. Pure.
//!
//! Viewers of the Job's namespace can read it, and every node can read its pod. So values and credentials are only referred to.

use anyhow::Result;
use api_machinery::meta;
use api_machinery::patch::merge;
use pod_rules::helm::CHART_KEY;
use serde_json::{Value, json};

use super::Config;
use super::chart::{id_of, key_of, service_account, setting};
use super::inputs::{ARGUMENTS_FILE, DIRECTORY, Inputs, REGISTRY_FILE, REPOSITORIES_FILE};
use super::placement::TrustedNodes;
use super::plan::Operation;
use super::release::{CHART_LABEL, Location, REVISION_LABEL};
use crate::crds::parse_table;

pub(super) const RELEASE_HASH: &str = "skiff.dev/release-hash";
pub(super) const SETTINGS_HASH: &str = "skiff.dev/settings-hash";
pub(super) const ATTEMPT: &str = "skiff.dev/attempt";
/// The variable that leads run.sh to the arguments with values.
const PRIVATE_ARGUMENTS: &str = "PRIVATE_ARGUMENTS";

/// A run of Helm that is about to start.
pub(super) struct Attempt<'a> {
    pub chart: &'a Value,
    pub inputs: &'a Inputs,
    pub location: &'a Location,
    pub operation: Operation,
    pub number: u32,
    /// The revision that Helm will create.
    pub revision: u32,
    pub settings_hash: &'a str,
    /// `None` if Helm runs as a ServiceAccount of the chart's namespace, which any node may.
    pub trusted_nodes: Option<&'a TrustedNodes>,
}

/// The kubelet would expand `$(NAME)`, and halve `$$`.
fn literal(text: &str) -> Value {
    text.replace('$', "$$").into()
}

pub(super) fn variable(name: &str, value: &str) -> Value {
    json!({"name": name, "value": literal(value)})
}

impl Attempt<'_> {
    pub fn is_bootstrap(&self) -> bool {
        self.chart["spec"]["bootstrap"] == true && service_account(self.chart).is_none()
    }

    fn timeout(&self) -> &str {
        setting(self.chart, "timeout").unwrap_or("300s")
    }

    fn arguments(&self) -> Value {
        let timeout = format!("--timeout={}", self.timeout());
        let label = format!(
            "--labels={REVISION_LABEL}={},{CHART_LABEL}={}",
            self.revision,
            id_of(&key_of(self.chart))
        );
        let mut arguments = match self.operation {
            // This reuses the name of a failed release, and deletes nothing.
            Operation::Install | Operation::Reinstall => vec!["install", "--replace", &label],
            // Without this flag, an upgrade that has no values keeps the previous ones.
            Operation::Upgrade => vec!["upgrade", "--reset-values", &label],
            Operation::Uninstall => vec!["uninstall", "--wait"],
        };

        arguments.extend(self.inputs.flags.iter().map(String::as_str));
        arguments.extend([&timeout, "--", meta::name(self.chart)]);
        if self.operation != Operation::Uninstall {
            arguments.extend(self.inputs.public_source());
        }
        arguments.into_iter().map(literal).collect()
    }

    pub fn environment(&self) -> Vec<Value> {
        let mut environment = vec![
            variable("HOME", "/tmp"),
            variable("HELM_NAMESPACE", &self.location.namespace),
            variable("HELM_DRIVER", &self.location.driver),
            variable("HELM_REPOSITORY_CONFIG", &format!("{DIRECTORY}/{REPOSITORIES_FILE}")),
            variable("HELM_REGISTRY_CONFIG", &format!("{DIRECTORY}/{REGISTRY_FILE}")),
            variable(PRIVATE_ARGUMENTS, &format!("{DIRECTORY}/{ARGUMENTS_FILE}")),
        ];
        if self.operation == Operation::Reinstall {
            environment.push(variable("UNINSTALL_FIRST", meta::name(self.chart)));
            environment.push(variable("TIMEOUT", self.timeout()));
        }
        environment
    }

    /// The Job, without its name and its references to other objects.
    pub fn job(&self, config: &Config) -> Result<Value> {
        let parts = parse_table(include_str!("job.yaml"))?;
        let spec = &self.chart["spec"];
        let mut job = parts["job"].clone();
        meta::set_annotation(&mut job, CHART_KEY, &key_of(self.chart).to_string());
        meta::set_annotation(&mut job, RELEASE_HASH, &self.inputs.release_hash);
        meta::set_annotation(&mut job, SETTINGS_HASH, self.settings_hash);
        meta::set_annotation(&mut job, ATTEMPT, &self.number.to_string());

        let pod = &mut job["spec"]["template"]["spec"];
        if self.is_bootstrap() {
            *pod = merge::apply(pod, &parts["bootstrap"]);
        }
        if let Some(nodes) = self.trusted_nodes {
            pod["priorityClassName"] = "system-cluster-critical".into();
            nodes.confine(pod);
        }
        if let Some(context) = spec.get("podSecurityContext") {
            pod["securityContext"] = context.clone();
        }

        let container = &mut pod["containers"][0];
        container["image"] = setting(self.chart, "jobImage").unwrap_or(&config.job_image).into();
        container["command"] = ["sh", "-c", include_str!("run.sh"), "helm-job"].as_slice().into();
        container["args"] = self.arguments();
        if let Some(context) = spec.get("securityContext") {
            container["securityContext"] = context.clone();
        }
        Ok(job)
    }
}
