//! Parses the profiles of a `KubeSchedulerConfiguration` into [`Profile`]s. Invalid and unsupported settings are errors
//! that name their field.
//!
//! Source: the documentation of `kubescheduler.config.k8s.io/v1`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{NodeAffinity, TopologySpreadConstraint};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use small_code::CollectBTree;

use super::{FILTERS, NAME, Plugin, Profile, Profiles, SCORES, Strategy, Weighted, bit};
use crate::constraints::Spread;

const DEVICE_ARGS: [&str; 3] = ["apiVersion", "kind", "filterTimeout"];

/// An invalid or unsupported configuration field.
#[derive(Debug, thiserror::Error)]
#[error("{field}: {problem}")]
pub struct ConfigError {
    field: String,
    problem: String,
}

fn invalid_field(field: impl Display, problem: impl Display) -> ConfigError {
    ConfigError { field: field.to_string(), problem: problem.to_string() }
}

impl ConfigError {
    fn under_field(self, parent: impl Display) -> Self {
        match self.field.as_str() {
            "" => invalid_field(parent, self.problem),
            field => invalid_field(format_args!("{parent}.{field}"), self.problem),
        }
    }
}

/// A `KubeSchedulerProfile`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct ProfileConfiguration {
    scheduler_name: String,
    percentage_of_nodes_to_score: Option<i32>,
    plugins: Plugins,
    plugin_config: Vec<PluginConfig>,
}

