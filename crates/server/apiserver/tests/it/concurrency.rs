//! Many writers of one object: nothing is lost, and nothing is done twice.

use std::sync::Arc;

use serde_json::{Value, json};
use tokio::sync::Barrier;
use tokio::task::JoinSet;

use crate::fixture::{Fixture, read, request};

const MAP: &str = "/api/v1/namespaces/default/configmaps/m";
const MAPS: &str = "/api/v1/namespaces/default/configmaps";

async fn with_map(data: Value) -> Arc<Fixture> {
    let fixture = Fixture::new().await;
    fixture.must("POST", MAPS, Some(&json!({"metadata": {"name": "m"}, "data": data}))).await;
    Arc::new(fixture)
}

/// Starts the clients together, each in a task of its own: futures that are joined in one task never run in parallel.
async fn run_in_parallel<F>(
    fixture: &Arc<Fixture>,
    count: usize,
    client: impl Fn(Arc<Fixture>, usize) -> F,
) -> Vec<F::Output>
where
    F: Future<Output: Send> + Send + 'static,
{
    let start = Arc::new(Barrier::new(count));
    let mut tasks = JoinSet::new();
    for number in 0..count {
        let start = start.clone();
        let work = client(fixture.clone(), number);
        tasks.spawn(async move {
            start.wait().await;
            work.await
        });
    }
    tasks.join_all().await
}

/// Increments the counter `rounds` times, starting from the state `map`. Returns the number of conflicts.
async fn increment(fixture: Arc<Fixture>, mut map: Value, rounds: usize) -> usize {
    let mut conflicts = 0;
    let mut done = 0;
    while done < rounds {
        let number: usize = map["data"]["n"].as_str().and_then(|text| text.parse().ok()).expect("a number");
        map["data"]["n"] = (number + 1).to_string().into();
        match fixture.send("PUT", MAP, Some(&map)).await {
            (200, _) => done += 1,
            (409, status) => {
                assert_eq!(status["reason"], "Conflict");
                conflicts += 1;
            }
            (code, status) => panic!("{code} {status}"),
        }
        map = fixture.must("GET", MAP, None).await;
    }
    conflicts
}

/// Each writer increments with the revision that it read, and retries on conflicts.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn no_update_is_lost() {
    const WRITERS: usize = 8;
    const ROUNDS: usize = 20;
    let fixture = with_map(json!({"n": "0"})).await;

    // All start from one revision, so all but one get a conflict, however the threads are scheduled.
    let first = fixture.must("GET", MAP, None).await;
    let conflicts =
        run_in_parallel(&fixture, WRITERS, |fixture, _| increment(fixture, first.clone(), ROUNDS)).await;
    assert!(conflicts.iter().sum::<usize>() >= WRITERS - 1, "{conflicts:?}");

    let map = fixture.must("GET", MAP, None).await;
    assert_eq!(map["data"]["n"], (WRITERS * ROUNDS).to_string(), "after conflicts: {conflicts:?}");
}

/// Patches without a resourceVersion apply to the current object.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn patches_of_different_fields_all_land() {
    let fixture = with_map(json!({})).await;
    let patch = |fixture: Arc<Fixture>, number: usize| async move {
        let mut patch = request("PATCH", MAP, Some(&json!({"data": {format!("k{number}"): "v"}})));
        patch.headers_mut().insert("content-type", "application/merge-patch+json".parse().expect("a header"));
        read(fixture.call(patch).await).await
    };

    // Each conflict is another client's success, so twelve stay within the server's sixteen attempts.
    let responses = run_in_parallel(&fixture, 12, patch).await;

    let landed = responses.iter().filter(|(code, _)| *code == 200).count();
    let map = fixture.must("GET", MAP, None).await;
    assert_eq!(map["data"].as_object().map(serde_json::Map::len), Some(landed));
    assert_eq!(landed, 12, "{responses:?}");
}

/// Of concurrent creates of one name, one succeeds and the others get a conflict.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn one_of_concurrent_creates_wins() {
    let fixture = Arc::new(Fixture::new().await);
    let create = |fixture: Arc<Fixture>, _| async move {
        fixture.send("POST", MAPS, Some(&json!({"metadata": {"name": "one"}}))).await
    };
    let responses = run_in_parallel(&fixture, 16, create).await;

    assert_eq!(responses.iter().filter(|(code, _)| *code == 201).count(), 1);
    assert_eq!(
        responses.iter().filter(|(code, status)| *code == 409 && status["reason"] == "AlreadyExists").count(),
        15
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn of_concurrent_writes_to_a_new_name_one_creates_and_the_others_update() {
    let fixture = Arc::new(Fixture::new().await);
    let writes = [("PATCH", "application/apply-patch+yaml"), ("PUT", "application/json")];

    for (round, (method, media)) in writes.into_iter().cycle().take(100).enumerate() {
        let mut codes = run_in_parallel(&fixture, 6, |fixture, _| async move {
            let path = format!("/api/v1/namespaces/default/endpoints/e{round}?fieldManager=test");
            let body =
                json!({"apiVersion": "v1", "kind": "Endpoints", "metadata": {"name": format!("e{round}")}});
            fixture.send_as(method, &path, media, body.to_string()).await.0
        })
        .await;

        codes.retain(|code| *code != 200);
        assert_eq!(codes, [201], "{method}");
    }
}
