//! Tests of OIDC and the token webhook against a scripted server. The end-to-end tests use a real provider.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jiff::Timestamp;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING as ES256, EcdsaKeyPair, KeyPair};
use serde_json::{Value, json};

use super::provider::{FETCH_BURST, FETCH_INTERVAL, MAX_KEY_AGE};
use super::{Anonymous, Issuers};
use crate::AuthConfig;
use crate::cache::hash_label;
use crate::test_server::{TestServer, skip};

const NOW: i64 = 1_000_000;
const DISCOVERY: &str = "/.well-known/openid-configuration";
const FLAGS: &str =
    "--oidc-issuer-url=$URL --oidc-client-id=k8s --oidc-ca-file=$DIR/ca.pem --oidc-signing-algs=ES256";
const HEADER: &str = "apiVersion: apiserver.config.k8s.io/v1\nkind: AuthenticationConfiguration\n";
const ISSUER: &str = "jwt:\n- issuer: {url: '$URL', audiences: [k8s], certificateAuthority: $CA}\n";

struct SigningKey(&'static str, EcdsaKeyPair);

impl SigningKey {
    fn new(id: &'static str) -> SigningKey {
        let document = EcdsaKeyPair::generate_pkcs8(&ES256, &SystemRandom::new()).expect("a key");
        SigningKey(
            id,
            EcdsaKeyPair::from_pkcs8(&ES256, document.as_ref(), &SystemRandom::new()).expect("a key"),
        )
    }

    fn jwk(&self) -> Value {
        let (x, y) = self.1.public_key().as_ref()[1..].split_at(32);
        json!({"kty": "EC", "crv": "P-256", "kid": self.0, "x": URL_SAFE_NO_PAD.encode(x), "y": URL_SAFE_NO_PAD.encode(y)})
    }

    /// A valid token for `ann`, with these claims replaced.
    fn token(&self, server: &TestServer, changes: Value) -> String {
        self.token_with(json!({"alg": "ES256", "kid": self.0}), server, changes)
    }

    fn token_with(&self, header: Value, server: &TestServer, changes: Value) -> String {
        let mut claims = json!({"iss": server.url, "aud": "k8s", "sub": "ann", "exp": NOW + 5});
        changes.as_object().into_iter().flatten().for_each(|(name, value)| claims[name] = value.clone());
        let signed = [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
        let signature = self.1.sign(&SystemRandom::new(), signed.as_bytes()).expect("a signature");
        format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature))
    }
}

fn publish(server: &TestServer, keys: &[&SigningKey]) {
    server.respond(DISCOVERY, 200, json!({"issuer": server.url, "jwks_uri": format!("{}/keys", server.url)}));
    server.respond("/keys", 200, json!({"keys": keys.iter().map(|key| key.jwk()).collect::<Vec<_>>()}));
}

async fn provider() -> (TestServer, SigningKey) {
    let server = TestServer::start().await;
    let key = SigningKey::new("one");
    publish(&server, &[&key]);
    (server, key)
}

/// The user's name, UID, groups and extras, or the reasons for a rejection.
async fn user_at(sign_in: &AuthConfig, token: &str, seconds: i64) -> Result<String, String> {
    let own = ["api".to_owned()];
    let now = Timestamp::from_second(seconds).expect("a time");
    let user = match sign_in.authentication.known_user(token, now) {
        Some(user) => user,
        None => {
            sign_in
                .authentication
                .verify(token, &own, &own, now)
                .await
                .map_err(|reasons| reasons.join("; "))?
                .user
        }
    };
    Ok(format!("{}|{}|{}|{}", user.name, user.uid, user.groups.join(","), json!(user.extra)))
}

async fn user(sign_in: &AuthConfig, token: &str) -> Result<String, String> {
    user_at(sign_in, token, NOW).await
}

async fn assert_rejected(sign_in: &AuthConfig, token: &str, message: &str) {
    let reason = user(sign_in, token).await.expect_err(message);
    assert!(reason.contains(message) && !reason.contains(token), "expected {message}: {reason}");
}

