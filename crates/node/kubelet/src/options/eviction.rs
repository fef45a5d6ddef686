//! Eviction thresholds, resource reservations and image garbage collection, from flags and the configuration file.
//! Errors name the file's field.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use api_machinery::duration::parse_setting;
use clap::Args;
use pod_rules::eviction::{EvictionFields, EvictionSettings};
use small_code::CollectBTree;

use super::config_file::KubeletConfiguration;
use super::values::{parse_duration_field, parse_optional_duration};
use crate::config::image_gc::ImageSettings;

/// A name and a value, as in `memory.available<100Mi`.
type Pair = (String, String);

/// The eviction, reservation and image garbage collection flags.
#[derive(Args, Clone, Debug, Default)]
pub struct EvictionFlags {
    /// Thresholds that evict pods at once, such as memory.available<100Mi,nodefs.available<10%
    #[arg(long, value_delimiter = ',', num_args = 0..=1, value_parser = parse_threshold)]
    pub eviction_hard: Option<Vec<Pair>>,
    /// Thresholds that evict pods after a grace period
    #[arg(long, value_delimiter = ',', num_args = 0..=1, value_parser = parse_threshold)]
    pub eviction_soft: Option<Vec<Pair>>,
    /// Grace periods of the soft thresholds, such as memory.available=1m30s
    #[arg(long, value_delimiter = ',', num_args = 0..=1, value_parser = parse_assignment)]
    pub eviction_soft_grace_period: Option<Vec<Pair>>,
    /// Amounts to reclaim beyond a threshold once it is met, such as nodefs.available=500Mi
    #[arg(long, value_delimiter = ',', num_args = 0..=1, value_parser = parse_assignment)]
    pub eviction_minimum_reclaim: Option<Vec<Pair>>,
    /// How long a pressure condition stays after its threshold is no longer met
    #[arg(long, value_parser = parse_setting)]
    pub eviction_pressure_transition_period: Option<Duration>,
    /// Maximum termination grace period of a soft eviction, in seconds
    #[arg(long)]
    pub eviction_max_pod_grace_period: Option<u32>,
    /// Disk usage percentage at which unused images are removed
    #[arg(long)]
    pub image_gc_high_threshold: Option<u8>,
    /// Disk usage percentage that image garbage collection frees down to
    #[arg(long)]
    pub image_gc_low_threshold: Option<u8>,
    /// Minimum age of an image before it can be garbage collected
    #[arg(long, value_parser = parse_setting)]
    pub minimum_image_ttl_duration: Option<Duration>,
    /// Sandbox image to exclude from garbage collection; the runtime's configuration selects the one in use
    #[arg(long)]
    pub pod_infra_container_image: Option<String>,
    /// Resources reserved for the kubelet and the runtime, such as cpu=200m,memory=500Mi,ephemeral-storage=1Gi,pid=1000
    #[arg(long, value_delimiter = ',', num_args = 0..=1, value_parser = parse_assignment)]
    pub kube_reserved: Option<Vec<Pair>>,
    /// Resources reserved for the rest of the system
    #[arg(long, value_delimiter = ',', num_args = 0..=1, value_parser = parse_assignment)]
    pub system_reserved: Option<Vec<Pair>>,
}

impl EvictionFlags {
    /// Applies the settings. A flag overrides the file.
    pub fn apply(&self, file: &KubeletConfiguration, config: &mut crate::Config) -> Result<()> {
        config.pressure = self.eviction_settings(file)?;
        config.images = self.image_gc_settings(file, &config.images)?;

        let kube = flag_or_file(&self.kube_reserved, &file.kube_reserved);
        let system = flag_or_file(&self.system_reserved, &file.system_reserved);
        super::reservations::apply(file, &kube, &system, config)
    }

