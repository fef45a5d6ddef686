//! When a connection to a webhook is reused.

use serde_json::json;

use super::receiver::{Receiver, bundle};
use super::{GROUP, MAPS, configure, creation, map};
use crate::fixture::Fixture;
use crate::tls::Authority;

fn connection_count(receiver: &Receiver) -> usize {
    receiver.connections.lock().expect("connections").len()
}

#[tokio::test]
async fn calls_share_a_connection_until_the_webhook_closes_it() {
    let fixture = Fixture::new().await;
    let receiver = Receiver::start().await;
    configure(&fixture, "Validating", "v", &[receiver.hook("see", "allow", creation("configmaps"))]).await;
    for name in ["a", "b", "c"] {
        fixture.must("POST", MAPS, Some(&map(name))).await;
    }
    assert_eq!(connection_count(&receiver), 1);
    receiver.connections.lock().expect("connections").abort_all();
    // As in Go, a call fails if it is written before the client has noticed.
    let (code, _) = fixture.send("POST", MAPS, Some(&map("d"))).await;
    if code != 201 {
        fixture.must("POST", MAPS, Some(&map("d"))).await;
    }
    assert_eq!(connection_count(&receiver), 2);
    assert_eq!(receiver.paths().len(), 4);
}

#[tokio::test]
async fn a_short_timeout_does_not_skip_a_webhook_whose_failures_are_ignored() {
    let fixture = Fixture::new().await;
    let receiver = Receiver::start().await;
    let mut hook = receiver.hook("see", "hang", creation("configmaps"));
    hook["failurePolicy"] = "Ignore".into();
    configure(&fixture, "Validating", "v", &[hook]).await;

    let (code, status) = fixture.send("POST", &format!("{MAPS}?timeout=50ms"), Some(&map("a"))).await;
    assert_eq!(code, 504, "{status}");
}

#[tokio::test]
async fn a_webhook_is_called_at_its_cleaned_path_only() {
    let fixture = Fixture::new().await;
    let receiver = Receiver::start().await;
    let hooks =
        ["allow", "missing"].map(|name| receiver.hook(name, &format!("{name}/"), creation("configmaps")));
    configure(&fixture, "Mutating", "m", &hooks).await;

    let (code, status) = fixture.send("POST", MAPS, Some(&map("a"))).await;
    assert_eq!(code, 500, "{status}");
    assert_eq!(receiver.paths(), ["allow", "missing"]);
}

#[tokio::test]
async fn a_connection_is_not_reused_under_another_ca_bundle() {
    let fixture = Fixture::new().await;
    let receiver = Receiver::start().await;
    let mut hook = receiver.hook("see", "allow", creation("configmaps"));
    configure(&fixture, "Validating", "v", &[hook.clone()]).await;
    fixture.must("POST", MAPS, Some(&map("a"))).await;
    fixture.must("DELETE", &format!("{GROUP}/validatingwebhookconfigurations/v"), None).await;
    hook["clientConfig"]["caBundle"] = bundle(&Authority::new()).into();
    configure(&fixture, "Validating", "v", &[hook]).await;
    let (_, status) = fixture.send("POST", MAPS, Some(&map("b"))).await;
    assert!(status["message"].to_string().contains("signed by unknown authority"), "{status}");
}

#[tokio::test]
async fn a_connection_is_not_reused_once_its_service_leads_elsewhere() {
    const SERVICES: &str = "/api/v1/namespaces/default/services";
    let fixture = Fixture::new().await;
    let receiver = Receiver::named("hooks.default.svc").await;
    let port = receiver.address.port();
    let mut service =
        json!({"metadata": {"name": "hooks"}, "spec": {"type": "ExternalName", "externalName": "127.0.0.1"}});
    fixture.must("POST", SERVICES, Some(&service)).await;
    let mut hook = receiver.hook("see", "allow", creation("configmaps"));
    hook["clientConfig"] = json!({
        "service": {"namespace": "default", "name": "hooks", "port": port}, "caBundle": bundle(&receiver.authority),
    });
    configure(&fixture, "Validating", "v", &[hook]).await;
    for name in ["a", "b"] {
        fixture.must("POST", MAPS, Some(&map(name))).await;
    }
    assert_eq!(connection_count(&receiver), 1);
    service["spec"]["externalName"] = "127.0.0.2".into();
    fixture.must("PUT", &format!("{SERVICES}/hooks"), Some(&service)).await;
    // A list waits for the cache.
    fixture.must("GET", SERVICES, None).await;
    let (_, status) = fixture.send("POST", MAPS, Some(&map("c"))).await;
    assert!(status["message"].to_string().contains("dial tcp 127.0.0.2"), "{status}");
}
