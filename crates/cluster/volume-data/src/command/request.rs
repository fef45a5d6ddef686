//! Writes a request on a PVC, and follows it to its outcome.

use std::io::IsTerminal as _;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use api_client::errors::is_conflict;
use api_client::{Api, Context};
use api_machinery::terminal::escape;
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, PersistentVolumeClaimSpec};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::api::{DeleteParams, PostParams, Preconditions};
use pod_rules::node_status::is_ready;
use pod_rules::volume_status::{self, Action, Outcome, REQUEST, Request, Status, restored_volume_name};
use pod_rules::volumes::{self, annotation};
use serde_json::json;
use tokio::time::Instant;

pub const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A request that no controller has noticed by then is withdrawn, or it would be carried out unexpectedly after an upgrade.
const PICK_UP_TIMEOUT: Duration = Duration::from_secs(45);
/// How long the API server may be away, as during a restart.
const OUTAGE_TIMEOUT: Duration = Duration::from_mins(2);
const MAX_CONFLICTS: usize = 10;

/// The flags for a PVC that a restore creates.
pub struct NewClaim {
    pub name: Option<String>,
    pub size: Option<String>,
    pub storage_class: Option<String>,
}

pub struct Requester<'a> {
    context: &'a Context,
    namespace: &'a str,
    claims: Api<PersistentVolumeClaim>,
    /// Whether the command follows other requests at the same time.
    is_among_others: bool,
}

fn pending_request(claim: &PersistentVolumeClaim) -> Option<Request> {
    Request::decode(annotation(&claim.metadata, REQUEST)?).ok()
}

/// The ID and the action of the request that is running or waiting.
fn request_in_progress(claim: &PersistentVolumeClaim) -> Option<(String, Action)> {
    let running = volume_status::status(claim).and_then(|status| status.activity);
    let running = running
        .filter(|activity| !activity.request.is_empty())
        .map(|activity| (activity.request, activity.action));
    running.or(pending_request(claim).map(|request| (request.id, request.action)))
}

pub fn conclude(outcome: Outcome) -> Result<()> {
    ensure!(outcome.succeeded, "{}", outcome.message);
    println!("{}", escape(&outcome.message));
    Ok(())
}

impl<'a> Requester<'a> {
    pub fn new(context: &'a Context, namespace: &'a str) -> Self {
        Self {
            context,
            namespace,
            claims: Api::namespaced(context.client.clone(), namespace),
            is_among_others: false,
        }
    }

    /// Names the PVC with each step, and shows steps only on a terminal.
    pub fn among_others(self) -> Self {
        Self { is_among_others: true, ..self }
    }

    pub async fn read(&self, name: &str) -> Result<PersistentVolumeClaim> {
        let claim = self.claims.get_opt(name).await?;
        claim.with_context(|| format!("namespace {} has no PVC {name}", self.namespace))
    }

    pub async fn submit(&self, name: &str, request: Request) -> Result<()> {
        self.write_if_idle(name, &request).await?;
        conclude(self.follow(name, &request).await?)
    }

    /// Waits for the request in progress, which an interrupted command or a snapshot may have left, and then submits one.
    pub async fn submit_in_turn(&self, name: &str, request: &dyn Fn() -> Request) -> Result<Outcome> {
        // One may be running, and another waiting.
        for _ in 0..2 {
            if let Some((id, action)) = request_in_progress(&self.read(name).await?) {
                self.poll(name, &Request::new(id, action, self.context.clock.now())).await?;
            }
        }

        let request = request();
        self.write_if_idle(name, &request).await?;
        self.poll(name, &request).await
    }

    async fn write_if_idle(&self, name: &str, request: &Request) -> Result<()> {
        self.write(name, Some(request), &|claim| match request_in_progress(claim) {
            Some((_, action)) => bail!(
                "PVC {name} has a {} in progress; wait for it, or run `skiff volume cancel`",
                action.name()
            ),
            None => Ok(()),
        })
        .await
    }

