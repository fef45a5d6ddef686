//! The AWS credential chain, discovery and instance lookups, against one server that stands for the metadata services,
//! STS and EC2.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use cloud::aws::{Aws, AwsConfig};
use cloud::provider::{InstanceState, Instances, NodeRef, ProviderError, ProviderResult};
use http::{Request, Response};
use jiff::SignedDuration;
use serde_json::json;

use crate::loopback::{Server, environment, response};
use crate::moto::error;

const FAR: &str = "2999-01-01T00:00:00Z";

#[derive(Default)]
struct State {
    /// The access key, region and session token of each EC2 request.
    callers: Vec<String>,
    /// The access key that EC2 rejects.
    revoked: String,
    /// How many credentials the instance's role has issued, and whether they are expired.
    issued: usize,
    issues_expired: bool,
}

fn header<'a>(request: &'a Request<Bytes>, name: &str) -> &'a str {
    request.headers().get(name).map_or("", |value| value.to_str().expect("ASCII"))
}

fn issue(key: &str, expiry: &str) -> Response<Bytes> {
    let document =
        json!({"AccessKeyId": key, "SecretAccessKey": "s", "Token": "session", "Expiration": expiry});
    response(200, document.to_string())
}

fn serve(state: &mut State, request: &Request<Bytes>) -> Response<Bytes> {
    let has_token = header(request, "x-aws-ec2-metadata-token") == "imds";
    match (request.method().as_str(), request.uri().path().trim_start_matches("/latest/meta-data/")) {
        ("POST", "/") => query(state, request),
        ("GET", "/container") if header(request, "authorization") == "token" => issue("container", FAR),
        ("PUT", "/latest/api/token")
            if !header(request, "x-aws-ec2-metadata-token-ttl-seconds").is_empty() =>
        {
            response(200, "imds")
        }
        _ if !has_token => response(401, ""),
        ("GET", "placement/region") => response(200, "eu-west-3"),
        ("GET", "mac") => response(200, "02:00:00:00:00:01"),
        ("GET", "network/interfaces/macs/02:00:00:00:00:01/vpc-id") => response(200, "vpc-1"),
        ("GET", "iam/security-credentials/") => response(200, "node\n"),
        ("GET", "iam/security-credentials/node") => {
            state.issued += 1;
            issue(
                &format!("instance{}", state.issued),
                if state.issues_expired { "2000-01-01T00:00:00Z" } else { FAR },
            )
        }
        _ => response(404, ""),
    }
}

/// STS issues keys that name the role and what it was given. EC2 knows no instance.
fn query(state: &mut State, request: &Request<Bytes>) -> Response<Bytes> {
    let body = String::from_utf8_lossy(request.body());
    let field = |name: &str| {
        body.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('=')).unwrap_or("")
    };
    let scope: Vec<&str> = header(request, "authorization").split(['=', '/']).collect();
    let action = field("Action");
    let key = scope.get(1).copied().unwrap_or_default();
    if action == "DescribeInstances" {
        state.callers.push(format!("{key} {} {}", scope[3], header(request, "x-amz-security-token")));
        return if key == state.revoked {
            response(400, error("RequestExpired"))
        } else {
            response(200, "<DescribeInstancesResponse><reservationSet/></DescribeInstancesResponse>")
        };
    }
    let key = format!("{}({key}{}{})", field("RoleArn"), field("WebIdentityToken"), field("ExternalId"));
    let credentials = format!(
        "<AccessKeyId>{key}</AccessKeyId><SecretAccessKey>s</SecretAccessKey><SessionToken>session</SessionToken>\
         <Expiration>{FAR}</Expiration>"
    );
    response(200, format!("<R><{action}Result><Credentials>{credentials}</Credentials></{action}Result></R>"))
}

struct Account {
    server: Server,
    state: Arc<Mutex<State>>,
    home: tempfile::TempDir,
}

fn node(age: SignedDuration) -> NodeRef {
    let created = Some(environment(&[]).clock.now() - age);
    NodeRef { provider_id: Some("aws:///z/i-1".to_owned()), created, ..NodeRef::default() }
}

impl Account {
    async fn start() -> Self {
        let state = Arc::new(Mutex::new(State::default()));
        let shared = state.clone();
        let handler = move |request| std::future::ready(serve(&mut shared.lock().expect("a lock"), &request));
        let home = tempfile::tempdir().expect("a directory");
        std::fs::create_dir(home.path().join(".aws")).expect("a directory");
        Self { server: Server::start(handler).await, state, home }
    }

    fn state(&self) -> std::sync::MutexGuard<'_, State> {
        self.state.lock().expect("a lock")
    }

    /// Writes a file in `~/.aws`, and returns its path.
    fn write(&self, name: &str, text: &str) -> String {
        let path = self.home.path().join(".aws").join(name);
        std::fs::write(&path, text).expect("a file");
        path.display().to_string()
    }

    /// A provider without `--cloud-config`.
    async fn provider(&self, variables: &[(&str, &str)]) -> Result<Aws, String> {
        let url = self.server.url.as_str();
        let home = self.home.path().to_str().expect("UTF-8");
        let common = [("HOME", home), ("AWS_ENDPOINT_URL", url), ("AWS_EC2_METADATA_SERVICE_ENDPOINT", url)];
        let environment = environment(&[&common[..], variables].concat());
        Aws::new(AwsConfig::default(), "test", &environment).await.map_err(|error| error.to_string())
    }

    /// The access key that signs the provider's next request.
    async fn caller(&self, aws: &Aws) -> ProviderResult<String> {
        aws.state(&node(SignedDuration::from_hours(1))).await?;
        Ok(self.state().callers.pop().expect("a request").trim().to_owned())
    }
}

