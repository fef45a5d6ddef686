//! Tokens, and who gets to see credentials.

use cri::messages::AuthConfig;

use crate::images::Image;
use crate::mock::*;
use crate::sandbox::*;

const ENCODED_LOGIN: &str = "cm9ib3Q6c2VzYW1l";
const BEARER_CHALLENGE: &str =
    r#"WWW-Authenticate: Bearer realm="http://localhost:6000/token",service="a b""#;

pub fn login(password: &str) -> AuthConfig {
    AuthConfig { username: "robot".into(), password: password.into(), ..AuthConfig::default() }
}

#[test]
fn every_kind_of_credentials_gets_a_token_which_is_renewed() {
    isolated(async {
        let mut issued = 0;
        let tokens = serve(6000, move |request| {
            let key = match request {
                _ if request.contains(ENCODED_LOGIN) || request.contains("public") => "token",
                _ if request.ends_with("grant_type=refresh_token&refresh_token=a%26b") => "access_token",
                _ => return Response::new(401, "", ""),
            };
            issued += 1;
            Response::new(200, "", format!(r#"{{"{key}": "token-{issued}"}}"#))
        });
        // Each token expires after one request.
        let mut valid = 1;
        serve(5000, move |request| {
            if request.contains(&format!("Bearer token-{valid}\r")) {
                valid += 1;
            } else if !request.contains("Bearer direct\r") {
                return Response::new(401, BEARER_CHALLENGE, "");
            }
            respond_with(&Image::with_file("a"), request)
        });
        let store = open_store();
        store.pull("localhost:5000/public", None).await.unwrap();
        assert_eq!(tokens.count("/token?service=a%20b&scope=repository%3Apublic%3Apull "), 3);
        for auth in [
            login("sesame"),
            AuthConfig {
                auth: ENCODED_LOGIN.into(),
                server_address: "http://localhost:5000/v1/".into(),
                ..AuthConfig::default()
            },
            AuthConfig { identity_token: "a&b".into(), ..AuthConfig::default() },
            AuthConfig { registry_token: "direct".into(), ..AuthConfig::default() },
        ] {
            store.pull("localhost:5000/a", Some(&auth)).await.unwrap();
        }
        for auth in [
            None,
            Some(login("wrong")),
            Some(AuthConfig { server_address: "other.test".into(), ..login("sesame") }),
        ] {
            assert_fails(store.pull("localhost:5000/a", auth.as_ref()).await, "401 Unauthorized");
        }
    });
}

#[test]
fn credentials_reach_neither_a_mirror_nor_the_target_of_a_redirect() {
    isolated(async {
        let ask_for_login = |_: &str| Response::new(401, "WWW-Authenticate: Basic realm=a", "");
        let mirror = serve(5001, ask_for_login);
        let tokens = serve(6000, |_| Response::new(200, "", r#"{"token": "anonymous"}"#));
        let storage = serve(5002, |request| {
            if !request.contains("Bearer anonymous") {
                return Response::new(401, BEARER_CHALLENGE, "");
            }
            respond_with(&Image::with_file("a"), request)
        });
        serve(5000, move |request| {
            if !request.contains(ENCODED_LOGIN) {
                return ask_for_login(request);
            }
            Response::new(
                307,
                &format!("Location: //localhost:5002{}", request.split(' ').nth(1).unwrap()),
                "",
            )
        });
        let store = open_store_with(
            "mirrors: {'*': {endpoint: ['localhost:5001/v2/cache'], rewrite: {'^(.*)': 'all/$1'}}}\n\
             configs: {'localhost:5001': {auth: {username: a, password: b}}}",
        );
        store.pull("localhost:5000/a", Some(&login("sesame"))).await.unwrap();
        assert_eq!(mirror.count("GET /v2/cache/all/a/manifests/latest?ns=localhost%3A5000 "), 2);
        assert_eq!(mirror.count("Basic YTpi"), 2);
        for requests in [mirror, storage, tokens] {
            assert_eq!(requests.count(ENCODED_LOGIN), 0);
        }
        assert_fails(
            store.with_mirrors_only(true).pull("localhost:5000/a", Some(&login("sesame"))).await,
            "denied",
        );
    });
}

#[test]
fn the_target_of_a_redirect_gets_its_own_login_from_a_token_server_that_takes_only_post() {
    isolated(async {
        serve(6000, |request| match request {
            _ if request.starts_with("GET") => Response::new(405, "", ""),
            _ if request.ends_with("grant_type=password&username=a&password=b%26") => {
                Response::new(200, "", r#"{"access_token": "granted"}"#)
            }
            _ => Response::new(401, "", ""),
        });
        serve(5001, |request| {
            if !request.contains("Bearer granted") {
                return Response::new(401, BEARER_CHALLENGE, "");
            }
            respond_with(&Image::with_file("a"), request)
        });
        serve(5000, |request| {
            let path = request.split(' ').nth(1).unwrap().replace("/v2/elsewhere", "/admin");
            Response::new(307, &format!("Location: //localhost:5001{path}"), "")
        });

        let store = open_store_with("configs: {'localhost:5001': {auth: {username: a, password: b&}}}");
        store.pull("localhost:5000/a", Some(&login("sesame"))).await.unwrap();
        assert_fails(store.pull("localhost:5000/elsewhere", None).await, "405");
    });
}
