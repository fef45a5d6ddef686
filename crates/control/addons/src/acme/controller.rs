//! Requests certificates from Traefik's pod, saves those that it has, and warns on the Ingresses that lack theirs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use api_client::Context;
use api_client::events::{EventType, Recorder};
use api_client::kubeconfig::Kubeconfig;
use api_client::problem::REPEAT_INTERVAL;
use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};
use small_code::StableSort;
use tokio::time::{Instant, sleep, timeout};
use transport::retry::Backoff;

use super::certificates::Certificates;
use super::ingresses::{self, Ingress};
use super::{Config, FILE, SECRET, SECRET_KEY, hosts, workload};
use crate::api::ObjectClient;
use crate::helm::watches;

/// The name of its Lease, and the source of its events.
pub const NAME: &str = "skiff-acme";

const PODS: &str = "/api/v1/namespaces/kube-system/pods";
const POD_LABELS: &str = "app.kubernetes.io/name=traefik,app.kubernetes.io/instance=traefik-kube-system";
const SECRETS: &str = "/api/v1/namespaces/kube-system/secrets";
const ROUTES: &str = "/apis/traefik.io/v1alpha1/namespaces/kube-system/ingressroutes";

const INTERVAL: Duration = Duration::from_secs(10);
/// Reading the pod's file starts a process in it. So that is done often only while a certificate is expected.
const READ_BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_mins(5));
const QUIET_READ_INTERVAL: Duration = Duration::from_hours(1);
const READ_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_FILE_BYTES: usize = 8 << 20;
/// Let's Encrypt allows five failed validations of a name in an hour.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_mins(4), Duration::from_hours(1));
/// A first certificate takes seconds, and Traefik's pod may still have to start.
const ISSUANCE_TIMEOUT: Duration = Duration::from_mins(2);
const MAX_HOSTS: usize = 100;
const MAX_QUOTED_BYTES: usize = 600;

/// Runs until shutdown. `kubeconfig` is an administrator's, since a client in the server's process cannot exec.
pub async fn run(context: Context, config: Config, kubeconfig: PathBuf) {
    let have_ingresses_changed = Arc::new(AtomicBool::new(false));
    let changed = have_ingresses_changed.clone();
    let informer = watches::watch(&context, "networking.k8s.io/v1", "ingresses", None);
    informer.on_change(move |_| changed.store(true, Ordering::Relaxed));

    let mut controller = Controller {
        client: ObjectClient::with_manager(context.client.clone(), NAME),
        events: Recorder::new(&context, NAME, None),
        context: context.clone(),
        config,
        kubeconfig,
        have_ingresses_changed,
        ingresses: None,
        attempt: None,
        missing_since: BTreeMap::new(),
        reported: BTreeMap::new(),
    };

    let passes = async {
        let mut last_error = String::new();
        loop {
            let error =
                controller.reconcile().await.err().map(|error| format!("{error:#}")).unwrap_or_default();
            if !error.is_empty() && error != last_error {
                tracing::warn!(error, "failed to keep the certificates of Ingresses; retrying");
            }
            last_error = error;
            sleep(INTERVAL).await;
        }
    };
    context.shutdown.run_until_cancelled(passes).await;
}

/// The dealings with one pod about one set of hosts.
struct Attempt {
    pod_uid: String,
    hosts: BTreeSet<String>,
    retries: u32,
    retry_at: Instant,
    reads: u32,
    read_at: Instant,
    /// Why the last read has failed.
    read_error: Option<String>,
}

struct Controller {
    context: Context,
    config: Config,
    kubeconfig: PathBuf,
    client: ObjectClient,
    events: Recorder,
    have_ingresses_changed: Arc<AtomicBool>,
    /// With when they were read.
    ingresses: Option<(Instant, Arc<[Ingress]>)>,
    attempt: Option<Attempt>,
    missing_since: BTreeMap<String, Instant>,
    /// By an Ingress's UID: its last event's reason, and when that was recorded.
    reported: BTreeMap<String, (&'static str, Instant)>,
}

impl Controller {
    async fn reconcile(&mut self) -> Result<()> {
        let pods = self.client.list(PODS, POD_LABELS).await?;
        self.withdraw_from_service(&pods).await;

        let (version, mut saved) = self.read_secret().await?;
        let ingresses = self.current_ingresses(&saved).await?;

        // New hosts must not displace those that work.
        let all = BTreeSet::from_iter(ingresses.iter().flat_map(|ingress| &ingress.hosts));
        let mut all = Vec::from_iter(all);
        all.stable_sort_by_key(|host| saved.validity(host).is_none());
        let wanted = BTreeSet::from_iter(all.into_iter().take(MAX_HOSTS).cloned());

        let pod = self.find_pod(pods);
        let outcome = match &pod {
            Some(pod) => self.deal_with_pod(pod, &wanted, version, &mut saved).await,
            None => Ok(()),
        };
        self.report(&ingresses, &wanted, &saved, pod.as_ref(), outcome.as_ref().err()).await;
        outcome
    }