    fn eviction_settings(&self, file: &KubeletConfiguration) -> Result<EvictionSettings> {
        let mut soft_grace = BTreeMap::new();
        for (signal, text) in flag_or_file(&self.eviction_soft_grace_period, &file.eviction_soft_grace_period)
        {
            soft_grace.insert(signal, parse_duration_field("evictionSoftGracePeriod", &text)?);
        }

        let hard = self.eviction_hard.as_ref().map(|pairs| pairs.iter().cloned().collect_btree());
        let mut settings = EvictionSettings::new(&EvictionFields {
            hard: hard.or_else(|| file.eviction_hard.clone()),
            soft: flag_or_file(&self.eviction_soft, &file.eviction_soft),
            soft_grace,
            minimum_reclaim: flag_or_file(&self.eviction_minimum_reclaim, &file.eviction_minimum_reclaim),
            merge_defaults: file.merge_default_eviction_settings
                || (file.extends_default_thresholds && self.eviction_hard.is_none()),
            allocatable_unenforced: file
                .enforce_node_allocatable
                .as_ref()
                .is_some_and(|levels| levels.iter().all(|level| level.trim() != "pods")),
            is_in_agent: file.is_in_agent,
        })?;

        for signal in settings.thresholds.iter().map(|threshold| threshold.signal.name()) {
            if signal.starts_with("containerfs.") {
                tracing::warn!(
                    "the eviction threshold for {signal} is ignored: those for nodefs and imagefs apply"
                );
            }
        }

        // Zero selects the default in the file only.
        let file_transition = parse_optional_duration(
            "evictionPressureTransitionPeriod",
            &file.eviction_pressure_transition_period,
        )?
        .filter(|period| !period.is_zero());
        if let Some(transition) = self.eviction_pressure_transition_period.or(file_transition) {
            settings.transition = transition;
        }

        let max_grace_seconds = self.eviction_max_pod_grace_period.or(file.eviction_max_pod_grace_period);
        settings.max_pod_grace = Duration::from_secs(u64::from(max_grace_seconds.unwrap_or(0)));
        Ok(settings)
    }

    fn image_gc_settings(
        &self,
        file: &KubeletConfiguration,
        defaults: &ImageSettings,
    ) -> Result<ImageSettings> {
        let high =
            self.image_gc_high_threshold.or(file.image_gc_high_threshold_percent).unwrap_or(defaults.high);
        let low = self.image_gc_low_threshold.or(file.image_gc_low_threshold_percent).unwrap_or(defaults.low);
        for (field, percent) in [("imageGCHighThresholdPercent", high), ("imageGCLowThresholdPercent", low)] {
            if percent > 100 {
                bail!("{field}: {percent} must be between 0 and 100, inclusive");
            }
        }
        if low >= high {
            bail!("imageGCLowThresholdPercent: {low} must be less than imageGCHighThresholdPercent {high}");
        }

        let file_minimum_age = parse_optional_duration("imageMinimumGCAge", &file.image_minimum_gc_age)?
            .filter(|age| !age.is_zero());
        let maximum_age = parse_optional_duration("imageMaximumGCAge", &file.image_maximum_gc_age)?
            .unwrap_or(defaults.maximum_age);
        let minimum_age =
            self.minimum_image_ttl_duration.or(file_minimum_age).unwrap_or(defaults.minimum_age);
        if !maximum_age.is_zero() && maximum_age <= minimum_age {
            bail!("imageMaximumGCAge: must be greater than imageMinimumGCAge");
        }

        let sandbox = self.pod_infra_container_image.clone();
        Ok(ImageSettings { high, low, minimum_age, maximum_age, sandbox, ..*defaults })
    }
}

pub(super) fn flag_or_file(
    flag: &Option<Vec<Pair>>,
    file: &BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    match flag {
        Some(pairs) => pairs.iter().cloned().collect_btree(),
        None => file.clone(),
    }
}

/// `signal<amount`
fn parse_threshold(text: &str) -> Result<(String, String)> {
    split_pair(text, '<')
}

/// `name=value`
pub(super) fn parse_assignment(text: &str) -> Result<(String, String)> {
    split_pair(text, '=')
}

