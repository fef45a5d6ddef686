//! Applies the stored configuration, classifies requests, and periodically moves seats between the priority levels.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::meta;
use http::HeaderValue;
use parking_lot::{Mutex, MutexGuard, RwLock};
use serde_json::Value;
use small_code::StableSort;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::allocation::{self, Bounds, SeatClaim};
use crate::attributes::{Attributes, hash};
use crate::defaults::{self, CATCH_ALL, CONTROLLER_MANAGER, GLOBAL_DEFAULT};
use crate::estimate::Nanos;
use crate::level::Level;
use crate::seat::{Class, SharedLevel, Timer};
use crate::spec::{LevelSpec, LimitResponse, SchemaSpec};

const ADJUSTMENT_PERIOD: Nanos = 10_000_000_000;

/// The levels by name.
#[derive(Debug, Default)]
pub(crate) struct Levels {
    pub configured: BTreeMap<String, Arc<SharedLevel>>,
    /// Deleted levels that still have requests. They keep their last limit.
    pub quiescing: BTreeMap<String, Arc<SharedLevel>>,
    pub fair_fraction: f64,
}

impl Levels {
    pub fn all(&self) -> impl Iterator<Item = &Arc<SharedLevel>> {
        self.configured.values().chain(self.quiescing.values())
    }

    /// Recomputes the limits from the demand of the last period.
    fn adjust_limits(&mut self) {
        let claims: Vec<_> = self.configured.values().map(|level| level.with(claim_seats)).collect();
        let (limits, fair_fraction) = allocation::allocate(&claims);

        for (level, seats) in self.configured.values().zip(limits) {
            level.with(|level| level.set_limit(seats));
        }
        self.fair_fraction = fair_fraction;

        self.quiescing.retain(|_, level| !level.with(|level| level.is_idle()));
    }
}

/// A level's claim for the next period. Its target is kept for the metrics.
fn claim_seats(level: &mut Level) -> SeatClaim {
    let exempt = level.spec.response == LimitResponse::Exempt;
    let claim = SeatClaim { exempt, bounds: level.bounds, demand: level.demand };
    level.target = claim.target();
    claim
}

/// The FlowSchemas and priority levels of one API server.
#[derive(Debug)]
pub struct Dispatcher {
    seats: u32,
    pub(crate) timer: Arc<Timer>,
    levels: Mutex<Levels>,
    /// In order of precedence. `catch-all` is among them.
    classes: RwLock<Vec<Arc<Class>>>,
}

/// The objects by name, with the mandatory ones even if they are not stored.
fn with_mandatory<'a>(stored: &'a [Arc<Value>], defaults: &'a [Value]) -> BTreeMap<&'a str, &'a Value> {
    let mandatory = defaults.iter().filter(|object| defaults::is_mandatory(meta::name(object)));
    let mut objects = BTreeMap::new();
    for object in mandatory.chain(stored.iter().map(Arc::as_ref)) {
        objects.insert(meta::name(object), object);
    }
    objects
}

fn uid_header(object: &Value) -> HeaderValue {
    HeaderValue::from_bytes(meta::uid(object).as_bytes()).unwrap_or(HeaderValue::from_static(""))
}

impl Dispatcher {
    /// Shares `seats` among the mandatory levels, until it is configured.
    pub fn new(seats: u32) -> Dispatcher {
        let timer = Arc::new(Timer { origin: Instant::now(), changed: Notify::new() });
        let dispatcher = Dispatcher { seats, timer, levels: Mutex::default(), classes: RwLock::default() };
        dispatcher.configure(&[], &[]);
        dispatcher
    }