    /// Reads them again after a change, and from time to time for the Secrets that they name.
    async fn current_ingresses(&mut self, saved: &Certificates) -> Result<Arc<[Ingress]>> {
        let has_changed = self.have_ingresses_changed.swap(false, Ordering::Relaxed);
        let known = self.ingresses.take().filter(|(at, _)| !has_changed && at.elapsed() < REPEAT_INTERVAL);
        let current = match known {
            Some(known) => known,
            None => (Instant::now(), ingresses::read(&self.client, saved).await?.into()),
        };
        Ok(self.ingresses.insert(current).1.clone())
    }

    /// The Service also has the pods that are not ready. One on a lost node is never removed, and would get half of all connections.
    async fn withdraw_from_service(&self, pods: &[Value]) {
        let patch = json!({"metadata": {"labels": {"app.kubernetes.io/instance": null}}});
        for pod in pods.iter().filter(|pod| meta::is_deleting(pod) && workload::is_applied_to(&pod["spec"])) {
            let name = meta::name(pod);
            if let Err(error) = self.client.merge_patch(&format!("{PODS}/{name}"), &patch).await {
                tracing::warn!(
                    error = format!("{error:#}"),
                    pod = name,
                    "failed to take a terminating pod out of Traefik's Service"
                );
            }
        }
    }

    /// Its resourceVersion, if it exists, and its content. An invalid one is replaced by what the pod has.
    async fn read_secret(&self) -> Result<(Option<String>, Certificates)> {
        let Some(secret) = self.client.get_object(&format!("{SECRETS}/{SECRET}")).await? else {
            return Ok((None, Certificates::default()));
        };
        let file = STANDARD.decode(secret["data"].str_field(SECRET_KEY))?;
        let saved = Certificates::parse(&file, &self.config.resolver()).unwrap_or_else(|error| {
            tracing::warn!(error = format!("{error:#}"), "replacing the invalid Secret kube-system/{SECRET}");
            Certificates::default()
        });
        Ok((Some(meta::resource_version(&secret).to_owned()), saved))
    }

    /// The ready pod that has this server's resolver.
    fn find_pod(&self, pods: Vec<Value>) -> Option<Value> {
        let flag = format!("--certificatesresolvers.{}.", self.config.resolver());
        let is_suitable = |pod: &Value| {
            let is_ready = |condition: &Value| condition["type"] == "Ready" && condition["status"] == "True";
            !meta::is_deleting(pod)
                && pod.array_at("/status/conditions").iter().any(is_ready)
                && workload::is_applied_to(&pod["spec"])
                && pod["spec"]["containers"][0]
                    .array_field("args")
                    .iter()
                    .any(|one| one.str_or_empty().starts_with(&flag))
        };
        pods.into_iter().find(is_suitable)
    }

