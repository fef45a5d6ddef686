//! A moto server for one test, behind a proxy that injects faults.
#![expect(clippy::disallowed_methods, reason = "the test starts the simulated cloud")]

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cloud::aws::client::{Client, Endpoint, Parameters};
use cloud::aws::session::Session;
use cloud::aws::{Aws, AwsConfig};
use cloud::environment::Environment;
use cloud::request::HttpClient;
use http::{Request, Response};
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::task::JoinSet;

use crate::contract::{Faults, Refusal};
use crate::loopback::{self, Server, response};

/// A fault for one request.
#[derive(Clone, Debug)]
pub enum Fault {
    /// It is not executed, and gets this status, `Retry-After` and body.
    Refuse(u16, Option<u64>, String),
    /// It is executed, and gets a server error.
    LoseReply,
    /// It is not executed, and gets a successful response.
    Lie(String),
}

/// An error as EC2 and ELB write it, near enough for both.
pub fn error(code: &str) -> String {
    format!(
        "<Response><Errors><Error><Code>{code}</Code><Message>as told</Message></Error></Errors></Response>"
    )
}

#[derive(Default)]
struct Orders {
    /// The pending faults of each action.
    faults: BTreeMap<String, Vec<Fault>>,
    /// The action and body of every request, in order.
    seen: Vec<(String, String)>,
    /// Responses by idempotency token. EC2 replays them, and moto does not.
    made: BTreeMap<String, Bytes>,
}

/// The simulated cloud.
pub struct Moto {
    child: Child,
    orders: Arc<Mutex<Orders>>,
    _tasks: JoinSet<()>,
    proxy: Server,
    /// The faults of the contract suite.
    pub faults: Arc<Faults>,
    pub client: Client,
    pub vpc: String,
    pub zone: String,
}

pub fn environment() -> Environment {
    let keys = [("AWS_ACCESS_KEY_ID", "test"), ("AWS_SECRET_ACCESS_KEY", "test")];
    loopback::environment(&[
        keys[0],
        keys[1],
        ("AWS_REGION", "us-east-1"),
        ("AWS_EC2_METADATA_DISABLED", "true"),
    ])
}

impl Moto {
    /// A cloud with only a default VPC.
    pub async fn start() -> Self {
        let program = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../../out/moto/bin/moto_server");
        assert!(program.exists(), "this test needs {}; run `make setup-tests`", program.display());
        let mut child = Command::new(program)
            .args(["-H", "127.0.0.1", "-p", "0"])
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .expect("moto starts");
        let mut lines = BufReader::new(child.stderr.take().expect("piped")).lines();
        let mut tasks = JoinSet::new();
        let server = loop {
            let line = lines.next_line().await.expect("readable").expect("moto says where it listens");
            if let Some((_, address)) = line.split_once("Running on http://") {
                break address.trim().to_owned();
            }
        };
        // Drain its request log, or it would block.
        tasks.spawn(async move { while let Ok(Some(_)) = lines.next_line().await {} });
        let orders = Arc::new(Mutex::new(Orders::default()));
        let faults = Arc::new(Faults::default());
        let proxy = proxy(server, orders.clone(), faults.clone()).await;
        let client = Client::new(Session::new(&AwsConfig::default(), &environment()).expect("a session"))
            .expect("a client");
        let mut moto = Self {
            child,
            orders,
            _tasks: tasks,
            proxy,
            faults,
            client,
            vpc: String::new(),
            zone: "us-east-1a".to_owned(),
        };
        moto.vpc = moto.value("DescribeVpcs", Parameters::default(), "vpcId").await;
        moto
    }

    pub fn config(&self) -> AwsConfig {
        AwsConfig {
            region: "us-east-1".to_owned(),
            vpc: self.vpc.clone(),
            default_zone: Some(self.zone.clone()),
            ec2_endpoint: Some(self.proxy.url.clone()),
            elb_endpoint: Some(self.proxy.url.clone()),
            sts_endpoint: Some(self.proxy.url.clone()),
            ..AwsConfig::default()
        }
    }

    /// The provider under test.
    pub async fn provider(&self) -> Aws {
        self.provider_with(self.config()).await
    }

    pub async fn provider_with(&self, config: AwsConfig) -> Aws {
        Aws::new(config, "test", &environment()).await.expect("a provider")
    }

