//! Tests of the cache of one resource.

use super::*;

fn pods() -> Arc<ResourceCache> {
    let pods = crate::storage::catalog::Catalog::built_in().find("", "v1", "pods").expect("pods").clone();
    Arc::new(ResourceCache::new(pods, Arc::default()))
}

fn put_pod(cache: &ResourceCache, key: &str, app: usize, revision: u64) {
    let pod = format!(r#"{{"metadata":{{"labels":{{"all":"yes","app":"a{app}"}}}}}}"#);
    cache.put(Arc::new(CachedObject::new(key, pod.into(), revision)));
}

fn selection(cache: &ResourceCache, namespace: &str, labels: &str) -> Selection {
    Selection::parse(cache.resource(), namespace, labels, "").expect("a selector")
}

fn revisions(watcher: &mut Subscription) -> Vec<u64> {
    match watcher.take(usize::MAX, usize::MAX) {
        NextEvents::Events(events) => events.iter().map(|event| event.revision).collect(),
        other => panic!("{other:?}"),
    }
}

/// How long a watcher waits for so many new events.
async fn delay_of(events: u64, cache: &ResourceCache, watcher: &mut Subscription) -> Duration {
    let began = Instant::now();
    let written: Vec<u64> = (1..=events).map(|number| cache.changed_at() + number).collect();
    let write = async { written.iter().for_each(|revision| put_pod(cache, "n/p", 0, *revision)) };
    tokio::join!(watcher.wait(), write);
    assert_eq!(revisions(watcher), written);
    began.elapsed()
}

#[tokio::test(start_paused = true)]
async fn only_a_crowd_of_watchers_gets_events_in_batches() {
    for (count, milliseconds) in [(499, 0), (1000, 400), (10_000, 2000)] {
        let cache = pods();
        let subscribe = |_| cache.subscribe(&Selection::all(""), None).expect("a subscription");
        let mut watchers: Vec<_> = (0..count).map(subscribe).collect();
        let watcher = &mut watchers[0];
        assert_eq!(delay_of(1, &cache, watcher).await, Duration::ZERO, "the first event");
        assert_eq!(delay_of(3, &cache, watcher).await, Duration::from_millis(milliseconds));
        assert_eq!(delay_of(BATCH_EVENTS, &cache, watcher).await, Duration::ZERO, "a whole batch");
        tokio::time::sleep(MAX_BATCH_DELAY).await;
        assert_eq!(delay_of(1, &cache, watcher).await, Duration::ZERO, "after a quiet time");
    }
}

#[test]
fn the_deletions_of_a_relist_appear_together() {
    let cache = pods();
    for number in 1..=5000 {
        put_pod(&cache, &format!("n/p{number}"), 0, number);
    }
    std::thread::scope(|scope| {
        scope.spawn(|| cache.catch_up_with(Vec::new(), 6000));
        while cache.changed_at() != 6000 {
            std::thread::yield_now();
        }
        assert_eq!(cache.object_count(), 0);
    });
}

#[test]
fn a_label_selector_looks_only_at_objects_with_its_rarest_label() {
    let cache = pods();
    (0..600).for_each(|at| put_pod(&cache, &format!("n{}/p{at}", at % 2), at / 4, 1));
    let candidates = |namespace: &str, labels: &str| {
        let (found, _) =
            cache.lock().candidates(cache.resource(), &selection(&cache, namespace, labels), usize::MAX);
        found.iter().map(|object| format!("{}@{}", object.key, object.revision)).collect::<Vec<_>>()
    };
    assert_eq!(candidates("", "all=yes,app=a1"), ["n0/p4@1", "n0/p6@1", "n1/p5@1", "n1/p7@1"]);
    put_pod(&cache, "n1/p5", 1, 2);
    put_pod(&cache, "n1/p7", 2, 3);
    put_pod(&cache, "n1/p1", 1, 4);
    cache.delete("n0/p4", 5);
    assert_eq!(candidates("", "app=a1"), ["n0/p6@1", "n1/p1@4", "n1/p5@2"]);
    assert_eq!(candidates("n1", "app in (a1)"), ["n1/p1@4", "n1/p5@2"]);
    cache.put(Arc::new(CachedObject::new("n1/x", store::unreadable::marker("why"), 6)));
    assert_eq!(candidates("", "app=none"), ["n1/x@6"]);
    let scans = (0..10).filter(|key| candidates("n1", &format!("other{key}=x")).len() > 300);
    assert_eq!(scans.count(), 4, "the number of indexes is limited");
}

#[test]
fn an_event_reaches_only_the_watchers_of_its_labels() {
    let cache = pods();
    let watch = |namespace, labels| {
        cache.subscribe(&selection(&cache, namespace, labels), None).expect("the present")
    };
    let mut watchers = [
        watch("", "all=yes"),
        watch("", "all=yes,app=a1"),
        watch("", "all=yes,app=a2"),
        watch("m", "app=a1"),
    ];
    put_pod(&cache, "n/p", 1, 1);
    put_pod(&cache, "n/p", 1, 2);
    put_pod(&cache, "n/p", 2, 3);
    cache.delete("n/p", 4);
    put_pod(&cache, "m/p", 1, 5);
    cache.put(Arc::new(CachedObject::new("m/p", store::unreadable::marker("why"), 6)));
    let expected = [vec![1, 2, 3, 4, 5, 6], vec![1, 2, 3, 5, 6], vec![3, 4, 6], vec![5, 6]];
    assert_eq!(watchers.each_mut().map(revisions), expected);
}

#[tokio::test(start_paused = true)]
async fn old_changes_go_although_there_is_capacity() {
    let cache = pods();
    (1..=500).for_each(|at| put_pod(&cache, "n/p", 0, at));
    for (minutes, oldest) in [(9, 0), (1, 400)] {
        tokio::time::advance(Duration::from_mins(minutes)).await;
        cache.expire_history();
        assert_eq!(cache.oldest_revision(), oldest);
    }
}

#[tokio::test(start_paused = true)]
async fn a_watcher_of_a_large_resource_may_fall_further_behind() {
    let cache = pods();
    (1..=12_000).for_each(|at| put_pod(&cache, &format!("n/p{at}"), 0, at));
    assert_eq!(cache.oldest_revision(), 0);
    tokio::time::advance(Duration::from_secs(75)).await;
    cache.expire_history();
    assert_eq!(cache.oldest_revision(), 9000);
    assert_eq!((cache.changed_keys(8999), cache.changed_keys(11_999)), (None, Some(vec!["n/p12000".into()])));
    let mut watcher = cache.subscribe(&Selection::all(""), None).expect("the present");
    (12_001..=15_000).for_each(|at| put_pod(&cache, "n/p1", 0, at));
    assert_eq!(revisions(&mut watcher).len(), 3000);
}

#[test]
fn a_ring_keeps_an_event_until_all_have_read_it_or_gone() {
    let cache = pods();
    let watcher = || cache.subscribe(&Selection::all(""), None).expect("the present");
    let put = |revision| cache.put(Arc::new(CachedObject::new("n/p", "{}".into(), revision)));
    let kept = || cache.lock().channels[&Interest::All].ring.events.len();
    let read = |watcher: &mut Subscription, most| match watcher.take(most, usize::MAX) {
        NextEvents::Events(events) => events.iter().map(|event| event.revision).collect::<Vec<_>>(),
        other => panic!("{other:?}"),
    };
    let mut quick = watcher();
    let mut slow = watcher();
    put(1);
    put(2);
    drop(watcher());
    assert_eq!(
        (read(&mut quick, 9), read(&mut quick, 9), read(&mut slow, 1), kept()),
        (vec![1, 2], vec![], vec![1], 2)
    );
    assert_eq!((read(&mut slow, 9), kept()), (vec![2], 0));
    put(3);
    assert_eq!((read(&mut quick, 9), kept()), (vec![3], 1));
    drop(slow);
    assert_eq!(kept(), 0);
}