fn split_pair(text: &str, separator: char) -> Result<(String, String)> {
    let (name, value) = text
        .split_once(separator)
        .ok_or_else(|| anyhow!("{text:?} is not of the form name{separator}value"))?;
    Ok((name.trim().to_owned(), value.trim().to_owned()))
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use pod_rules::eviction::Signal;

    use super::*;

    #[derive(Parser)]
    struct Only {
        #[command(flatten)]
        flags: EvictionFlags,
    }

    fn config(line: &str, file: &str) -> Result<crate::Config> {
        let flags = Only::try_parse_from(format!("kubelet {line}").split_whitespace())?.flags;
        let head = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n";
        let mut config = crate::Config::new("n", "/d");
        flags.apply(&KubeletConfiguration::parse(&format!("{head}{file}"))?, &mut config)?;
        Ok(config)
    }

    #[test]
    fn flags_override_the_file_and_the_file_the_defaults() {
        assert_eq!(config("", "").expect("sound").pressure, EvictionSettings::default());
        let file = "evictionHard: {memory.available: 1Gi, nodefs.available: 10%}\n\
                    evictionSoft: {pid.available: 10%}\nevictionSoftGracePeriod: {pid.available: 1m30s}\n\
                    evictionPressureTransitionPeriod: 30s\nevictionMaxPodGracePeriod: 7\n\
                    kubeReserved: {cpu: 100m, memory: 1Gi}\nsystemReserved: {cpu: 150m}\n\
                    imageGCHighThresholdPercent: 90\nimageMaximumGCAge: 24h\n";
        let found = config("", file).expect("sound");
        let kept = |config: &crate::Config| {
            config.pressure.hard_threshold_reservation(Signal::MemoryAvailable, 1 << 40)
        };
        assert_eq!(kept(&found), 1 << 30);
        assert_eq!((found.pressure.transition.as_secs(), found.pressure.max_pod_grace.as_secs()), (30, 7));
        assert_eq!((found.reserved.cpu_millis, found.reserved.memory), (250, 1 << 30));
        assert_eq!(
            (found.images.high, found.images.low, found.images.maximum_age.as_secs()),
            (90, 80, 86400)
        );
        let line =
            "--eviction-hard memory.available<2Gi --system-reserved cpu=1 --image-gc-high-threshold 95";
        let found = config(line, file).expect("sound");
        assert_eq!((kept(&found), found.reserved.cpu_millis, found.images.high), (2 << 30, 1100, 95));
        let found = config("--eviction-pressure-transition-period 0s", file).expect("valid");
        assert_eq!(found.pressure.transition, Duration::ZERO);
    }

    #[test]
    fn invalid_settings_are_refused_by_name() {
        for (line, file, message) in [
            ("--eviction-hard memory.free<1Gi", "", "evictionHard: unsupported eviction signal memory.free"),
            ("", "evictionHard: {memory.available: lots}", "evictionHard: memory.available"),
            ("", "evictionSoft: {memory.available: 1Gi}", "evictionSoftGracePeriod: grace period must be"),
            ("", "evictionSoftGracePeriod: {memory.available: soon}", "evictionSoftGracePeriod"),
            ("", "evictionPressureTransitionPeriod: soon", "evictionPressureTransitionPeriod"),
            ("--image-gc-low-threshold 90", "", "imageGCLowThresholdPercent: 90 must be less than"),
            ("", "imageGCHighThresholdPercent: 101", "imageGCHighThresholdPercent: 101 must be between"),
            ("", "imageMaximumGCAge: 1m", "imageMaximumGCAge"),
            ("--kube-reserved gpu=1", "", "kubeReserved: cannot reserve \"gpu\" resource"),
            ("", "systemReserved: {memory: -1Gi}", "systemReserved: resource quantity"),
            ("--eviction-hard memory.available", "", "--eviction-hard"),
        ] {
            let error = format!("{:#}", config(line, file).expect_err(message));
            assert!(error.contains(message), "{line} {file}: {error}");
        }
    }
}