    async fn deal_with_pod(
        &mut self,
        pod: &Value,
        wanted: &BTreeSet<String>,
        version: Option<String>,
        saved: &mut Certificates,
    ) -> Result<()> {
        let now = Instant::now();
        let known =
            self.attempt.take().filter(|known| known.pod_uid == meta::uid(pod) && known.hosts == *wanted);
        let mut attempt = known.unwrap_or_else(|| Attempt {
            pod_uid: meta::uid(pod).to_owned(),
            hosts: wanted.clone(),
            retries: 0,
            retry_at: now + RETRY_BACKOFF.delay(0),
            reads: 0,
            read_at: now,
            read_error: None,
        });

        let second = self.context.clock.now().as_second();
        let is_missing = wanted.iter().any(|host| saved.validity(host).is_none());
        if is_missing && now >= attempt.retry_at {
            attempt.retries += 1;
            attempt.retry_at = now + RETRY_BACKOFF.delay(attempt.retries);
            (attempt.reads, attempt.read_at) = (0, now);
        }
        let requested =
            self.request(pod, &attempt).await.context("cannot write the IngressRoute that requests them");

        let is_expected =
            is_missing || wanted.iter().filter_map(|host| saved.validity(host)).any(|one| one.is_due(second));
        if now >= attempt.read_at || (is_missing && attempt.read_at > now + READ_BACKOFF.delay(u32::MAX)) {
            attempt.read_error =
                self.save(pod, wanted, version, saved).await.err().map(|error| format!("{error:#}"));
            let is_soon = is_expected || attempt.read_error.is_some();
            attempt.read_at =
                now + if is_soon { READ_BACKOFF.delay(attempt.reads) } else { QUIET_READ_INTERVAL };
            attempt.reads += 1;
        }

        let read_error = self.attempt.insert(attempt).read_error.clone();
        requested?;
        read_error.map_or(Ok(()), |error| Err(anyhow::Error::msg(error)))
    }

    /// Traefik requests the domains of a route whenever its configuration changes, and then serves them for all routes. This one
    /// matches no request. It belongs to the pod, so that the next one is not asked before it is ready.
    async fn request(&self, pod: &Value, attempt: &Attempt) -> Result<()> {
        let rule = format!("Host(`attempt-{}.acme.invalid`)", attempt.retries);
        let mut tls = json!({});
        if !attempt.hosts.is_empty() {
            let domains = Vec::from_iter(attempt.hosts.iter().map(|host| json!({"main": host})));
            tls = json!({"certResolver": self.config.resolver(), "domains": domains});
        }
        let route = json!({"kind": "Rule", "match": rule, "services": [{"kind": "TraefikService", "name": "noop@internal"}]});
        let spec = json!({"entryPoints": ["websecure"], "routes": [route], "tls": tls});
        let owners =
            json!([{"apiVersion": "v1", "kind": "Pod", "name": meta::name(pod), "uid": meta::uid(pod)}]);

        let path = format!("{ROUTES}/{SECRET}");
        let current = self.client.get_object(&path).await?.unwrap_or_default();
        if current["spec"] != spec || current["metadata"]["ownerReferences"] != owners {
            let metadata = json!({"name": SECRET, "ownerReferences": owners});
            let object = json!({"apiVersion": "traefik.io/v1alpha1", "kind": "IngressRoute", "metadata": metadata, "spec": spec});
            self.client.apply(&path, &object).await?;
        }
        Ok(())
    }

    /// Adds the pod's certificates to the Secret, and to `saved` once they are stored.
    async fn save(
        &self,
        pod: &Value,
        wanted: &BTreeSet<String>,
        version: Option<String>,
        saved: &mut Certificates,
    ) -> Result<()> {
        let resolver = self.config.resolver();
        let file = timeout(READ_TIMEOUT, self.read_file(pod)).await.context("timed out").flatten();
        let of_pod = file.and_then(|file| Certificates::parse(&file, &resolver));
        let of_pod = of_pod.with_context(|| format!("cannot read {FILE} in the pod {}", meta::name(pod)))?;

        let mut merged = saved.clone();
        merged.merge(&of_pod, &|host| wanted.contains(host), self.context.clock.now().as_second());
        if merged == *saved {
            return Ok(());
        }

        let data = json!({SECRET_KEY: STANDARD.encode(merged.encode(&resolver))});
        let secret = json!({"metadata": {"name": SECRET, "resourceVersion": version}, "data": data});
        let (method, path) = if version.is_some() {
            ("PUT", format!("{SECRETS}/{SECRET}"))
        } else {
            ("POST", SECRETS.to_owned())
        };
        let written = self.client.write(method, &path, &secret).await.context("cannot save them")?;
        ensure!(written.is_some(), "the Secret {SECRET} was changed meanwhile");
        *saved = merged;
        Ok(())
    }

