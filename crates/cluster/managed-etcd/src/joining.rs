//! Joins this server to a cluster: it is added as a learner, stores the cluster's keys, and is promoted once it has caught
//! up. A learner does not count for the quorum, and starts only with an etcd that the members understand, so a join that fails
//! before that cannot harm the cluster.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use data_dir::layout::{CA, NODE_TOKEN};
use join::session::Session;
use serde_json::{Value, json};
use store::{EtcdAdmin, EtcdMember, EtcdTls};
use supervisor::{Reports, Supervisor};
use tokio::time::Instant;
use transport::retry::Backoff;

use crate::files::{self, MemberFiles, MemberRecord};
use crate::membership::Membership;
use crate::plan::Phase;
use crate::process::{EtcdProcess, ProgramChoice};
use crate::program::Program;
use crate::protocol::{
    ADD_SERVER, Admission, Candidate, ClusterDescription, DESCRIBE, LocalServer, SHARED_FILES, client_url,
};
use crate::settings::Settings;
use crate::tuning::Tuning;
use crate::version::{Minor, Requirement, Version};
use crate::{exit, process};

/// How long a learner may take to catch up.
pub const CATCH_UP_TIMEOUT: Duration = Duration::from_mins(4);
const RETRY: Backoff = Backoff::from_millis(100, 1_000);

/// Verifies the server, and returns what it says of its cluster. Changes nothing.
pub async fn describe_cluster(session: &Session, files: &MemberFiles) -> Result<ClusterDescription> {
    let server = &session.server;
    let response = session.call(DESCRIBE, &Value::Null).await?;
    let description: ClusterDescription =
        serde_json::from_value(response).with_context(|| format!("invalid response from {server}"))?;

    let own = api_machinery::VERSION;
    let version = &description.version;
    join::skew::check_servers(own, version)
        .with_context(|| format!("this server has version {own} and {server} has {version}"))?;

    let path = files.data_dir.join(CA);
    if let Some(own_ca) = files::read_if_exists(&path)?
        && !contains_any_ca(&own_ca, &session.authority)
    {
        bail!(
            "{} is the CA of another cluster than that of {server}; use an empty --data-dir",
            path.display()
        );
    }
    Ok(description)
}

/// Whether a PEM text contains one of the bundle's CAs, of which there are two during a rotation.
fn contains_any_ca(pem: &str, bundle: &str) -> bool {
    let without_whitespace = |text: &str| text.split_whitespace().collect::<String>();
    let pem = without_whitespace(pem);

    pki::rotation::certificates(bundle)
        .iter()
        .any(|der| pem.contains(&without_whitespace(&pki::certificate_pem(der))))
}

/// Has this server added as a learner, and stores the cluster's keys.
pub async fn join_as_learner(
    session: &Session,
    files: &MemberFiles,
    local: &LocalServer,
    learned: &Settings,
    etcd: Minor,
) -> Result<MemberRecord> {
    process::stop(files).await?;
    let listeners = process::bind_ports(local.address).await?;
    let version = Some(api_machinery::VERSION.to_owned());
    let candidate =
        json!(Candidate { name: local.name.clone(), address: local.address, version, etcd: Some(etcd) });
    let response = tokio::select! {
        response = session.call(ADD_SERVER, &candidate) => response?,
        // The server connects to both ports at every attempt.
        error = accept_until_error(&listeners) => return Err(error).context("cannot accept connections on etcd's ports"),
    };
    // The parser's error is dropped, since it could quote a private key.
    let admission: Admission =
        serde_json::from_value(response).ok().context("invalid response to the join")?;

    let mut record = MemberRecord::new(Phase::Joining, local.address);
    files.save_record(&record)?;
    files.discard_data()?;
    process::start_new_log(files)?;

    for name in SHARED_FILES {
        match admission.files.get(name) {
            Some(text) => pki::write_if_changed(&files.data_dir.join(name), text)?,
            None => ensure!(name == NODE_TOKEN, "{} has lost its {name}", session.server),
        }
    }

    record.phase = Phase::Learner;
    record.id = admission.id;
    record.learned = learned.clone();
    record.initial_cluster = admission.initial_cluster;
    record.voters = admission.voters;
    files.save_record(&record)?;
    Ok(record)
}

/// Accepts and closes connections until a listener fails.
async fn accept_until_error(listeners: &[transport::reservation::Listener]) -> std::io::Error {
    let accepting = listeners.iter().map(|listener| {
        Box::pin(async move {
            loop {
                if let Err(error) = listener.accept().await {
                    return error;
                }
            }
        })
    });
    let (error, ..) = futures::future::select_all(accepting).await;
    error
}

