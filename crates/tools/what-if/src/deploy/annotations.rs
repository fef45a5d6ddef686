//! The annotations of Helm, Argo CD and Flux that are simulated, or have no effect on a rollout. Any other could change it.

use std::collections::BTreeMap;

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;
use why::{Quoted, Text, text};

use crate::finding::Subject;

/// The annotations with one prefix.
pub struct Vocabulary {
    pub prefix: &'static str,
    ignores_case: bool,
    /// Each name with the entries that its list may have.
    known: &'static [(&'static str, &'static [&'static str])],
}

const ANY: &[&str] = &[];

pub const HELM: Vocabulary = Vocabulary {
    prefix: "helm.sh/",
    ignores_case: true,
    known: &[
        ("chart", ANY),
        (
            "hook",
            &[
                "pre-install",
                "post-install",
                "pre-upgrade",
                "post-upgrade",
                "pre-delete",
                "post-delete",
                "pre-rollback",
                "post-rollback",
                "test",
                "test-success",
            ],
        ),
        ("hook-delete-policy", &["before-hook-creation", "hook-succeeded", "hook-failed"]),
        ("hook-output-log-policy", ANY),
        ("hook-weight", ANY),
        ("resource-policy", ANY),
    ],
};

pub const ARGO: Vocabulary = Vocabulary {
    prefix: "argocd.argoproj.io/",
    ignores_case: false,
    known: &[
        ("compare-options", &["IgnoreExtraneous", "ServerSideDiff=true", "IncludeMutationWebhook=true"]),
        ("hook", &["PreSync", "Sync", "PostSync", "SyncFail", "Skip", "PreDelete", "PostDelete"]),
        ("hook-delete-policy", &["BeforeHookCreation", "HookSucceeded", "HookFailed"]),
        ("ignore-healthcheck", ANY),
        ("ignore-resource-updates", ANY),
        ("installation-id", ANY),
        ("manifest-generate-paths", ANY),
        ("sync-options", ARGO_OPTIONS),
        ("sync-wave", ANY),
        ("tracking-id", ANY),
    ],
};

/// The sync options of an object or an Application.
pub const ARGO_OPTIONS: &[&str] = &[
    "ApplyOutOfSyncOnly=false",
    "ApplyOutOfSyncOnly=true",
    "CreateNamespace=false",
    "CreateNamespace=true",
    "Delete=confirm",
    "Delete=false",
    "FailOnSharedResource=true",
    "Force=false",
    "Force=true",
    "Prune=confirm",
    "Prune=false",
    "Prune=true",
    "PruneLast=true",
    "PrunePropagationPolicy=background",
    "PrunePropagationPolicy=foreground",
    "Replace=false",
    "Replace=true",
    "RespectIgnoreDifferences=true",
    "ServerSideApply=false",
    "ServerSideApply=true",
    "SkipDryRunOnMissingResource=true",
    "SkipHealthCheck=true",
    "Validate=false",
    "Validate=true",
];

const SWITCH: &[&str] = &["enabled", "disabled"];

pub const FLUX: Vocabulary = Vocabulary {
    prefix: "kustomize.toolkit.fluxcd.io/",
    ignores_case: true,
    known: &[
        ("checksum", ANY),
        ("force", SWITCH),
        ("prune", SWITCH),
        ("reconcile", SWITCH),
        ("ssa", &["Override", "Merge", "IfNotPresent", "Ignore"]),
        ("substitute", SWITCH),
    ],
};

pub const FLUX_HELM: Vocabulary = Vocabulary {
    prefix: "helm.toolkit.fluxcd.io/",
    ignores_case: true,
    known: &[("driftDetection", SWITCH)],
};

impl Vocabulary {
    /// One message for each annotation that is not known, with the first object that has it.
    pub fn unknowns(&self, objects: &[Value]) -> Vec<Text> {
        let mut unknowns = BTreeMap::new();
        for object in objects {
            for (key, value) in meta::annotations(object).into_iter().flatten() {
                let value = value.str_or_empty();
                if key.strip_prefix(self.prefix).is_some_and(|name| !self.knows(name, value)) {
                    let annotation = Quoted::new(&format!("{key}: {value}"));
                    let message = text!(
                        "{} has an annotation that is not simulated: {}",
                        Subject::of(object),
                        annotation
                    );
                    unknowns.entry(key.as_str()).or_insert(message);
                }
            }
        }
        unknowns.into_values().collect()
    }

    fn knows(&self, name: &str, value: &str) -> bool {
        let Some((_, known)) = self.known.iter().find(|(known, _)| *known == name) else { return false };
        let is_known = |entry: &str| {
            known
                .iter()
                .any(|known| *known == entry || (self.ignores_case && known.eq_ignore_ascii_case(entry)))
        };
        known.is_empty() || value.split(',').map(str::trim).all(|entry| entry.is_empty() || is_known(entry))
    }
}

/// Whether it is a hook of Argo CD or of Helm.
pub fn is_hook(object: &Value) -> bool {
    [ARGO.prefix, HELM.prefix]
        .iter()
        .any(|prefix| meta::annotation(object, &format!("{prefix}hook")).is_some())
}

/// Whether an annotation that is a list with commas has this entry.
pub fn has_entry(object: &Value, annotation: &str, wanted: &str) -> bool {
    meta::annotation(object, annotation)
        .is_some_and(|list| list.split(',').any(|entry| entry.trim().eq_ignore_ascii_case(wanted)))
}