/// The configurable extension points. A plugin's pre-filter and pre-score steps follow its filter and score.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct Plugins {
    multi_point: PluginSet,
    pre_filter: PluginSet,
    filter: PluginSet,
    post_filter: PluginSet,
    pre_score: PluginSet,
    score: PluginSet,
    /// The other points, which upstream's `--write-config-to` writes without plugins.
    #[serde(rename = "preEnqueue")]
    _pre_enqueue: NoPlugins,
    #[serde(rename = "queueSort")]
    _queue_sort: NoPlugins,
    #[serde(rename = "reserve")]
    _reserve: NoPlugins,
    #[serde(rename = "permit")]
    _permit: NoPlugins,
    #[serde(rename = "preBind")]
    _pre_bind: NoPlugins,
    #[serde(rename = "bind")]
    _bind: NoPlugins,
    #[serde(rename = "postBind")]
    _post_bind: NoPlugins,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct NoPlugins {}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct PluginSet {
    enabled: Vec<Enabled>,
    disabled: Vec<Disabled>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Enabled {
    name: Plugin,
    #[serde(default)]
    weight: i64,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Disabled {
    name: PluginOrWildcard,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(untagged)]
enum PluginOrWildcard {
    One(Plugin),
    All(Wildcard),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
enum Wildcard {
    #[serde(rename = "*")]
    All,
}

impl PluginSet {
    fn disables(&self, plugin: Plugin) -> bool {
        self.disabled.iter().any(|entry| {
            entry.name == PluginOrWildcard::One(plugin) || entry.name == PluginOrWildcard::All(Wildcard::All)
        })
    }

    fn enables(&self, plugin: Plugin) -> Option<&Enabled> {
        self.enabled.iter().find(|entry| entry.name == plugin)
    }

    fn disabled_by_name(&self, plugin: Plugin) -> bool {
        self.disabled.iter().any(|entry| entry.name == PluginOrWildcard::One(plugin))
            && self.enables(plugin).is_none()
    }

    /// Whether a plugin runs at this extension point. `inherited` applies if the set does not mention it.
    fn runs(&self, plugin: Plugin, inherited: bool) -> bool {
        self.enables(plugin).is_some() || (inherited && !self.disables(plugin))
    }

    /// As [`PluginSet::runs`], for the weight of a score plugin; `None` if it does not run.
    fn weight(&self, plugin: Plugin, inherited: Option<i64>) -> Option<i64> {
        match self.enables(plugin) {
            Some(enabled) => Some(enabled.weight.max(1)),
            None if self.disables(plugin) => None,
            None => inherited,
        }
    }

    /// Checks that every enabled plugin implements the extension point.
    fn validate_enabled(&self, extension_point: &str, implementors: &[Plugin]) -> Result<(), ConfigError> {
        match self.enabled.iter().find(|entry| !implementors.contains(&entry.name)) {
            Some(entry) => Err(invalid_field(
                format_args!("{extension_point}.enabled"),
                format_args!("{:?} does not implement this extension point", entry.name),
            )),
            None => Ok(()),
        }
    }
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct PluginConfig {
    name: Plugin,
    #[serde(default)]
    args: Map<String, Value>,
}

/// Parses `profiles`. An empty list gives the default profile. `percentage` is the `percentageOfNodesToScore` of those
/// without their own.
pub fn profiles(
    configured: &[ProfileConfiguration],
    percentage: Option<i32>,
) -> Result<Profiles, ConfigError> {
    let default = [ProfileConfiguration::default()];
    let configured = if configured.is_empty() { &default[..] } else { configured };

    let mut profiles = BTreeMap::new();
    for (position, configuration) in configured.iter().enumerate() {
        let path = format!("profiles[{position}]");
        let name = match configuration.scheduler_name.as_str() {
            "" if configured.len() == 1 => NAME,
            "" => return Err(invalid_field(format_args!("{path}.schedulerName"), "Required value")),
            name => name,
        };

        let mut profile = configuration.to_profile(name).map_err(|error| error.under_field(&path))?;
        let percentage = configuration.percentage_of_nodes_to_score.or(percentage);
        profile.percentage_to_score = percentage.and_then(|part| usize::try_from(part).ok()).unwrap_or(0);

        if profiles.insert(name.to_owned(), Arc::new(profile)).is_some() {
            return Err(invalid_field(
                format_args!("{path}.schedulerName"),
                format_args!("Duplicate value: {name:?}"),
            ));
        }
    }
    Ok(Profiles(profiles))
}

impl ProfileConfiguration {
    fn to_profile(&self, name: &str) -> Result<Profile, ConfigError> {
        if self.percentage_of_nodes_to_score.is_some_and(|part| !(0..=100).contains(&part)) {
            return Err(invalid_field("percentageOfNodesToScore", "not in valid range [0-100]"));
        }

        let mut profile = Profile::new(name);
        self.plugins.apply_to(&mut profile).map_err(|error| error.under_field("plugins"))?;

        let mut seen = BTreeSet::new();
        for (position, plugin_config) in self.plugin_config.iter().enumerate() {
            let path = format!("pluginConfig[{position}]");
            if !seen.insert(plugin_config.name) {
                return Err(invalid_field(
                    format_args!("{path}.name"),
                    format_args!("Duplicate value: {:?}", plugin_config.name),
                ));
            }
            plugin_config
                .apply_to(&mut profile)
                .map_err(|error| error.under_field(format_args!("{path}.args")))?;
        }
        Ok(profile)
    }
}

impl Plugins {
    /// A specific extension point overrides `multiPoint`.
    fn apply_to(&self, profile: &mut Profile) -> Result<(), ConfigError> {
        profile.filters = 0;
        for filter in FILTERS {
            if self.filter.runs(filter, self.multi_point.runs(filter, true)) {
                profile.filters |= bit(filter);
            }
        }

        let preemption = Plugin::DefaultPreemption;
        profile.preempts = self.post_filter.runs(preemption, self.multi_point.runs(preemption, true));

        profile.weights.clear();
        for (plugin, default_weight) in SCORES {
            let inherited = self.multi_point.weight(plugin, Some(default_weight));
            if let Some(weight) = self.score.weight(plugin, inherited) {
                profile.weights.insert(plugin, weight);
            }
        }

        self.validate(profile)
    }

    /// Rejects settings that would be ignored or would not do what they say.
    fn validate(&self, profile: &Profile) -> Result<(), ConfigError> {
        let fixed = [Plugin::PrioritySort, Plugin::DefaultBinder, Plugin::SchedulingGates];
        if let Some(plugin) = fixed.into_iter().find(|plugin| self.multi_point.disabled_by_name(*plugin)) {
            return Err(invalid_field(
                "multiPoint.disabled",
                format_args!("{plugin:?} cannot be disabled in this scheduler"),
            ));
        }

        self.filter.validate_enabled("filter", &FILTERS)?;
        self.score.validate_enabled("score", &SCORES.map(|(plugin, _)| plugin))?;
        self.post_filter.validate_enabled("postFilter", &[Plugin::DefaultPreemption])?;

        // The plugins that are exempt below are newer than configurations that disable `*` and list all others.
        let dependent = FILTERS.into_iter().find(|entry| {
            *entry != Plugin::NodeDeclaredFeatures
                && !self.pre_filter.runs(*entry, true)
                && profile.has_filter(*entry)
        });
        if let Some(filter) = dependent {
            return Err(invalid_field(
                "preFilter.disabled",
                format_args!("required by the filter plugin {filter:?}"),
            ));
        }

        let dependent = SCORES.into_iter().find(|(entry, _)| {
            !matches!(entry, Plugin::DynamicResources | Plugin::VolumeBinding)
                && !self.pre_score.runs(*entry, true)
                && profile.weight(*entry) > 0
        });
        if let Some((score, _)) = dependent {
            return Err(invalid_field(
                "preScore.disabled",
                format_args!("required by the score plugin {score:?}"),
            ));
        }
        Ok(())
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct FitArgs {
    ignored_resources: Vec<String>,
    ignored_resource_groups: Vec<String>,
    scoring_strategy: ScoringStrategy,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct ScoringStrategy {
    #[serde(rename = "type")]
    kind: StrategyType,
    resources: Vec<Resource>,
    requested_to_capacity_ratio: Option<Ratio>,
}

#[derive(Clone, Copy, Debug, Default, Deserialize)]
enum StrategyType {
    #[default]
    LeastAllocated,
    MostAllocated,
    RequestedToCapacityRatio,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Resource {
    name: String,
    #[serde(default = "default_resource_weight")]
    weight: i64,
}

fn default_resource_weight() -> i64 {
    1
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Ratio {
    shape: Vec<Point>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Point {
    utilization: i64,
    score: i64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct BalancedArgs {
    resources: Vec<Resource>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct SpreadArgs {
    default_constraints: Vec<TopologySpreadConstraint>,
    defaulting_type: Defaulting,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
enum Defaulting {
    #[default]
    System,
    List,
}

#[derive(Debug, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct InterPodAffinityArgs {
    hard_pod_affinity_weight: i64,
    ignore_preferred_terms_of_existing_pods: bool,
}

impl Default for InterPodAffinityArgs {
    fn default() -> Self {
        Self { hard_pod_affinity_weight: 1, ignore_preferred_terms_of_existing_pods: false }
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct NodeAffinityArgs {
    added_affinity: Option<NodeAffinity>,
}

#[derive(Debug, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct PreemptionArgs {
    min_candidate_nodes_percentage: usize,
    min_candidate_nodes_absolute: usize,
}

impl Default for PreemptionArgs {
    fn default() -> Self {
        Self { min_candidate_nodes_percentage: 10, min_candidate_nodes_absolute: 100 }
    }
}

#[derive(Debug, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct VolumeBindingArgs {
    bind_timeout_seconds: u64,
    shape: Vec<Point>,
}

impl Default for VolumeBindingArgs {
    fn default() -> Self {
        Self { bind_timeout_seconds: 600, shape: Vec::new() }
    }
}

impl PluginConfig {
    /// The plugin's arguments, ignoring `apiVersion` and `kind`.
    fn args<T: DeserializeOwned>(&self) -> Result<T, ConfigError> {
        let mut args = self.args.clone();
        args.remove("apiVersion");
        if let Some(kind) = args.remove("kind").filter(|kind| *kind != format!("{:?}Args", self.name)) {
            return Err(invalid_field("kind", format_args!("{kind} is not {:?}Args", self.name)));
        }

        serde_json::from_value(Value::Object(args)).map_err(|error| invalid_field("", error))
    }

    fn apply_to(&self, profile: &mut Profile) -> Result<(), ConfigError> {
        match self.name {
            Plugin::NodeResourcesFit => apply_fit_args(self.args()?, profile),
            Plugin::NodeResourcesBalancedAllocation => apply_balanced_args(self.args()?, profile),
            Plugin::PodTopologySpread => apply_spread_args(self.args()?, profile),
            Plugin::InterPodAffinity => apply_inter_pod_args(self.args()?, profile),
            Plugin::NodeAffinity => {
                profile.added_affinity = self.args::<NodeAffinityArgs>()?.added_affinity;
                Ok(())
            }
            Plugin::DefaultPreemption => apply_preemption_args(self.args()?, profile),
            Plugin::VolumeBinding => apply_volume_binding_args(self.args()?, profile),
            // The field table warns of its one argument, which has no effect.
            Plugin::DynamicResources if self.args.keys().all(|key| DEVICE_ARGS.contains(&key.as_str())) => {
                Ok(())
            }
            plugin => Err(invalid_field("", format_args!("{plugin:?} takes no arguments in this scheduler"))),
        }
    }
}

fn apply_balanced_args(args: BalancedArgs, profile: &mut Profile) -> Result<(), ConfigError> {
    let weighted = parse_weighted_resources("resources", args.resources)?;
    if !weighted.is_empty() {
        profile.balanced = weighted.into_iter().map(|entry| entry.resource).collect();
    }
    Ok(())
}

fn apply_inter_pod_args(args: InterPodAffinityArgs, profile: &mut Profile) -> Result<(), ConfigError> {
    if !(0..=100).contains(&args.hard_pod_affinity_weight) {
        return Err(invalid_field("hardPodAffinityWeight", "not in valid range [0-100]"));
    }

    profile.hard_affinity_weight = args.hard_pod_affinity_weight;
    profile.ignores_preferred = args.ignore_preferred_terms_of_existing_pods;
    Ok(())
}

fn apply_preemption_args(args: PreemptionArgs, profile: &mut Profile) -> Result<(), ConfigError> {
    if args.min_candidate_nodes_percentage > 100 {
        return Err(invalid_field("minCandidateNodesPercentage", "not in valid range [0, 100]"));
    }
    if args.min_candidate_nodes_percentage == 0 && args.min_candidate_nodes_absolute == 0 {
        return Err(invalid_field("minCandidateNodesAbsolute", "both cannot be zero"));
    }

    profile.min_candidate_percentage = args.min_candidate_nodes_percentage;
    profile.min_candidates = args.min_candidate_nodes_absolute;
    Ok(())
}

fn apply_volume_binding_args(args: VolumeBindingArgs, profile: &mut Profile) -> Result<(), ConfigError> {
    profile.bind_timeout = Duration::from_secs(args.bind_timeout_seconds);
    if !args.shape.is_empty() {
        profile.storage_shape = parse_shape(args.shape)?;
    }
    Ok(())
}

fn parse_weighted_resources(field: &str, resources: Vec<Resource>) -> Result<Vec<Weighted>, ConfigError> {
    let mut weighted = Vec::new();
    for (position, Resource { name, weight }) in resources.into_iter().enumerate() {
        if !(1..=100).contains(&weight) {
            let problem =
                format!("Invalid value: {weight}: resource weight of {name} not in valid range [1, 100]");
            return Err(invalid_field(format_args!("{field}[{position}].weight"), problem));
        }
        weighted.push(Weighted { resource: name, weight });
    }
    Ok(weighted)
}

fn apply_fit_args(args: FitArgs, profile: &mut Profile) -> Result<(), ConfigError> {
    let groups = args.ignored_resource_groups.iter();
    if let Some(group) = groups.clone().find(|group| group.contains('/')) {
        let problem = format!("Invalid value: {group:?}: resource group name can't contain '/'");
        return Err(invalid_field("ignoredResourceGroups", problem));
    }

    profile.ignored = groups
        .map(|group| format!("{group}/*"))
        .chain(args.ignored_resources.iter().cloned())
        .collect_btree();

    let strategy = args.scoring_strategy;
    let resources = parse_weighted_resources("scoringStrategy.resources", strategy.resources)?;
    if !resources.is_empty() {
        profile.resources = resources;
    }

    profile.strategy = match strategy.kind {
        StrategyType::LeastAllocated => Strategy::LeastAllocated,
        StrategyType::MostAllocated => Strategy::MostAllocated,
        StrategyType::RequestedToCapacityRatio => {
            parse_shape(strategy.requested_to_capacity_ratio.unwrap_or_default().shape)
                .map(Strategy::Ratio)
                .map_err(|error| error.under_field("scoringStrategy.requestedToCapacityRatio"))?
        }
    };
    Ok(())
}

fn parse_shape(points: Vec<Point>) -> Result<Vec<(i64, i64)>, ConfigError> {
    if points.is_empty() {
        return Err(invalid_field("shape", "Required value: at least one point must be specified"));
    }

    let mut before = None;
    for (position, point) in points.iter().enumerate() {
        let field = |name: &str| format!("shape[{position}].{name}");
        if !(0..=100).contains(&point.utilization) {
            return Err(invalid_field(field("utilization"), "not in valid range [0-100]"));
        }
        if !(0..=10).contains(&point.score) {
            return Err(invalid_field(field("score"), "not in valid range [0-10]"));
        }
        if before.replace(point.utilization).is_some_and(|before| before >= point.utilization) {
            return Err(invalid_field(
                field("utilization"),
                "utilization values must be sorted in increasing order",
            ));
        }
    }

    // Configured scores end at 10 (upstream's `MaxCustomPriorityScore`), and those of nodes at 100.
    Ok(points.iter().map(|point| (point.utilization, point.score * 10)).collect())
}

fn apply_spread_args(args: SpreadArgs, profile: &mut Profile) -> Result<(), ConfigError> {
    if args.defaulting_type == Defaulting::System {
        if !args.default_constraints.is_empty() {
            let problem = "when .defaultingType is System, default constraints must be empty";
            return Err(invalid_field("defaultConstraints", problem));
        }
        return Ok(());
    }

    for (position, constraint) in args.default_constraints.iter().enumerate() {
        let field = |name: &str| format!("defaultConstraints[{position}].{name}");
        if constraint.label_selector.is_some() {
            let problem = "Forbidden: constraint must not define a selector, as they deduced for each pod";
            return Err(invalid_field(field("labelSelector"), problem));
        }
        if constraint.max_skew < 1 {
            return Err(invalid_field(field("maxSkew"), "must be greater than zero"));
        }
        if constraint.topology_key.is_empty() {
            return Err(invalid_field(field("topologyKey"), "Required value: can not be empty"));
        }
        if !["DoNotSchedule", "ScheduleAnyway"].contains(&constraint.when_unsatisfiable.as_str()) {
            return Err(invalid_field(field("whenUnsatisfiable"), "must be DoNotSchedule or ScheduleAnyway"));
        }
    }

    let (hard, soft) =
        args.default_constraints.iter().partition::<Vec<_>, _>(|constraint| Spread::is_required(constraint));
    profile.spread = hard.into_iter().map(Spread::by_default).collect();
    profile.soft_spread = soft.into_iter().map(Spread::by_default).collect();
    Ok(())
}
