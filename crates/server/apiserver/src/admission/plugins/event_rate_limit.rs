//! EventRateLimit: token buckets for writes of Events, by server, namespace, user, or source and object.

use std::collections::BTreeMap;
use std::num::{NonZeroU16, NonZeroU32};

use api_machinery::status::{ApiError, Reason};
use api_machinery::value_ext::ValueExt;
use jiff::{SignedDuration, Timestamp};
use offload::Mutex;
use serde::Deserialize;

use crate::types::{AdmissionRequest, Operation};

const DEFAULT_CACHE_SIZE: usize = 4096;
const SOURCE_AND_OBJECT: [&str; 7] = [
    "/source/component",
    "/source/host",
    "/involvedObject/kind",
    "/involvedObject/namespace",
    "/involvedObject/name",
    "/involvedObject/uid",
    "/involvedObject/apiVersion",
];

#[derive(Clone, Copy, Debug, Deserialize)]
enum LimitType {
    Server,
    Namespace,
    User,
    SourceAndObject,
}

/// One entry of `limits` in the plugin's configuration, and its buckets.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct EventLimit {
    #[serde(rename = "type")]
    kind: LimitType,
    qps: NonZeroU32,
    burst: NonZeroU32,
    /// The number of buckets; zero for the default.
    #[serde(default)]
    cache_size: u16,
    /// When each bucket is full again, by the digest of its key, which clients choose.
    #[serde(skip)]
    full_at: Mutex<BTreeMap<Vec<u8>, Timestamp>>,
}

impl EventLimit {
    /// Takes a token from the bucket of `key`, if it has one.
    fn take_token(&self, key: &str, now: Timestamp) -> bool {
        let nanos_per_token = 1_000_000_000 / i64::from(self.qps.get());
        let interval = SignedDuration::from_nanos(nanos_per_token);
        let window = SignedDuration::from_nanos(i64::from(self.burst.get()) * nanos_per_token);
        let key = ring::digest::digest(&ring::digest::SHA256, key.as_bytes()).as_ref().to_vec();

        // A bucket's debt is the time that it needs to refill.
        let mut buckets = self.full_at.lock();
        let debt = buckets.get(&key).map_or(SignedDuration::ZERO, |full| full.duration_since(now));
        // The upper bound matters if the clock is set back.
        let debt = debt.clamp(SignedDuration::ZERO, window);
        let allowed = debt + interval <= window;

        // An evicted bucket comes back full, so evicting the fullest loses least.
        let capacity = NonZeroU16::new(self.cache_size).map_or(DEFAULT_CACHE_SIZE, |size| size.get().into());
        if buckets.len() >= capacity && !buckets.contains_key(&key) {
            let fullest = buckets.values().copied().min().unwrap_or(now).max(now);
            buckets.retain(|_, full| *full > fullest);
        }

        let debt = if allowed { debt + interval } else { debt };
        buckets.insert(key, now.checked_add(debt).unwrap_or(Timestamp::MAX));
        allowed
    }
}

pub fn validate(
    limits: &[EventLimit],
    now: Timestamp,
    request: &AdmissionRequest<'_>,
) -> Result<(), ApiError> {
    let is_write = matches!(request.operation, Operation::Create | Operation::Update) && !request.dry_run;
    let is_event =
        request.resource.plural == "events" && matches!(&*request.resource.group, "" | "events.k8s.io");
    if !is_write || !is_event {
        return Ok(());
    }
    let Some(event) = request.object.as_deref() else { return Ok(()) };

    let mut reached = Vec::new();
    for limit in limits {
        let key = match limit.kind {
            LimitType::Server => String::new(),
            LimitType::Namespace => request.info.namespace.clone(),
            LimitType::User => request.user.name.clone(),
            LimitType::SourceAndObject => SOURCE_AND_OBJECT.map(|pointer| event.str_at(pointer)).concat(),
        };
        if !limit.take_token(&key, now) {
            reached.push(format!("limit reached on type {:?} for key {key}", limit.kind));
        }
    }

    let why = match reached.as_slice() {
        [] => return Ok(()),
        [only] => only.clone(),
        several => format!("[{}]", several.join(", ")),
    };
    // No Retry-After: clients would resend the Events that are meant to be dropped.
    Err(ApiError::new(Reason::TooManyRequests, format!("Too many requests: {why}")))
}

#[cfg(test)]
mod tests {
    use api_machinery::resource::Scope;
    use serde_json::json;

    use super::super::testing::{Write, resource};
    use super::*;

    #[test]
    fn a_rejection_names_every_limit_and_asks_for_no_retry() {
        let limits =
            json!([{"type": "Server", "qps": 1, "burst": 1}, {"type": "Namespace", "qps": 1, "burst": 1}]);
        let limits: Vec<EventLimit> = serde_json::from_value(limits).expect("limits");
        let events = resource("", "Event", "events", Scope::Namespaced);
        let event = json!({"metadata": {"name": "x"}});
        let mut write = Write::new(Operation::Create, events, "a", Some(event), None);
        assert_eq!(validate(&limits, Timestamp::UNIX_EPOCH, &write.request()), Ok(()));
        let message = "Too many requests: [limit reached on type Server for key , limit reached on type Namespace for key a]";
        assert_eq!(
            validate(&limits, Timestamp::UNIX_EPOCH, &write.request()),
            Err(ApiError::new(Reason::TooManyRequests, message))
        );
    }

    #[test]
    fn buckets_refill_at_the_rate_and_are_bounded() {
        let limit = json!({"type": "User", "qps": 2, "burst": 3, "cacheSize": 2});
        let limit: EventLimit = serde_json::from_value(limit).expect("a limit");
        let take = |key, millis| limit.take_token(key, Timestamp::from_millisecond(millis).expect("a time"));
        assert_eq!(
            [0, 0, 0, 0, 499, 500, 500].map(|at| take("a", at)),
            [true, true, true, false, false, true, false]
        );
        assert!(["b", "c", "d"].iter().all(|key| take(key, 500)));
        assert!(!take("a", 500), "the emptiest bucket is kept");
        assert_eq!(limit.full_at.lock().len(), 2);
    }
}
