//! Interprets the admission errors with which the API server rejects a controller's pods.

use crate::explanation::{Cause, Reference};
use crate::text::Quoted;

struct KnownError {
    /// The part of the API server's message that identifies it.
    phrase: &'static str,
    meaning: &'static str,
    fix: &'static str,
}

const KNOWN_ERRORS: [KnownError; 9] = [
    KnownError {
        phrase: "exceeded quota",
        meaning: "a ResourceQuota of the namespace has too little left",
        fix: "Request less, delete what is not needed, or raise the ResourceQuota.",
    },
    KnownError {
        phrase: "failed quota",
        meaning: "a ResourceQuota requires requests or limits that its containers do not set",
        fix: "Set them on every container, or default them with a LimitRange.",
    },
    KnownError {
        phrase: "violates PodSecurity",
        meaning: "the pod violates the namespace's PodSecurity level",
        fix: "Set the named fields of securityContext. A less strict pod-security.kubernetes.io/enforce label would apply to all pods of the namespace.",
    },
    KnownError {
        phrase: "failed calling webhook",
        meaning: "an admission webhook does not respond",
        fix: "Check that the webhook's Service has ready pods. Delete its webhook configuration only if it was uninstalled: requests then pass without its checks.",
    },
    KnownError {
        phrase: "denied the request",
        meaning: "an admission webhook or policy denies it",
        fix: "Change the pod template as the message says.",
    },
    KnownError {
        phrase: "error looking up service account",
        meaning: "its ServiceAccount does not exist",
        fix: "Create the ServiceAccount, or use another one.",
    },
    KnownError {
        phrase: "no PriorityClass with name",
        meaning: "its PriorityClass does not exist",
        fix: "Create the PriorityClass, or use another one.",
    },
    KnownError {
        phrase: " per Container is ",
        meaning: "its requests or limits are outside of the bounds of a LimitRange",
        fix: "Change them, or the LimitRange.",
    },
    KnownError {
        phrase: "must be less than or equal to",
        meaning: "a LimitRange gives it a default limit that is below its request",
        fix: "Set the limit in the container too.",
    },
];

/// Why the API server rejected an object that a controller tried to create.
pub fn explain_rejection(message: &str) -> Cause {
    let api_error = Cause::new(text!("API error: {}", Quoted::new(message.trim())));
    let Some(known) = KNOWN_ERRORS.iter().find(|known| message.contains(known.phrase)) else {
        return api_error;
    };

    let mut because = vec![api_error];
    if let Some((_, rest)) = message.split_once("failed calling webhook \"")
        && let Some(webhook) = rest.split('"').next()
    {
        because.push(Reference::Webhook(webhook.to_owned()).into());
    }
    Cause::new(known.meaning).fix(known.fix).because(because)
}
