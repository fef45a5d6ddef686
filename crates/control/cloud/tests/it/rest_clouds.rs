//! What GCP and Azure both do: the provider contract, token renewal, throttling, failed operations and bad responses.

use std::time::Duration;

use api_machinery::clock::Clock;
use cloud::environment::Environment;
use cloud::provider::{InstanceState, NodeRef, ProviderError};
use serde_json::json;

use crate::contract::{self, TestCloud};
use crate::fake::{Fake, assert_fails, delete, ensure, service};
use crate::loopback::environment;

macro_rules! both_clouds {
    ($scenario:ident) => {
        mod $scenario {
            #[tokio::test]
            async fn gce() {
                let fake = super::Fake::start("gce").await;
                super::$scenario(&fake).await;
            }

            #[tokio::test]
            async fn azure() {
                let fake = super::Fake::start("azure").await;
                super::$scenario(&fake).await;
            }
        }
    };
}

both_clouds!(keeps_the_provider_contract);
async fn keeps_the_provider_contract(fake: &Fake) {
    contract::run(fake).await;
}

both_clouds!(tokens_are_cached_and_renewed);
async fn tokens_are_cached_and_renewed(fake: &Fake) {
    let simulated = Environment { clock: Clock::simulated(jiff::Timestamp::UNIX_EPOCH), ..environment(&[]) };
    let provider = fake.try_provider("", &simulated).await.expect("a provider");
    let node = fake.node(&*provider, json!([])).await;
    let instances = provider.instances().expect("instances");
    let new_tokens = async || {
        assert_eq!(instances.state(&node).await, Ok(InstanceState::On));
        fake.call("take", json!(["grants"])).as_array().expect("a list").len()
    };
    assert_eq!([new_tokens().await, new_tokens().await], [1, 0]);
    fake.call("revoke_tokens", json!([]));
    assert_eq!(new_tokens().await, 1, "a rejected token is replaced");
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(3400)).await;
    tokio::time::resume();
    assert_eq!([new_tokens().await, new_tokens().await], [1, 0], "it is renewed before it expires");
}

both_clouds!(only_the_clouds_own_not_found_means_that_an_instance_is_gone);
async fn only_the_clouds_own_not_found_means_that_an_instance_is_gone(fake: &Fake) {
    let provider = fake.configured("").await;
    let node = fake.node(&*provider, json!([])).await;
    let instances = provider.instances().expect("instances");
    let redirect = json!({"location": fake.elsewhere.url});
    for (status, headers, body) in [(404, json!({}), "<html>"), (200, json!({}), ""), (307, redirect, "")] {
        fake.call("inject", json!(["GET", status, headers, body]));
        instances.state(&node).await.expect_err("no conclusion");
    }
    let id = node.provider_id.clone().expect("an ID");
    let other_account = id.replace("//shop/", "//other/").replace("/sub/", "/other/");
    for id in [other_account, format!("{id}/../x"), format!("{id}?x"), "aws:///zone/i-1".to_owned()] {
        let result = instances.state(&NodeRef { provider_id: Some(id), ..node.clone() }).await;
        assert!(matches!(result, Err(ProviderError::Permanent(_))), "{result:?}");
    }
}

both_clouds!(throttling_is_waited_out_or_reported);
async fn throttling_is_waited_out_or_reported(fake: &Fake) {
    let provider = fake.configured("").await;
    let spec = service("web", &[fake.node(&*provider, json!([])).await]);
    let throttle = |request: &str, seconds: &str| {
        fake.call("inject", json!([request, 429, {"retry-after": seconds}, ""]))
    };
    throttle("GET", "42");
    assert_fails(ensure(&*provider, &spec).await, "throttled, retrying in 42s");
    for request in ["GET", "POST", "PUT", "/operations/"] {
        throttle(request, "0");
    }
    ensure(&*provider, &spec).await.expect("brief throttling is waited out");
}

both_clouds!(operations_are_polled_and_their_errors_reported);
async fn operations_are_polled_and_their_errors_reported(fake: &Fake) {
    let provider = fake.configured("").await;
    let spec = service("web", &[fake.node(&*provider, json!([])).await]);
    let before = fake.resources().await;
    let running = json!({"status": "InProgress"}).to_string();
    fake.call("inject", json!(["/operations/", 200, {}, running]));
    fake.call("fail_operation", json!([403, "QUOTA_EXCEEDED", "no addresses\nleft"]));
    let error = ensure(&*provider, &spec).await.expect_err("the operation failed");
    assert!(error.starts_with("quota exceeded") && error.ends_with("no addresses left"), "{error}");
    // An operation that asks for more time than a call has is left to the next call.
    fake.call("inject", json!(["/operations/", 200, {"retry-after": "3600"}, running]));
    assert_fails(ensure(&*provider, &spec).await, "still in progress");
    fake.call("end_operations", json!([]));
    ensure(&*provider, &spec).await.expect("resumed");
    delete(&*provider, &spec).await;
    assert_eq!(fake.resources().await, before);
}

/// The check that every other test relies on.
#[tokio::test]
async fn requests_and_responses_that_differ_from_the_descriptions_are_noticed() {
    let disk = "/subscriptions/sub/resourceGroups/Shop/providers/Microsoft.Compute/disks/d";
    let properties =
        json!({"diskSizeGb": 1, "diskIOPSReadWrite": "1", "creationData": {"createOption": "Blank"}});
    let cases = [
        (
            ("gce", "POST", "/compute/v1/projects/shop/global/firewalls?dryRun=1".to_owned()),
            json!({"name": "Upper", "sourceRange": [], "direction": "IN", "priority": "1"}),
            vec![
                "query.dryRun: unknown",
                "sourceRange: unknown",
                "'Upper' does not match",
                "'IN' is not one of",
                "type integer",
            ],
        ),
        (
            ("azure", "PUT", format!("{disk}?api-version=2020-01-01")),
            json!({"properties": properties}),
            vec![
                "api-version must be",
                "location: missing",
                "diskSizeGb: unknown",
                "'Blank' is not one of",
                "type integer",
            ],
        ),
    ];
    for ((vendor, method, url), body, expected) in cases {
        let fake = Fake::start(vendor).await;
        let token = fake.call("issue", json!(["test"]));
        let headers = json!({"authorization": token, "content-type": "application/json"});
        fake.call("http", json!([method, url, headers, body.to_string()]));
        let violations = fake.take_violations().join("\n");
        assert!(expected.iter().all(|one| violations.contains(one)), "{violations}");

        let provider = fake.configured("").await;
        let handle = fake.add_foreign_volume().await;
        fake.call("store", json!([handle, {"colour": "red"}]));
        provider.volumes().expect("volumes").delete(&handle).await.expect_err("it is foreign");
        assert!(fake.take_violations().iter().any(|one| one.ends_with("response.colour: unknown")));
    }
}