    pub async fn cancel(&self, name: &str, request: Request) -> Result<()> {
        let claim = self.read(name).await?;
        let running =
            volume_status::status(&claim).and_then(|status| status.activity).map(|activity| activity.request);
        let Some(cancelled) = running.or(pending_request(&claim).map(|request| request.id)) else {
            println!("nothing is being done with PVC {name}");
            return Ok(());
        };
        self.write(name, Some(&request), &|_| Ok(())).await?;

        let deadline = Instant::now() + OUTAGE_TIMEOUT;
        loop {
            let claim = self.read(name).await?;
            let Status { activity, outcome, .. } = volume_status::status(&claim).unwrap_or_default();
            if pending_request(&claim).is_none()
                && activity.is_none_or(|activity| activity.request != cancelled)
            {
                match outcome.filter(|outcome| outcome.request == cancelled && outcome.succeeded) {
                    Some(outcome) => bail!("it was too late to cancel: {}", outcome.message),
                    None => println!("cancelled"),
                }
                return Ok(());
            }
            ensure!(Instant::now() < deadline, "the server has not stopped yet; see `skiff volume list`");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Restores in place, or into a PVC that it creates: a new one, or one in place of a deleted one.
    pub async fn restore(&self, source: &str, mut request: Request, new: NewClaim) -> Result<()> {
        let original = self.claims.get_opt(source).await?;
        if let (Some(original), None) = (&original, &new.name) {
            ensure!(
                new.size.is_none() && new.storage_class.is_none(),
                "PVC {source} exists; --size and --storage-class are only for a new one, with --as"
            );
            ensure!(
                volumes::volume_name(original).is_some(),
                "PVC {source} has no volume yet. Start its pod and try again, or delete the PVC and pass --size to have it created"
            );
            return self.submit(source, request).await;
        }

        let name = new.name.as_deref().unwrap_or(source);
        request.from = Some(source.to_owned());
        if let (None, Some(original)) = (&request.to, &original) {
            request.to = self.usable_node_of(original).await?;
        }
        let claim = self.plan_claim(name, original.as_ref(), &new, &request)?;
        self.create(name, &claim, &request).await
    }

    /// A new PVC goes beside its original, so that one pod can have both. If that node is down, the server chooses.
    async fn usable_node_of(&self, original: &PersistentVolumeClaim) -> Result<Option<String>> {
        let name = volume_status::status(original).map(|status| status.node);
        let Some(name) = name.filter(|name| !name.is_empty()) else { return Ok(None) };

        match Api::<Node>::all(self.context.client.clone()).get_opt(&name).await {
            Ok(node) => Ok(node.is_some_and(|node| is_ready(&node)).then_some(name)),
            // The server then tells a user of one namespace.
            Err(kube::Error::Api(refusal)) if refusal.code == 403 => Ok(Some(name)),
            Err(error) => Err(error).with_context(|| format!("cannot read node {}", escape(&name))),
        }
    }

    /// Creates a PVC that has this request, and deletes it again if that fails.
    pub async fn create(&self, name: &str, claim: &PersistentVolumeClaim, request: &Request) -> Result<()> {
        let created = self
            .claims
            .create(&PostParams::default(), claim)
            .await
            .with_context(|| format!("cannot create PVC {name}"))?;

        let outcome = self.follow(name, request).await?;
        if !outcome.succeeded {
            let preconditions = Preconditions { uid: created.metadata.uid, resource_version: None };
            let deleted =
                self.claims.delete(name, &DeleteParams::default().preconditions(preconditions)).await;
            deleted.with_context(|| {
                format!("{}; and the empty PVC {name} cannot be deleted", outcome.message)
            })?;
        }
        conclude(outcome)
    }

    /// It names its PV, so the provisioner does not give it an empty one.
    fn plan_claim(
        &self,
        name: &str,
        original: Option<&PersistentVolumeClaim>,
        new: &NewClaim,
        request: &Request,
    ) -> Result<PersistentVolumeClaim> {
        let like = original.and_then(|original| original.spec.clone()).unwrap_or_default();
        let mut resources = like.resources.unwrap_or_default();
        if let Some(size) = &new.size {
            resources.requests = Some([("storage".to_owned(), Quantity(size.clone()))].into());
        }
        ensure!(
            resources.requests.is_some(),
            "namespace {} has no PVC {}; to create it from a backup, pass --size",
            self.namespace,
            request.from.as_deref().unwrap_or(name)
        );

        let spec = PersistentVolumeClaimSpec {
            access_modes: like.access_modes.or_else(|| Some(vec!["ReadWriteOnce".to_owned()])),
            resources: Some(resources),
            storage_class_name: new
                .storage_class
                .clone()
                .or(like.storage_class_name)
                .or_else(|| Some("local-path".to_owned())),
            volume_name: Some(restored_volume_name(self.namespace, name, &request.id)),
            ..PersistentVolumeClaimSpec::default()
        };
        let mut claim = PersistentVolumeClaim { spec: Some(spec), ..PersistentVolumeClaim::default() };
        claim.metadata.name = Some(name.to_owned());

        // The type decides whether `fsGroup` changes the files' modes.
        let annotations =
            claim.metadata.annotations.insert([(REQUEST.to_owned(), serde_json::to_string(request)?)].into());
        if let Some(kind) = original.and_then(|original| annotation(&original.metadata, "volumeType")) {
            annotations.insert("volumeType".to_owned(), kind.to_owned());
        }
        Ok(claim)
    }

    /// Sets or removes the request, if the PVC passes `check` at that moment.
    async fn write(
        &self,
        name: &str,
        request: Option<&Request>,
        check: &(dyn Fn(&PersistentVolumeClaim) -> Result<()> + Sync),
    ) -> Result<()> {
        let text = request.map(serde_json::to_string).transpose()?;
        let mut conflicts = 0;
        loop {
            let claim = self.read(name).await?;
            check(&claim)?;

            let metadata =
                json!({"resourceVersion": claim.metadata.resource_version, "annotations": {REQUEST: text}});
            match self.claims.merge(name, json!({"metadata": metadata})).await {
                Err(error) if is_conflict(&error) && conflicts < MAX_CONFLICTS => conflicts += 1,
                written => return Ok(written.map(drop)?),
            }
        }
    }

    async fn follow(&self, name: &str, request: &Request) -> Result<Outcome> {
        let outcome = self.context.shutdown.run_until_cancelled(self.poll(name, request)).await;
        outcome.with_context(|| {
            format!(
                "the server goes on with the {}. To stop it, run: skiff volume cancel {name} -n {}",
                request.action.name(),
                self.namespace
            )
        })?
    }

    async fn poll(&self, name: &str, request: &Request) -> Result<Outcome> {
        let failure = |message: &str| Outcome {
            request: request.id.clone(),
            succeeded: false,
            message: message.to_owned(),
        };
        let mut shown = String::new();
        let began = Instant::now();
        let (mut last_read, mut last_active) = (began, began);
        loop {
            // A short job is not made to seem longer.
            tokio::time::sleep((began.elapsed() / 50).clamp(POLL_INTERVAL / 10, POLL_INTERVAL)).await;
            let claim = match self.claims.get_opt(name).await {
                Ok(claim) => claim.with_context(|| format!("PVC {name} was deleted"))?,
                Err(_) if last_read.elapsed() < OUTAGE_TIMEOUT => {
                    last_active = Instant::now();
                    continue;
                }
                Err(error) => {
                    return Err(error)
                        .context("cannot follow the request; see `skiff volume list` for its outcome");
                }
            };
            last_read = Instant::now();

            let Status { activity, outcome, .. } = volume_status::status(&claim).unwrap_or_default();
            let is_pending = pending_request(&claim).is_some_and(|pending| pending.id == request.id);
            let step = match (activity, outcome.filter(|outcome| outcome.request == request.id)) {
                (Some(activity), _) if activity.request == request.id => activity.step,
                (_, Some(outcome)) => return Ok(outcome),
                (_, None) if !is_pending => return Ok(failure("the request was cancelled")),
                (Some(other), None) => format!("waiting for the volume's {}", other.action.name()),
                (None, None) if last_active.elapsed() < PICK_UP_TIMEOUT => continue,
                (None, None) => {
                    self.write(name, None, &|_| Ok(())).await?;
                    return Ok(failure(
                        "no server has taken the request, so it is withdrawn. If `skiff why -A` finds no problem of the servers or \
                         of etcd, check that one of them runs without --disable local-storage",
                    ));
                }
            };

            last_active = Instant::now();
            if step != shown {
                if !self.is_among_others {
                    eprintln!("{}", escape(&step));
                } else if std::io::stderr().is_terminal() {
                    eprintln!("  {}/{name}: {}", self.namespace, escape(&step));
                }
                shown = step;
            }
        }
    }
}