    /// Queues faults for the next requests of this action.
    pub fn fail(&self, action: &str, faults: impl IntoIterator<Item = Fault>) {
        self.orders.lock().faults.entry(action.to_owned()).or_default().extend(faults);
    }

    /// Clears all faults.
    pub fn calm(&self) {
        self.orders.lock().faults.clear();
    }

    /// Whether all queued faults were used.
    pub fn is_calm(&self) -> bool {
        self.orders.lock().faults.values().all(Vec::is_empty)
    }

    /// The number of requests for an action so far.
    pub fn count(&self, action: &str) -> usize {
        self.orders.lock().seen.iter().filter(|(seen, _)| seen == action).count()
    }

    /// The body of the last request for an action.
    pub fn last(&self, action: &str) -> String {
        self.orders.lock().seen.iter().rfind(|(seen, _)| seen == action).expect("a request").1.clone()
    }

    fn endpoint(&self, elb: bool) -> Endpoint {
        let (service, version) =
            if elb { ("elasticloadbalancing", "2015-12-01") } else { ("ec2", "2016-11-15") };
        Endpoint { uri: self.proxy.url.parse().expect("an address"), service, version }
    }

    /// Calls EC2.
    pub async fn ec2(&self, action: &str, parameters: Parameters) -> String {
        self.client
            .call(&self.endpoint(false), action, &parameters)
            .await
            .unwrap_or_else(|e| panic!("{action}: {e:?}"))
    }

    /// Calls ELB.
    pub async fn elb(&self, action: &str, parameters: Parameters) -> String {
        self.client
            .call(&self.endpoint(true), action, &parameters)
            .await
            .unwrap_or_else(|e| panic!("{action}: {e:?}"))
    }

    /// The first element of this name in an EC2 response.
    pub async fn value(&self, action: &str, parameters: Parameters, element: &str) -> String {
        values(&self.ec2(action, parameters).await, element).into_iter().next().unwrap_or_default()
    }

    /// Starts a machine; returns its ID.
    pub async fn run_instance(&self) -> String {
        let parameters = Parameters::default()
            .with("ImageId", "ami-12c6146b")
            .with("InstanceType", "m5.large")
            .with("Placement.AvailabilityZone", &self.zone)
            .with("MinCount", "1")
            .with("MaxCount", "1");
        self.value("RunInstances", parameters, "instanceId").await
    }

    /// Tags two subnets, in two zones, for load balancers.
    pub async fn tag_subnets(&self) {
        let subnets = values(&self.ec2("DescribeSubnets", Parameters::default()).await, "subnetId");
        let parameters = Parameters::default()
            .with("ResourceId.1", &subnets[0])
            .with("ResourceId.2", &subnets[1])
            .with("Tag.1.Key", "kubernetes.io/role/elb")
            .with("Tag.1.Value", "1");
        self.ec2("CreateTags", parameters).await;
    }

    /// The numbers of load balancers, listeners and target groups.
    pub async fn balancers(&self) -> (usize, usize, usize) {
        let balancers = self.elb("DescribeLoadBalancers", Parameters::default()).await;
        let arns = values(&balancers, "LoadBalancerArn");
        let mut listeners = 0;
        for arn in &arns {
            let of = Parameters::default().with("LoadBalancerArn", arn);
            listeners += values(&self.elb("DescribeListeners", of).await, "ListenerArn").len();
        }
        let groups = self.elb("DescribeTargetGroups", Parameters::default()).await;
        (arns.len(), listeners, values(&groups, "TargetGroupName").len())
    }

    /// The targets of all target groups: machine and port.
    pub async fn targets(&self) -> Vec<String> {
        let groups = self.elb("DescribeTargetGroups", Parameters::default()).await;
        let mut all = Vec::new();
        for arn in values(&groups, "TargetGroupArn") {
            let health =
                self.elb("DescribeTargetHealth", Parameters::default().with("TargetGroupArn", arn)).await;
            let ports = values(&health, "Port");
            all.extend(values(&health, "Id").into_iter().zip(ports).map(|(id, port)| format!("{id}:{port}")));
        }
        all.sort();
        all
    }