#[derive(PartialEq, Eq)]
pub enum Promotion {
    Voting,
    /// The cluster has removed the learner.
    Dropped,
    /// The members cannot work with the learner's etcd. It was not started.
    Unfit,
}

/// A learner of this server, which may have been promoted or removed since it was recorded.
pub struct Learner<'a> {
    pub files: &'a MemberFiles,
    pub name: &'a str,
    pub record: &'a MemberRecord,
    pub tls: EtcdTls,
}

impl Learner<'_> {
    /// Runs etcd until it votes, or the cluster drops it.
    pub async fn promote(&self, program: &Program, tuning: &Tuning) -> Result<Promotion> {
        if let Some(oldest) = self.oldest_voter_version().await?
            && !Requirement::beside(oldest).allows(program.version.minor)
        {
            return Ok(Promotion::Unfit);
        }

        let local = EtcdAdmin::new(&client_url(self.record.address), &self.tls)?;
        let Learner { files, name, record, .. } = *self;
        let etcd = EtcdProcess {
            files,
            program: ProgramChoice::Fixed(program),
            tuning,
            name,
            record,
            admin: &local,
        };
        let running = Supervisor::new(&etcd, &Reports::default()).adopt_or_start().await?;

        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        let mut backoff = RETRY;
        let mut logged = String::new();

        loop {
            let is_running = running.is_alive();
            let why = match self.find_through_voter().await {
                Ok((_, None)) => return Ok(Promotion::Dropped),
                _ if !is_running => return Err(exit::error(self.files)),
                Ok((_, Some(own))) if !own.is_learner => return Ok(Promotion::Voting),
                Ok((cluster, Some(own))) => match promote_if_serving(&local, &cluster, own.id).await {
                    Ok(()) => return Ok(Promotion::Voting),
                    Err(error) => error.to_string(),
                },
                Err(error) => error.to_string(),
            };

            ensure!(Instant::now() < deadline, "etcd did not catch up within {CATCH_UP_TIMEOUT:?}: {why}");
            if why != logged {
                tracing::info!(why, "waiting for etcd to catch up");
                logged = why;
            }
            backoff.wait().await;
        }
    }

    /// Asks the members themselves: a join that is resumed has no description of the cluster, and may have chosen any etcd.
    async fn oldest_voter_version(&self) -> Result<Option<Version>> {
        let mut versions = Vec::new();
        for url in &self.record.voters {
            match EtcdAdmin::new(url, &self.tls)?.without_quorum().status().await {
                Ok(status) => versions.extend(Version::parse(&status.version)),
                // A learner that has run may vote by now, and the others may be waiting for it.
                Err(error) if self.files.has_data() => tracing::info!(%error, "a member does not respond"),
                Err(error) => {
                    return Err(error).context(
                        "cannot read the version of an etcd member; allow TCP ports 2379 and 2380 between servers",
                    );
                }
            }
        }
        Ok(versions.into_iter().min())
    }

    /// The cluster through a voter that responds, and this member as that voter lists it.
    async fn find_through_voter(&self) -> Result<(Membership, Option<EtcdMember>)> {
        let mut failure = anyhow!("no other member is known");
        for url in &self.record.voters {
            let cluster = Membership::new(url, self.tls.clone())?;
            match cluster.admin.members().await {
                Ok(members) => {
                    return Ok((cluster, members.into_iter().find(|member| member.id == self.record.id)));
                }
                Err(error) => failure = error.into(),
            }
        }
        Err(failure)
    }

    /// Undoes the join. If the member cannot be removed it keeps running, since the quorum may need it.
    pub async fn withdraw(&self) {
        if let Err(error) = self.leave().await {
            tracing::warn!(
                error = format!("{error:#}"),
                "failed to undo the join; the next start continues it"
            );
        }
    }

    async fn leave(&self) -> Result<()> {
        let (cluster, _) = self.find_through_voter().await?;
        cluster.remove_with_retries(self.record.id).await?;

        process::stop(self.files).await?;
        self.files.save_record(&MemberRecord::new(Phase::Joining, self.record.address))?;
        self.files.discard_data()
    }
}

async fn promote_if_serving(local: &EtcdAdmin, cluster: &Membership, id: u64) -> Result<()> {
    // A member serves requests only after the cluster has accepted its name.
    local.status().await?;
    Ok(cluster.promote(id).await?)
}