    pub(crate) fn levels(&self) -> MutexGuard<'_, Levels> {
        self.levels.lock()
    }

    /// Applies all FlowSchemas and PriorityLevelConfigurations. Requests that have arrived stay in their level.
    pub fn configure(&self, schemas: &[Arc<Value>], configurations: &[Arc<Value>]) {
        let default_schemas = defaults::schemas();
        let default_levels = defaults::levels();
        let configurations = with_mandatory(configurations, &default_levels);
        let mut levels = self.levels();
        self.configure_levels(&mut levels, &configurations);

        let mut classes = Vec::new();
        for (name, object) in with_mandatory(schemas, &default_schemas) {
            let spec = SchemaSpec::read(object);
            // A dangling FlowSchema matches nothing.
            let Some(level) = levels.configured.get(&spec.level).cloned() else { continue };
            let schema_uid = uid_header(object);
            let level_uid = uid_header(configurations[spec.level.as_str()]);
            let (position, max_seats) =
                level.with(|level| (level.register_schema(name), level.bounds.max_seats));
            classes.push(Arc::new(Class {
                name: name.to_owned(),
                spec,
                level,
                position,
                seed: hash(0, name),
                max_seats,
                schema_uid,
                level_uid,
            }));
        }
        classes.stable_sort_by_key(|class| class.spec.precedence);

        // Requests refer to statistics by position, so unused entries are marked for reuse and not removed.
        for (name, level) in &levels.configured {
            let is_used =
                |schema: &str| classes.iter().any(|class| class.name == schema && class.spec.level == *name);
            level.with(|level| {
                for schema in level.schemas.iter_mut().filter(|schema| !is_used(&schema.name)) {
                    schema.name.clear();
                }
            });
        }
        *self.classes.write() = classes;
    }

    fn configure_levels(&self, levels: &mut Levels, configurations: &BTreeMap<&str, &Value>) {
        let shares = configurations.values().map(|object| u64::from(LevelSpec::read(object).shares)).sum();
        levels.quiescing.append(&mut levels.configured);

        for (name, object) in configurations {
            let spec = LevelSpec::read(object);
            let level = levels.quiescing.remove(*name).unwrap_or_else(|| {
                let state = Mutex::new(Level::new(spec, self.timer.now()));
                Arc::new(SharedLevel { name: (*name).to_owned(), state, timer: self.timer.clone() })
            });
            level.with(|level| {
                level.spec = spec;
                level.bounds = Bounds::of(&spec, self.seats, shares);
            });
            levels.configured.insert((*name).to_owned(), level);
        }
        levels.adjust_limits();
    }

    /// The first FlowSchema that matches. With `is_controller`, a request that only a FlowSchema for all users matches is
    /// classified as one of kube-controller-manager.
    pub fn classify(&self, request: &Attributes<'_>, is_controller: bool) -> Arc<Class> {
        let classes = self.classes.read();
        let first_match = |request: &Attributes<'_>| classes.iter().find(|class| class.spec.matches(request));
        let mut class = first_match(request);
        if is_controller && class.is_none_or(|class| class.name == GLOBAL_DEFAULT || class.name == CATCH_ALL)
        {
            class = first_match(&Attributes { user: CONTROLLER_MANAGER, ..*request });
        }

        // A user without any group matches nothing. Upstream's `startRequest` falls back to `catch-all` too.
        let class = class.or_else(|| classes.iter().find(|class| class.name == CATCH_ALL)).or(classes.last());
        class.expect("the mandatory FlowSchemas are always configured").clone()
    }

    /// Releases expired seats for which requests wait, and adjusts the limits every ten seconds. It never returns.
    pub async fn run(self: Arc<Self>) {
        let mut adjustment = self.timer.now() + ADJUSTMENT_PERIOD;
        loop {
            let due = self.tick(&mut adjustment);
            tokio::select! {
                biased;
                () = self.timer.changed.notified() => {}
                () = tokio::time::sleep_until(self.timer.origin + Duration::from_nanos(due)) => {}
            }
        }
    }

    /// Does what is due, and returns the time of the next tick.
    fn tick(&self, adjustment: &mut Nanos) -> Nanos {
        let mut levels = self.levels();
        let now = self.timer.now();
        if now >= *adjustment {
            for level in levels.all() {
                level.with(Level::end_period);
            }
            levels.adjust_limits();
            *adjustment = now + ADJUSTMENT_PERIOD;
        }

        levels.all().filter_map(|level| level.with(Level::arm_timer)).fold(*adjustment, Nanos::min)
    }
}

#[cfg(test)]
mod tests {
    use tokio::task::JoinSet;