const CONFIG: &str = r#"
[profile plain]
region = ap-south-1
aws_access_key_id = overridden
aws_secret_access_key = s
[profile one]
role_arn = one
source_profile = plain
external_id = +id
[profile two]
role_arn = two
source_profile = one
[profile own]
role_arn = own
source_profile = own
aws_access_key_id = mine
aws_secret_access_key = s
[profile node]
role_arn = node
credential_source = Ec2InstanceMetadata
[profile process]
credential_process = echo '{"Version": 1, "AccessKeyId": "printed", "SecretAccessKey": "s"}'
[profile loop]
role_arn = loop
source_profile = loop
[profile half]
aws_access_key_id = half
[profile sso]
sso_session = company
"#;

#[tokio::test]
async fn sources_are_tried_in_the_order_of_the_sdks() {
    let account = Account::start().await;
    account.write("config", CONFIG);
    account.write("credentials", "[plain]\naws_access_key_id = file\naws_secret_access_key = s\n");
    let token = account.write("token", "token\n");
    let url = format!("{}/container", account.server.url);
    let profile = |name| vec![("AWS_PROFILE", name)];
    let keys =
        vec![("AWS_ACCESS_KEY_ID", "env"), ("AWS_SECRET_ACCESS_KEY", "s"), ("AWS_REGION", "us-east-2")];
    let web = vec![("AWS_WEB_IDENTITY_TOKEN_FILE", token.as_str()), ("AWS_ROLE_ARN", "web")];
    let container = vec![
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", url.as_str()),
        ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", token.as_str()),
    ];
    for (variables, expected) in [
        (Vec::new(), "instance1 eu-west-3 session"),
        (container.clone(), "container eu-west-3 session"),
        ([container, profile("plain")].concat(), "file ap-south-1"),
        ([web.clone(), profile("plain")].concat(), "web(token) ap-south-1 session"),
        ([keys, web, profile("plain")].concat(), "env us-east-2"),
        (profile("two"), "two(one(file%2Bid)) eu-west-3 session"),
        (profile("own"), "own(mine) eu-west-3 session"),
        (profile("node"), "node(instance2) eu-west-3 session"),
        (profile("process"), "printed eu-west-3"),
    ] {
        let aws = account.provider(&variables).await.expect("a provider");
        assert_eq!(account.caller(&aws).await.as_deref(), Ok(expected), "{variables:?}");
    }
    for (variables, expected) in [
        (profile("missing"), "there is no profile \"missing\""),
        (profile("loop"), "source_profile forms a loop"),
        (profile("half"), "must be set together"),
        (profile("sso"), "not supported"),
        (vec![("AWS_ACCESS_KEY_ID", "env")], "must be set together"),
        (vec![("AWS_WEB_IDENTITY_TOKEN_FILE", token.as_str())], "requires AWS_ROLE_ARN"),
        (vec![("AWS_CONTAINER_CREDENTIALS_FULL_URI", "ftp://127.0.0.1/")], "must use https"),
    ] {
        let error = account.provider(&variables).await.err().expect("refused");
        assert!(error.contains(expected), "{error}");
    }
    assert_eq!(account.state().issued, 2, "the instance's role stands in for no broken source");
}

#[tokio::test]
async fn credentials_are_cached_and_renewed_when_they_expire_or_are_rejected() {
    let account = Account::start().await;
    account.state().issues_expired = true;
    let aws = account.provider(&[]).await.expect("a provider");
    assert_eq!(account.caller(&aws).await.as_deref(), Ok("instance1 eu-west-3 session"));
    account.state().issues_expired = false;
    for _ in 0..2 {
        assert_eq!(account.caller(&aws).await.as_deref(), Ok("instance2 eu-west-3 session"));
    }
    account.state().revoked = "instance2".to_owned();
    assert_eq!(account.caller(&aws).await.as_deref(), Ok("instance3 eu-west-3 session"));

    let keys = |key: &str| {
        account.write("credentials", &format!("[default]\naws_access_key_id={key}\naws_secret_access_key=s"))
    };
    keys("old");
    account.state().revoked = "old".to_owned();
    let aws = account.provider(&[]).await.expect("a provider");
    let rejected = account.caller(&aws).await.expect_err("rejected").to_string();
    assert!(
        rejected.starts_with("invalid or expired credentials: DescribeInstances: RequestExpired"),
        "{rejected}"
    );
    account.write("credentials", "");
    account.caller(&aws).await.expect_err("the instance's role does not take over");
    keys("new");
    assert_eq!(account.caller(&aws).await.as_deref(), Ok("new eu-west-3"));
}

#[tokio::test]
async fn an_empty_response_means_gone_only_for_an_old_node() {
    let account = Account::start().await;
    let aws = account.provider(&[]).await.expect("a provider");
    assert_eq!(aws.state(&node(SignedDuration::from_hours(2))).await, Ok(InstanceState::Gone));
    let new = aws.state(&node(SignedDuration::from_secs(30))).await;
    assert!(matches!(&new, Err(ProviderError::Transient(what)) if what.contains("not visible")), "{new:?}");
}