    /// The IDs of all volumes that there are.
    pub async fn volumes(&self) -> Vec<String> {
        let mut volumes = values(
            &self
                .ec2(
                    "DescribeVolumes",
                    Parameters::default().filter(1, "tag-key", &["skiff.dev/persistent-volume"]),
                )
                .await,
            "volumeId",
        );
        volumes.dedup();
        volumes
    }

    /// Shuts down cleanly.
    pub async fn stop(mut self) {
        self.child.kill().await.expect("moto ends");
    }
}

/// The texts of all elements of a name.
pub fn values(response: &str, element: &str) -> Vec<String> {
    let document = cloud::aws::xml::parse(response).expect("XML");
    let found = document.descendants().filter(|node| node.tag_name().name() == element);
    found.filter_map(|node| node.text()).map(str::to_owned).collect()
}

async fn proxy(server: String, orders: Arc<Mutex<Orders>>, faults: Arc<Faults>) -> Server {
    let http = HttpClient::new(None).expect("a client");
    Server::start(move |request: Request<Bytes>| {
        let http = http.clone();
        let server = server.clone();
        let orders = orders.clone();
        let faults = faults.clone();
        async move {
            let is_write = !request.body().starts_with(b"Action=Describe");
            let refuse = |refusal| match refusal {
                Refusal::Credentials => response(401, error("AuthFailure")),
                Refusal::Permission => response(403, error("UnauthorizedOperation")),
                Refusal::Quota => response(400, error("ResourceLimitExceeded")),
            };
            faults.serve(is_write, refuse, pass(&http, &server, &orders, request)).await
        }
    })
    .await
}

async fn pass(
    http: &HttpClient,
    server: &str,
    orders: &Mutex<Orders>,
    mut request: Request<Bytes>,
) -> Response<Bytes> {
    let text = String::from_utf8_lossy(request.body()).into_owned();
    let field = |name: &str| {
        let of = |pair: &str| pair.strip_prefix(name)?.strip_prefix('=').map(str::to_owned);
        text.split('&').find_map(of)
    };
    let action = field("Action").unwrap_or_default();
    let token = field("ClientToken");
    let fault = {
        let mut orders = orders.lock();
        orders.seen.push((action.clone(), text.clone()));
        orders.faults.get_mut(&action).filter(|faults| !faults.is_empty()).map(|faults| faults.remove(0))
    };
    match fault {
        Some(Fault::Refuse(status, retry, body)) => {
            let mut refusal = response(status, body);
            refusal
                .headers_mut()
                .extend(retry.map(|seconds| (http::header::RETRY_AFTER, http::HeaderValue::from(seconds))));
            return refusal;
        }
        Some(Fault::Lie(body)) => return response(200, body),
        Some(Fault::LoseReply) | None => {}
    }
    if let Some(body) = token.as_ref().and_then(|token| made(orders, token)) {
        return response(200, body);
    }
    // moto selects the API by the signature's scope.
    *request.uri_mut() = format!("http://{server}/").parse().expect("a URL");
    request.headers_mut().remove(http::header::HOST);
    let forwarded = http.send(&action, request).await.expect("moto responds");
    let status = forwarded.status();
    let body = forwarded.into_body();
    if let Some(token) = token.filter(|_| status.is_success()) {
        orders.lock().made.insert(token, body.clone());
    }
    if matches!(fault, Some(Fault::LoseReply)) {
        return response(500, "lost");
    }
    response(status.as_u16(), body)
}

/// The earlier response for this idempotency token.
fn made(orders: &Mutex<Orders>, token: &str) -> Option<Bytes> {
    orders.lock().made.get(token).cloned()
}

/// Polls an operation until it is done, without delay: moto advances only when it is polled.
pub async fn settle<T, F>(mut send_request: impl FnMut() -> F) -> T
where
    F: Future<Output = cloud::provider::ProviderResult<cloud::provider::Progress<T>>>,
{
    let deadline = tokio::time::Instant::now() + Duration::from_secs(20);
    loop {
        match send_request().await.unwrap_or_else(|error| panic!("{error}")) {
            cloud::provider::Progress::Done(done) => return done,
            cloud::provider::Progress::Pending => {
                assert!(tokio::time::Instant::now() < deadline, "never done");
                tokio::task::yield_now().await;
            }
        }
    }
}