#[tokio::test]
async fn invalid_tokens_are_rejected() {
    let (server, key) = provider().await;
    let sign_in =
        server.load(&format!("{FLAGS} --oidc-groups-claim=roles --oidc-groups-prefix=o:")).expect("valid");
    let valid = key.token(&server, json!({"roles": "dev", "aud": ["x", "k8s"]}));
    assert_eq!(
        user(&sign_in, &valid).await,
        Ok(format!("{}#ann||o:dev,system:authenticated|{{}}", server.url))
    );
    assert!(
        user_at(&sign_in, &valid, NOW + 6).await.is_err_and(|why| why.contains("expired")),
        "although it is cached"
    );
    for (changes, message) in [
        (json!({"aud": "other"}), r#"oidc: verify token: oidc: expected audience "k8s" got ["other"]"#),
        (json!({"exp": null}), "token is expired"),
        (json!({"exp": "NaN"}), "exp is not a number"),
        (json!({"nbf": NOW + 61}), "before the nbf"),
        (json!({"sub": ""}), "the claim is empty"),
        (json!({"roles": [1]}), "parse groups claim"),
    ] {
        assert_rejected(&sign_in, &key.token(&server, changes), message).await;
    }
    for (header, message) in [
        (json!({"alg": "none"}), "unsupported algorithm"),
        (json!({"alg": "HS256", "kid": "one"}), "unsupported algorithm"),
        (json!({"alg": "ES256", "crit": ["b64"]}), "critical header"),
    ] {
        assert_rejected(&sign_in, &key.token_with(header, &server, json!({})), message).await;
    }
    assert_rejected(
        &sign_in,
        &SigningKey::new("one").token(&server, json!({})),
        "failed to verify signature",
    )
    .await;
    assert_eq!(
        user(&sign_in, &key.token(&server, json!({"iss": "https://other"}))).await,
        Err(String::new())
    );
}

#[tokio::test]
async fn keys_rotate_and_fetches_are_limited() {
    let (server, old) = provider().await;
    let new = SigningKey::new("two");
    let sign_in = server.load(FLAGS).expect("valid");
    let [old_token, new_token] = [&old, &new].map(|key| key.token(&server, json!({})));
    user(&sign_in, &old_token).await.expect("the first key");
    publish(&server, &[&new]);
    user(&sign_in, &new_token).await.expect("an unknown key is fetched");
    server.requests("/keys");
    let started = tokio::time::Instant::now();
    for _ in 0..30 {
        assert_rejected(&sign_in, &old_token, "failed to verify signature").await;
    }
    let allowed = u64::from(FETCH_BURST) + started.elapsed().as_secs() / FETCH_INTERVAL.as_secs();
    assert!(server.requests("/keys").len() as u64 <= allowed);
    publish(&server, &[]);
    skip(MAX_KEY_AGE).await;
    assert_rejected(&sign_in, &new_token, "failed to verify signature").await;
}

#[tokio::test]
async fn a_failing_provider_adds_no_key_and_recovers() {
    let server = TestServer::start().await;
    let key = SigningKey::new("one");
    let sign_in = server.load(FLAGS).expect("valid without the provider");
    let token = key.token(&server, json!({}));
    let keys = format!("{}/keys", server.url);
    for (status, body) in [
        (503, String::new()),
        (200, json!({"issuer": "https://other", "jwks_uri": keys}).to_string()),
        (200, json!({"issuer": server.url, "jwks_uri": keys.replace("https", "http")}).to_string()),
        (200, " ".repeat(2 << 20)),
        (302, DISCOVERY.to_owned()),
    ] {
        publish(&server, &[&key]);
        server.respond(DISCOVERY, status, body);
        assert_rejected(&sign_in, &token, "oidc: authenticator not initialized").await;
        skip(FETCH_INTERVAL).await;
    }
    publish(&server, &[&key]);
    user(&sign_in, &token).await.expect("recovered");
    server.respond("/keys", 500, "");
    skip(MAX_KEY_AGE).await;
    user(&sign_in, &token).await.expect("the known key stays");
    assert_rejected(&sign_in, &SigningKey::new("two").token(&server, json!({})), "fetching keys").await;
}

#[tokio::test]
async fn expressions_map_and_validate_and_the_file_is_reloaded() {
    let (server, key) = provider().await;
    let rules = "  claimValidationRules:
  - {claim: hd, requiredValue: example.com}
  - {expression: 'claims.exp - claims.nbf <= 3600.0', message: too long}
  claimMappings:
    username: {expression: \"'x:' + claims.sub\"}
    groups: {expression: \"claims.roles.split(',')\"}
    uid: {claim: sub}
    extra: [{key: example.com/team, valueExpression: 'claims.?a__dot__b.orValue(null)'}]
  userValidationRules: [{expression: \"user.groups.all(g, !g.startsWith('system:'))\", message: reserved}]";
    server.write("config", &format!("{HEADER}{ISSUER}{rules}"));
    let sign_in = server.load("--authentication-config=$DIR/config").expect("valid");
    let token = |name: &str, value: Value| {
        let mut claims = json!({"hd": "example.com", "nbf": NOW, "roles": "a,,b"});
        claims[name] = value;
        key.token(&server, claims)
    };
    let valid = token("a.b", json!("t"));
    let expected = r#"x:ann|ann|a,b,system:authenticated|{"example.com/team":["t"]}"#;
    assert_eq!(user(&sign_in, &valid).await.as_deref(), Ok(expected));
    assert_rejected(&sign_in, &token("hd", json!("other")), "Got = other, want = example.com").await;
    assert_rejected(&sign_in, &token("nbf", json!(1)), "failed: too long").await;
    assert_rejected(&sign_in, &token("roles", json!("system:masters")), "failed: reserved").await;
    assert_rejected(&sign_in, &token("a.b", json!(1)), "must return a string or a list").await;
    let changed = format!("{HEADER}{ISSUER}{}", rules.replace("x:", "y:"));
    server.respond("/keys", 500, "");
    for (text, name) in
        [("jwt: [".to_owned(), "x:"), (format!("{changed}\nanonymous: {{}}"), "x:"), (changed, "y:")]
    {
        server.write("config", &text);
        skip(Duration::from_secs(1)).await;
        assert!(user(&sign_in, &valid).await.expect("the keys are kept").starts_with(name), "{text}");
    }
}

#[tokio::test]
async fn distributed_groups_are_fetched_and_verified() {
    let (server, key) = provider().await;
    let sign_in =
        server.load(&format!("{FLAGS} --oidc-groups-claim=groups --oidc-username-prefix=-")).expect("valid");
    let source = json!({"endpoint": format!("{}/groups", server.url)});
    let token = key.token(&server, json!({"_claim_names": {"groups": "a"}, "_claim_sources": {"a": source}}));
    server.respond("/groups", 200, SigningKey::new("one").token(&server, json!({"groups": ["forged"]})));
    assert_rejected(&sign_in, &token, "could not expand distributed claims").await;
    server.respond("/groups", 200, key.token(&server, json!({"groups": ["far"]})));
    assert_eq!(user(&sign_in, &token).await.as_deref(), Ok("ann||far,system:authenticated|{}"));
}

#[test]
fn invalid_configurations_name_line_and_field() {
    let valid = format!(
        "{HEADER}jwt:\n- issuer: {{url: 'https://a', audiences: [k8s]}}\n  claimMappings:\n    username: {{claim: sub, prefix: ''}}\n"
    );
    let parse = |text: &str| {
        Issuers::parse(text, &["https://cluster".to_owned()], None)
            .map(|issuers| issuers.anonymous)
            .map_err(|error| format!("{error:#}"))
    };
    assert_eq!(parse(&valid), Ok(None));
    let anonymous = format!("{HEADER}anonymous: {{enabled: true, conditions: [{{path: /livez}}]}}");
    assert_eq!(parse(&anonymous), Ok(Some(Anonymous::Paths(vec!["/livez".to_owned()]))));
    let name = "claim: sub, prefix: ''";
    parse(
        &valid.replace(name, "expression: \"claims.?email_verified.orValue(true) ? claims.email : dyn('')\""),
    )
    .expect("valid");
    for (old, new, message) in [
        (
            "https://a",
            "http://a",
            r#"line 4: jwt[0].issuer.url: Invalid value: "http://a": URL scheme must be https"#,
        ),
        ("https://a", "https://cluster", "must not overlap with disallowed issuers: [https://cluster]"),
        ("[k8s]", "[a, b]", "audienceMatchPolicy must be MatchAny for multiple audiences"),
        ("[k8s]", "[a], certificateAuthority: x", r#"Invalid value: "<omitted>""#),
        ("[k8s]", "[a], egressSelectorType: cluster", "not supported"),
        ("audiences", "audience", "unknown field"),
        (", prefix: ''", "", "line 6: jwt[0].claimMappings.username.prefix: Required value"),
        (name, "expression: claims.email", "claims.email_verified must be used"),
        (name, "expression: user.name", "compilation failed"),
        ("  claimM", "  userValidationRules: [{expression: user.uid}]\n  claimM", "must evaluate to bool"),
        (
            "    username",
            "    extra: [{key: a.k8s.io/b, valueExpression: claims.a}]\n    username",
            "reserved",
        ),
        ("jwt:", "anonymous: {conditions: [{path: /}]}\njwt:", "enabled should be set to true"),
        ("kind: Authentication", "kind: Authorization", "expected apiVersion"),
    ] {
        let error = parse(&valid.replace(old, new)).expect_err(message);
        assert!(error.contains(message), "{new}: {error}");
    }
}

#[tokio::test]
async fn the_webhook_is_cached_and_fails_closed() {
    let server = TestServer::start().await;
    let sign_in = server.load("--authentication-token-webhook-config-file=$DIR/kubeconfig").expect("valid");
    let accept = |audiences: Value| json!({"status": {"authenticated": true, "audiences": audiences, "user": {"username": "bo", "groups": null}}});
    server.respond("/hook", 200, accept(Value::Null));
    let both = tokio::join!(user(&sign_in, "first"), user(&sign_in, "first"));
    assert_eq!((both.0.as_deref(), both.1.is_ok()), (Ok("bo||system:authenticated|{}"), true));
    let review = json!({"apiVersion": "authentication.k8s.io/v1beta1", "kind": "TokenReview", "metadata": {}, "spec": {"token": "first", "audiences": ["api"]}});
    assert_eq!(server.requests("/hook"), [review]);
    for (status, body, message) in [
        (403, "no access for s3cret".to_owned(), "status code 403"),
        (302, "/hook".to_owned(), "status code 302"),
        (200, String::new(), "not JSON"),
        (200, " ".repeat(2 << 20), "larger than"),
        (200, json!({"status": {"authenticated": "s3cret"}}).to_string(), "wrong type"),
        (200, json!({"status": {"authenticated": true}}).to_string(), "no username"),
        (200, json!({"status": {"error": "s3cret is revoked"}}).to_string(), "[token] is revoked"),
        (200, accept(json!(["other"])).to_string(), ""),
    ] {
        server.respond("/hook", status, body);
        assert_rejected(&sign_in, "s3cret", message).await;
    }
    user(&sign_in, "first").await.expect("cached");
    skip(Duration::from_secs(120)).await;
    user(&sign_in, "first").await.expect_err("expired");
}

#[tokio::test]
async fn key_set_metrics_follow_the_configuration() {
    let (server, key) = provider().await;
    server.write(
        "config",
        &format!("{HEADER}{ISSUER}  claimMappings: {{username: {{claim: sub, prefix: ''}}}}"),
    );
    let sign_in = server.load("--authentication-config=$DIR/config").expect("valid");
    sign_in.authentication.start();
    user(&sign_in, &key.token(&server, json!({}))).await.expect("a user");

    let issuer = hash_label(server.url.as_bytes());
    let key_set = hash_label(json!({"keys": [key.jwk()]}).to_string().as_bytes());
    let series = [
        format!(r#"last_key_set_info{{hash="{key_set}",jwt_issuer_hash="{issuer}"}} 1"#),
        format!(r#"last_timestamp_seconds{{jwt_issuer_hash="{issuer}",result="success"}}"#),
        format!(r#"last_config_info{{hash="{}"}} 1"#, hash_label(HEADER.as_bytes())),
    ];
    let is_reported =
        |series: &String| instrumentation::API_SERVER.page_without_process().text().contains(series);
    assert_eq!(series.each_ref().map(is_reported), [true, true, false]);

    server.write("config", HEADER);
    skip(Duration::from_secs(2)).await;
    sign_in.authentication.reload();
    assert_eq!(series.each_ref().map(is_reported), [false, false, true]);
}