    async fn read_file(&self, pod: &Value) -> Result<Vec<u8>> {
        let client = api_client::connect::for_upgrades(&Kubeconfig::read(&self.kubeconfig)?)?;
        let container = api_client::path::escape(pod["spec"]["containers"][0].str_field("name"));
        let path =
            format!("{PODS}/{}/exec?container={container}&command=cat&command={FILE}", meta::name(pod));
        pod_streams::output(&client, &path, MAX_FILE_BYTES).await
    }

    async fn report(
        &mut self,
        ingresses: &[Ingress],
        wanted: &BTreeSet<String>,
        saved: &Certificates,
        pod: Option<&Value>,
        error: Option<&anyhow::Error>,
    ) {
        let mut missing_since = BTreeMap::new();
        for host in
            ingresses.iter().flat_map(|ingress| &ingress.hosts).filter(|host| saved.validity(host).is_none())
        {
            missing_since
                .insert(host.clone(), self.missing_since.get(host).copied().unwrap_or_else(Instant::now));
        }
        self.missing_since = missing_since;

        let mut earlier = std::mem::take(&mut self.reported);
        let mut log = None;
        for Ingress { reference, hosts } in ingresses {
            let uid = reference.uid.clone().unwrap_or_default();
            let last = earlier.remove(&uid);
            let problem = hosts.iter().find_map(|host| Some((host, self.find_problem(host, saved)?)));
            let is_current =
                |reason| last.is_some_and(|(known, at)| known == reason && at.elapsed() < REPEAT_INTERVAL);

            let event = match problem {
                Some((_, (reason, _))) if is_current(reason) => last,
                Some((host, (reason, what))) => {
                    let cause = match (pod, error) {
                        _ if !wanted.contains(host) => format!("at most {MAX_HOSTS} hosts get one"),
                        (None, _) => {
                            "no pod of Traefik with ACME is ready; run: skiff why -n kube-system".to_owned()
                        }
                        (_, Some(error)) => format!("{error:#}"),
                        (Some(pod), None) => self.find_in_log(pod, host, &mut log).await,
                    };
                    self.events.event(reference, EventType::Warning, reason, format!("{what}: {cause}"));
                    Some((reason, Instant::now()))
                }
                // This ends a warning, also one from another server.
                None if hosts.iter().all(|host| saved.validity(host).is_some()) => {
                    const READY: &str = "CertificatesReady";
                    if last.map_or(!hosts.is_empty(), |(known, _)| known != READY) {
                        self.events.event(
                            reference,
                            EventType::Normal,
                            READY,
                            "No certificate is missing or overdue",
                        );
                    }
                    (last.is_some() || !hosts.is_empty()).then(|| (READY, Instant::now()))
                }
                None => last,
            };
            self.reported.extend(event.map(|event| (uid, event)));
        }
    }

    /// The reason and the start of a warning.
    fn find_problem(&self, host: &str, saved: &Certificates) -> Option<(&'static str, String)> {
        let Some(validity) = saved.validity(host) else {
            let has_lasted = self.missing_since.get(host)?.elapsed() >= ISSUANCE_TIMEOUT;
            return has_lasted.then(|| ("CertificateNotIssued", format!("{host} has no certificate")));
        };

        let end = Timestamp::from_second(validity.end).unwrap_or(Timestamp::MAX);
        let what = format!("the certificate of {host} is valid until {end}, and has not been renewed");
        validity.is_overdue(self.context.clock.now().as_second()).then_some(("CertificateNotRenewed", what))
    }

    /// Traefik's last words about a host. `log` keeps the log for the next one.
    async fn find_in_log(&self, pod: &Value, host: &str, log: &mut Option<String>) -> String {
        if log.is_none() {
            match self.client.log_tail(&format!("{PODS}/{}", meta::name(pod))).await {
                Ok(text) => *log = Some(text),
                Err(error) => return format!("cannot read Traefik's log: {error:#}"),
            }
        }

        // A line of the access log may have the host too, and anybody's text.
        let provider = format!("{}.acme", self.config.resolver());
        let mut lines = log.as_deref().unwrap_or_default().lines();
        match lines.rfind(|line| hosts::is_named_in(line, host) && line.contains(&provider)) {
            Some(line) => format!("Traefik says: {}", &line[..line.floor_char_boundary(MAX_QUOTED_BYTES)]),
            None => "the end of Traefik's log does not name it".to_owned(),
        }
    }
}
