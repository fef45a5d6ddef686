//! How a component's event recorder handles a burst of Events, against a real server.

use api_client::Context;
use api_client::events::{EventType, Recorder};
use api_machinery::entropy::Entropy;
use serde_json::json;

use crate::fixture::{Fixture, tester};

const EVENTS: &str = "/api/v1/namespaces/default/events";

#[tokio::test]
async fn a_burst_is_listed_in_order_and_its_rest_as_one() {
    let fixture = Fixture::new().await;
    let context = Context {
        client: fixture.server.client(tester()),
        clock: fixture.server.clock().clone(),
        entropy: Entropy::seeded(1),
        tasks: fixture.server.tasks().clone(),
        shutdown: fixture.server.shutdown().clone(),
    };
    let recorder = Recorder::new(&context, "test", None);
    let object = serde_json::from_value(json!({"name": "web", "namespace": "default"})).expect("a reference");
    let mut reported = fixture.watch(&format!("{EVENTS}?watch=true")).await;
    for number in 0..30 {
        recorder.event(&object, EventType::Normal, "SuccessfulCreate", format!("pod {number}"));
    }
    while reported.next().await.expect("a change")["object"]["count"] != 21 {}
    let listed = fixture.must("GET", EVENTS, None).await;
    let notes: Vec<_> =
        listed["items"].as_array().expect("items").iter().map(|event| &event["message"]).collect();
    let mut expected: Vec<String> = (0..9).map(|number| format!("pod {number}")).collect();
    expected.push("(combined from similar events): pod 29".to_owned());
    assert_eq!(json!(notes), json!(expected));

    // An expired Event is recreated with its count.
    fixture.must("DELETE", EVENTS, None).await;
    recorder.event(&object, EventType::Normal, "SuccessfulCreate", "pod 3");
    while reported.next().await.expect("a change")["object"]["count"] != 2 {}
}
