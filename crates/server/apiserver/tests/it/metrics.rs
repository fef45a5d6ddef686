//! The labels and values of the API server's metrics.

use apiserver::types::UserInfo;
use http::Request;
use serde_json::json;

use crate::fixture::{Fixture, request};
use crate::webhooks::receiver::Receiver;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";

async fn page(fixture: &Fixture) -> String {
    fixture.must("GET", "/metrics", None).await.as_str().expect("text").to_owned()
}

/// The sum of the series of `name` that have all these labels, which are separated by spaces.
fn sum(page: &str, name: &str, labels: &str) -> f64 {
    let has = |line: &str, label: &str| {
        let (key, value) = label.split_once('=').expect("a label");
        ["{", ","].iter().any(|before| line.contains(&format!("{before}{key}=\"{value}\"")))
    };
    let series = page.lines().filter(|line| line.split(['{', ' ']).next() == Some(name));
    let series = series.filter(|line| labels.split_whitespace().all(|label| has(line, label)));
    series
        .map(|line| line.rsplit(' ').next().and_then(|value| value.parse::<f64>().ok()).expect("a value"))
        .sum()
}

#[tokio::test]
async fn requests_have_upstreams_verbs_and_scopes() {
    let fixture = Fixture::new().await;
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}});
    let before = page(&fixture).await;
    fixture.must("POST", &format!("{MAPS}?dryRun=All"), Some(&map)).await;
    let apply = format!("{MAPS}/a?fieldManager=test");
    assert_eq!(
        fixture.send_as("PATCH", &apply, "application/apply-patch+yaml", map.to_string()).await.0,
        201
    );
    fixture.must("GET", MAPS, None).await;
    fixture.must("GET", "/api/v1/secrets", None).await;
    fixture.must("GET", "/api/v1/componentstatuses", None).await;
    assert_eq!(
        fixture.send("GET", "/apis/apps/v1/namespaces/default/deployments/a/scale", None).await.0,
        404
    );
    let watch = fixture.watch(&format!("{MAPS}?watch=true")).await;
    let during = page(&fixture).await;
    drop(watch);
    let after = page(&fixture).await;
    for labels in [
        "code=201 dry_run=All resource=configmaps scope=resource verb=POST",
        "code=201 dry_run= resource=configmaps scope=resource verb=APPLY",
        "code=200 component=apiserver group= resource=configmaps scope=namespace verb=LIST version=v1",
        "code=200 resource=secrets scope=cluster verb=LIST",
        "code=404 group=apps resource=deployments subresource=scale verb=GET",
        "code=200 resource=configmaps scope=namespace verb=WATCH",
    ] {
        let count = |page| sum(page, "apiserver_request_total", labels);
        assert_eq!(count(&after) - count(&before), 1.0, "{labels}");
    }
    let watches = |page| sum(page, "apiserver_longrunning_requests", "resource=configmaps verb=WATCH");
    assert_eq!((watches(&during), watches(&after)), (1.0, 0.0));
    assert_eq!(sum(&after, "apiserver_requested_deprecated_apis", "resource=componentstatuses"), 1.0);
    assert!(sum(&after, "apiserver_response_sizes_sum", "resource=configmaps verb=LIST") > 100.0);
}

#[tokio::test]
async fn clients_cannot_create_series() {
    let fixture = Fixture::new().await;
    for number in 0..20 {
        let word = format!("invented{number}");
        for (method, path) in [
            ("GET", format!("/{word}")),
            ("GET", format!("/healthz/{word}")),
            ("GET", format!("/apis/{word}/{word}/{word}")),
            ("GET", format!("/api/v1/namespaces/{word}/pods/{word}/{word}?dryRun={word}")),
            (&word, "/version".to_owned()),
        ] {
            fixture.send(method, &path, None).await;
        }
    }
    let (parts, body) = request("GET", "/api/v1/podtemplates", None).into_parts();
    let denied =
        fixture.server.call(UserInfo::new("nobody", &[]), Request::from_parts(parts, body.into())).await;
    assert_eq!(denied.status(), 403);
    let page = page(&fixture).await;
    assert!(!page.contains("invented"), "{page}");
    assert_eq!(sum(&page, "apiserver_request_total", "verb=other"), 20.0);
    assert_eq!(sum(&page, "apiserver_request_total", "code=403 resource= verb=LIST"), 1.0);
}

#[tokio::test]
async fn time_in_webhooks_is_measured_and_left_out_of_the_sli() {
    let fixture = Fixture::new().await;
    let receiver = Receiver::start().await;
    let rules = json!([{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["*"], "resources": ["secrets"]}]);
    let configuration = json!({"metadata": {"name": "a"}, "webhooks": [receiver.hook("all", "all", rules)]});
    let path = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
    fixture.must("POST", path, Some(&configuration)).await;
    // A consistent list waits until the cache has the configuration.
    fixture.must("GET", path, None).await;
    let secret = json!({"metadata": {"name": "a"}});
    fixture.must("POST", "/api/v1/namespaces/default/secrets", Some(&secret)).await;
    let page = page(&fixture).await;
    let webhook = "name=all.example.com operation=CREATE rejected=false type=validating";
    assert_eq!(sum(&page, "apiserver_admission_webhook_admission_duration_seconds_count", webhook), 1.0);
    let [whole, sli] = ["duration", "sli_duration"].map(|name| {
        sum(&page, &format!("apiserver_request_{name}_seconds_sum"), "resource=secrets verb=POST")
    });
    assert!(whole - sli >= sum(&page, "apiserver_admission_webhook_admission_duration_seconds_sum", webhook));
    assert_eq!(sum(&page, "apiserver_storage_objects", "resource=secrets"), 1.0);
}