    use super::*;
    use crate::estimate::Work;
    use crate::level::{Demand, Rejected};

    const ONE: Demand = Demand { work: Work::MINIMAL, watches: None, unbounded: false };

    fn shared(objects: Vec<Value>) -> Vec<Arc<Value>> {
        objects.into_iter().map(Arc::new).collect()
    }

    fn with_defaults(seats: u32) -> Arc<Dispatcher> {
        let dispatcher = Dispatcher::new(seats);
        dispatcher.configure(&shared(defaults::schemas()), &shared(defaults::levels()));
        Arc::new(dispatcher)
    }

    #[test]
    fn the_defaults_classify_as_upstream() {
        let dispatcher = with_defaults(600);
        let pods = Attributes { verb: "list", resource: "pods", ..Attributes::default() };
        let lease = Attributes {
            verb: "update",
            api_group: "coordination.k8s.io",
            resource: "leases",
            namespace: "a",
            ..pods
        };
        let probe = Attributes { verb: "get", path: "/readyz/etcd", ..Attributes::default() };
        for (user, group, request, is_controller, expected) in [
            ("admin", "system:masters", pods, false, "exempt"),
            ("system:anonymous", "system:unauthenticated", probe, false, "probes"),
            ("system:node:a", "system:nodes", lease, false, "system-node-high"),
            ("system:node:a", "system:nodes", pods, false, "system-nodes"),
            ("system:kube-scheduler", "system:authenticated", lease, false, "system-leader-election"),
            ("system:kube-scheduler", "system:authenticated", pods, false, "kube-scheduler"),
            (
                "system:serviceaccount:kube-system:a",
                "system:serviceaccounts",
                pods,
                false,
                "kube-system-service-accounts",
            ),
            ("system:serviceaccount:team:a", "system:serviceaccounts", lease, false, "service-accounts"),
            ("ann", "system:authenticated", pods, false, "global-default"),
            ("ann", "no-default-group", pods, false, "catch-all"),
            ("cloud", "system:authenticated", pods, true, "kube-controller-manager"),
            ("cloud", "system:authenticated", lease, true, "system-leader-election"),
        ] {
            let groups = [group.to_owned()];
            let class = dispatcher.classify(&Attributes { user, groups: &groups, ..request }, is_controller);
            assert_eq!(class.name, expected, "{user} {request:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_level_borrows_and_a_request_that_waits_too_long_is_rejected() {
        let dispatcher = with_defaults(600);
        let mut tasks = JoinSet::new();
        tasks.spawn(dispatcher.clone().run());
        let groups = ["system:authenticated".to_owned()];
        let request = Attributes { user: "ann", groups: &groups, path: "/version", ..Attributes::default() };
        let class = dispatcher.classify(&request, false);
        let seats: Vec<_> = (0..200).map(|_| class.enter(&request, ONE).expect("a queue")).collect();
        assert!(seats[199].is_queued() && seats[198].is_queued());
        assert_eq!(seats[199].wait(Duration::from_secs(1)).await, Err(Rejected { retry_after: 1 }));
        assert_eq!(seats[198].wait(Duration::from_secs(15)).await, Ok(()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_deleted_level_serves_its_queue_as_seats_expire() {
        let dispatcher = with_defaults(1);
        let mut tasks = JoinSet::new();
        tasks.spawn(dispatcher.clone().run());
        let groups = ["system:authenticated".to_owned()];
        let request = Attributes { user: "ann", groups: &groups, path: "/version", ..Attributes::default() };
        let class = dispatcher.classify(&request, false);
        let [slow, next] = [(); 2].map(|()| class.enter(&request, ONE).expect("a queue"));
        dispatcher.configure(&shared(defaults::schemas()), &[]);
        assert_eq!(dispatcher.classify(&request, false).name, CATCH_ALL);
        assert_eq!(dispatcher.levels().quiescing.keys().collect::<Vec<_>>(), [GLOBAL_DEFAULT]);
        slow.release_within(Duration::from_millis(100));
        let began = Instant::now();
        assert_eq!(next.wait(Duration::from_secs(1)).await, Ok(()));
        assert!((100..110).contains(&began.elapsed().as_millis()));
    }
}
