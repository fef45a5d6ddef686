//! Objects that the API server creates at start stay in place.

use crate::fixture::{Events, Fixture, request};

/// The `kubernetes` Service is recreated at the same address however often it is deleted.
#[tokio::test]
async fn deleted_bootstrap_objects_are_recreated() {
    let fixture = Fixture::new().await;
    assert!(fixture.server.is_ready());
    let service = "/api/v1/namespaces/default/services/kubernetes";
    let watch = "/api/v1/namespaces/default/services?watch=true&fieldSelector=metadata.name%3Dkubernetes";
    let mut events = Events::new(fixture.call(request("GET", watch, None)).await);
    let first = events.next().await.expect("it is there");
    for _ in 0..3 {
        assert_eq!(fixture.call(request("DELETE", service, None)).await.status(), 200);
        assert_eq!(events.next().await.expect("an event")["type"], "DELETED");
        let again = events.next().await.expect("an event");
        assert_eq!(again["type"], "ADDED");
        let address = "/object/spec/clusterIP";
        assert_eq!(again.pointer(address), first.pointer(address));
        assert_ne!(again.pointer("/object/metadata/uid"), first.pointer("/object/metadata/uid"));
    }
}
