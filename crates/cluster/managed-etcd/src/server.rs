//! The steps that `skiff server` takes for its server token and its etcd member, in the order of their methods.

use std::path::Path;
use std::sync::{Arc, OnceLock};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use api_client::options::{BaseContext, refuse_url_credentials};
use apiserver::join::JoinHandler;
use data_dir::checks::{self, StoreKind};
use data_dir::layout::{CA, SERVICE_ACCOUNT_KEY, STORE_KIND_MARKER};
use data_dir::lock::RoleLock;
use datastore::DatastoreFlags;
use image_store::program::ImageSources;
use join::server_token::ServerToken;
use join::session::Session;
use offload::PathExt;
use supervisor::Reports;

use crate::files::{MemberFiles, MemberRecord};
use crate::flags::HaFlags;
use crate::joining::{self, Learner, Promotion};
use crate::member::Member;
use crate::membership::Membership;
use crate::plan::{self, Phase, StartInputs, StartMode};
use crate::program::{Program, Programs};
use crate::protocol::{ClusterDescription, ETCD_CA, LocalServer, client_url, peer_url};
use crate::service::JoinService;
use crate::settings::{self, Settings};
use crate::sources::Sources;
use crate::token::TokenAcceptor;
use crate::tuning::Tuning;
use crate::version::Requirement;
use crate::{account, nodes, process, token_length};

/// A server's part in a cluster of several servers. Without `--cluster-init`, `--server` or a member, only its token is used.
pub struct HighAvailability {
    files: MemberFiles,
    base: BaseContext,
    start: StartMode,
    url: Option<String>,
    token: Option<ServerToken>,
    /// Without its sources until the member starts.
    programs: Programs,
    tuning: Tuning,
    /// `--etcd-image`.
    image: Option<String>,
    /// The verified connection to the server that is joined, and what that says of its cluster.
    contacted: Option<(Session, ClusterDescription)>,
    learned: Settings,
    service: Option<Arc<JoinService>>,
    member: Option<Member>,
    process_reports: Reports,
}

#[derive(PartialEq, Eq)]
enum JoinOutcome {
    Joined,
    ShuttingDown,
}

/// Reads what decides how a server starts.
fn read_start_inputs(flags: &HaFlags, has_external_etcd: bool, files: &MemberFiles) -> Result<StartInputs> {
    Ok(StartInputs {
        cluster_init: flags.cluster_init,
        has_server_url: flags.server_url().is_some(),
        has_external_etcd,
        phase: files.read_record()?.map(|record| record.phase),
        marker: checks::recorded_store(&files.data_dir)?,
        has_embedded_store: checks::has_embedded_store(&files.data_dir)?,
        has_etcd_ca: files.data_dir.join(ETCD_CA).is_present(),
    })
}

impl HighAvailability {
    /// Validates the flags against the data directory, as [`Self::prepare`] does, without contacting a server.
    pub fn validate(flags: &HaFlags, datastore: &DatastoreFlags, data_dir: &Path) -> Result<()> {
        Self::decide(flags, datastore, data_dir).map(drop)
    }

    fn decide(flags: &HaFlags, datastore: &DatastoreFlags, data_dir: &Path) -> Result<StartMode> {
        let files = MemberFiles::new(data_dir);
        let found = read_start_inputs(flags, !datastore.datastore_endpoint.is_empty(), &files)?;
        refuse_url_credentials(flags.server_url()).context("--server")?;
        let token = flags.server_token()?;

        let start = plan::decide_start(found);
        let start = start.map_err(|why| anyhow!("cannot start on {}: {why}", data_dir.display()))?;

        let is_managed = start != StartMode::Unmanaged;
        ensure!(
            !is_managed || (datastore.datastore_cafile.is_none() && datastore.datastore_certfile.is_none()),
            "--datastore-cafile and --datastore-certfile require --datastore-endpoint"
        );
        datastore.validate()?;
        ensure!(
            start == StartMode::Join
                || data_dir.join(CA).is_present()
                || token.as_ref().is_none_or(|token| token.pin.is_none()),
            "--token belongs to an existing cluster; pass --server to join it, or a plain secret for a new cluster"
        );
        if let Some(token) = &token {
            token_length::check(token, start, &files)?;
        }
        Ok(start)
    }

    /// Decides how to start, and contacts the server to join. Writes nothing. `None` if shutdown comes first.
    pub async fn prepare(
        flags: &HaFlags,
        datastore: &DatastoreFlags,
        data_dir: &Path,
        base: BaseContext,
    ) -> Result<Option<HighAvailability>> {
        let start = Self::decide(flags, datastore, data_dir)?;
        let files = MemberFiles::new(data_dir);
        let token = flags.server_token()?;

        let is_managed = start != StartMode::Unmanaged;
        if !is_managed
            && (flags.etcd_expose_metrics || !flags.etcd_arg.is_empty() || flags.etcd_image.is_some())
        {
            tracing::warn!(
                "--etcd-arg, --etcd-image and --etcd-expose-metrics have no effect: this server runs no etcd member"
            );
        }

        let mut this = HighAvailability {
            programs: Programs { files: files.clone(), sources: None },
            tuning: if is_managed { flags.tuning()? } else { Default::default() },
            image: flags.etcd_image.clone(),
            learned: files.read_record()?.map(|record| record.learned).unwrap_or_default(),
            url: flags.server_url().map(str::to_owned),
            contacted: None,
            service: None,
            member: None,
            process_reports: Reports::default(),
            files,
            base,
            start,
            token,
        };

        if start == StartMode::Join {
            let shutdown = this.base.shutdown.clone();
            let Some(contacted) = shutdown.run_until_cancelled(this.contact_server()).await else {
                return Ok(None);
            };
            let Some((session, cluster)) = contacted? else { return Ok(None) };
            this.learned.clone_from(&cluster.settings);
            this.contacted = Some((session, cluster));
        }
        Ok(Some(this))
    }

    async fn contact_server(&self) -> Result<Option<(Session, ClusterDescription)>> {
        let url = self.url.as_deref().context("the join was interrupted; pass --server and --token again")?;
        let token = self
            .token
            .as_ref()
            .context("--server requires --token, from DATA_DIR/server/token of a server")?;

        let Some(session) = Session::open(url, token, &self.base).await? else { return Ok(None) };
        let cluster = joining::describe_cluster(&session, &self.files).await?;
        Ok(Some((session, cluster)))
    }

    /// The settings of the cluster that this server joined. They are the defaults of its flags.
    pub fn cluster_settings(&self) -> &Settings {
        &self.learned
    }

    /// Is told if the member keeps failing.
    pub fn process_reports(&self) -> &Reports {
        &self.process_reports
    }

    /// Whether this server had joined before this start, and has not been removed.
    pub fn is_established_member(&self) -> bool {
        self.start == StartMode::Resume && !crate::exit::was_removed(&self.files)
    }

    /// Points `datastore` at the member if there is one, and returns the API server's handler for joins.
    pub fn configure(&mut self, local: LocalServer, datastore: &mut DatastoreFlags) -> Arc<dyn JoinHandler> {
        if self.start != StartMode::Unmanaged {
            let stale_reads_without_quorum = datastore.stale_reads_without_quorum;
            *datastore = DatastoreFlags { stale_reads_without_quorum, ..self.files.datastore(local.address) };
        }

        let service = Arc::new(JoinService {
            files: self.files.clone(),
            local,
            trust: Default::default(),
            guesses: Default::default(),
            membership: OnceLock::new(),
        });
        self.service = Some(service.clone());
        service
    }

    /// Creates, joins or adopts the member, and waits for a quorum. Returns false if shutdown comes first; the next start then
    /// continues.
    pub async fn start(&mut self, lock: &mut RoleLock, images: &ImageSources) -> Result<bool> {
        let service = self.service.clone().context("the server is not configured")?;
        if self.start == StartMode::Unmanaged {
            if self.files.read_record()?.is_some_and(|record| record.phase == Phase::Creating) {
                tracing::warn!("discarding the etcd of an interrupted --cluster-init");
                process::stop(&self.files).await?;
                self.files.discard()?;
            }
            return Ok(true);
        }

        lock.create()?;
        let sources = Sources { etcd_image: self.image.clone(), images: images.clone() };
        self.programs.sources = Some(sources.clone());

        let started = self.base.shutdown.run_until_cancelled(self.start_member(&service.local)).await;
        let Some(member) = started.transpose()?.flatten() else { return Ok(false) };

        sources.record(&self.files);
        service.membership.get_or_init(|| member.membership.clone());
        self.member = Some(member);
        Ok(true)
    }

    async fn start_member(&self, local: &LocalServer) -> Result<Option<Member>> {
        match self.start {
            StartMode::Create => self.create(local).await?,
            StartMode::Join | StartMode::FinishJoin => {
                if self.join(local).await? == JoinOutcome::ShuttingDown {
                    return Ok(None);
                }
            }
            StartMode::Resume | StartMode::Unmanaged => {}
        }

        let record = self.files.read_record()?.context("the member's record is gone")?;
        ensure!(
            self.files.has_data(),
            "etcd's data in {} is missing. Restore it; or remove this server from the cluster (skiff etcd remove {}, on \
             another server), remove {} and join again",
            self.files.member_path("data").display(),
            local.name,
            self.files.member_path("").display()
        );

        let mut member =
            self.member(local, MemberRecord { phase: Phase::Member, address: local.address, ..record })?;
        self.files.save_record(&member.record)?;

        let members = tokio::select! {
            members = member.wait_until_ready() => members?,
            never = member.renew_certificates(&self.base) => match never {},
        };
        member.record.id = member.membership.admin.status().await?.id;
        self.files.save_record(&member.record)?;
        self.finish_reset(local).await?;

        if self.start == StartMode::Resume && self.url.is_some() && members.len() == 1 {
            tracing::warn!(
                "--server has no effect: this server is the only member of a cluster of its own; to join another, use an \
                 empty --data-dir"
            );
        }

        let id = member.record.id;
        let url = peer_url(local.address);
        if members.iter().any(|listed| listed.id == id && !listed.peer_urls.contains(&url)) {
            tracing::info!(url, "changing the address of this server's etcd member");
            member.membership.admin.set_peer_url(id, &url).await?;
        }
        Ok(Some(member))
    }

    /// Advances the revision after a reset. The member may have been behind the lost ones, whose revisions the nodes have
    /// seen. The time in microseconds exceeds those.
    async fn finish_reset(&self, local: &LocalServer) -> Result<()> {
        let marker = self.files.reset_marker();
        if !marker.is_present() {
            return Ok(());
        }

        let now = self.base.clock.now().as_microsecond().try_into().unwrap_or(0);
        let skipped = self.files.datastore(local.address).skip_revisions(&self.files.data_dir, now).await;
        skipped.context("cannot advance the revision after `skiff etcd reset`")?;
        offload::fs::remove_file(&marker).with_context(|| format!("cannot remove {}", marker.display()))
    }

    fn member(&self, local: &LocalServer, record: MemberRecord) -> Result<Member> {
        self.files.issue_certificates(local.address, record.phase == Phase::Creating, &self.base)?;
        // An etcd that is adopted may have outlived its certificate.
        account::copy_certificates(&self.files)?;
        let membership = Membership::new(&client_url(local.address), self.files.client_tls(local.address)?)?;

        let files = self.files.clone();
        let programs = self.programs.clone();
        let tuning = self.tuning.clone();
        let name = local.name.clone();
        Ok(Member { files, programs, tuning, name, record, membership })
    }

    /// Starts a new etcd cluster, and copies the embedded store to it. Until the marker is written, the embedded store holds
    /// the cluster and everything here is done again.
    async fn create(&self, local: &LocalServer) -> Result<()> {
        let data_dir = &self.files.data_dir;
        DatastoreFlags::default().check(Some(data_dir), &[CA, SERVICE_ACCOUNT_KEY]).await?;
        // Only so that a missing etcd is reported before anything is written.
        self.programs.for_new_member(Requirement::Any).await?;
        process::stop(&self.files).await?;

        let mut record = MemberRecord::new(Phase::Creating, local.address);
        record.initial_cluster = format!("{}={}", local.name, peer_url(local.address));
        record.cluster_token = self.base.entropy.uuid();
        self.files.save_record(&record)?;
        self.files.discard_data()?;
        process::start_new_log(&self.files)?;
        self.member(local, record)?.wait_until_ready().await?;

        if !checks::has_embedded_store(data_dir)? {
            return Ok(());
        }

        tracing::info!("copying the embedded store to etcd");
        let keys = match self.files.datastore(local.address).import_embedded(data_dir).await {
            Ok(keys) => keys,
            Err(error) => {
                process::stop(&self.files).await?;
                return Err(error.context(
                    "cannot copy the embedded store to etcd; it still works without --cluster-init",
                ));
            }
        };

        checks::record_store(data_dir, StoreKind::Etcd);
        ensure!(
            checks::recorded_store(data_dir)? == Some(StoreKind::Etcd),
            "cannot write {STORE_KIND_MARKER}"
        );
        tracing::info!(
            keys,
            "converted the cluster to etcd; the embedded store in server/db is kept, but no longer used"
        );
        Ok(())
    }

    /// Makes this server a voting member.
    async fn join(&self, local: &LocalServer) -> Result<JoinOutcome> {
        if let Some(record) = self.files.read_record()?
            && record.phase == Phase::Learner
        {
            let program = if self.files.has_data() {
                self.programs.for_member().await?
            } else {
                self.programs.for_new_member(Requirement::Any).await?
            };
            if self.promote(local, &record, &program).await? == Promotion::Voting {
                return Ok(JoinOutcome::Joined);
            }
        }

        // A resumed join has no session yet, and needs one only now that its learner was dropped.
        let contacted = if self.contacted.is_none() { self.contact_server().await? } else { None };
        let Some((session, cluster)) = self.contacted.as_ref().or(contacted.as_ref()) else {
            return Ok(JoinOutcome::ShuttingDown);
        };

        let settings = &cluster.settings;
        settings::check(&local.settings, settings)?;
        if let (Some(own), Some(description)) = (local.passphrase.clone(), cluster.passphrase.clone()) {
            small_code::spawn_blocking(move || own.check(&description)).await??;
        }

        let program = self.programs.for_new_member(cluster.requirement()).await?;
        let etcd = program.version.minor;
        let record = joining::join_as_learner(session, &self.files, local, settings, etcd).await?;

        match self.promote(local, &record, &program).await? {
            Promotion::Voting => {
                tracing::info!(server = session.server, "joined as a server");
                Ok(JoinOutcome::Joined)
            }
            Promotion::Dropped => bail!("the cluster dropped this server before it had joined; try again"),
            Promotion::Unfit => bail!("the version of the cluster's etcd is changing; try again"),
        }
    }

    /// Promotes the learner, or withdraws it.
    async fn promote(
        &self,
        local: &LocalServer,
        record: &MemberRecord,
        program: &Program,
    ) -> Result<Promotion> {
        self.files.issue_certificates(local.address, false, &self.base)?;
        let record = MemberRecord { address: local.address, ..record.clone() };
        let learner = self.learner(&local.name, &record)?;

        let outcome = learner.promote(program, &self.tuning).await;
        if !matches!(outcome, Ok(Promotion::Voting)) {
            learner.withdraw().await;
        }
        outcome
    }

    fn learner<'a>(&'a self, name: &'a str, record: &'a MemberRecord) -> Result<Learner<'a>> {
        let tls = self.files.client_tls(record.address)?;
        Ok(Learner { files: &self.files, name, record, tls })
    }

    /// Whether this start asks a cluster to admit the server, which so far has changed nothing.
    pub fn is_new_member(&self) -> bool {
        self.start == StartMode::Join
    }

    /// Whether this start adds the server to a cluster.
    pub fn is_joining(&self) -> bool {
        matches!(self.start, StartMode::Join | StartMode::FinishJoin)
    }

    /// Passes on the outcome of starting the API server. If it failed right after a join, the member leaves again, so that the
    /// quorum does not depend on a machine whose server never ran.
    pub async fn withdraw_on_failure<T>(&self, outcome: Result<T>) -> Result<T> {
        if outcome.is_err()
            && self.is_joining()
            && let Some(member) = &self.member
        {
            self.learner(&member.name, &member.record)?.withdraw().await;
        }
        outcome
    }

    /// What makes the join endpoint accept the server token.
    pub fn token_acceptor(&self) -> Result<TokenAcceptor> {
        let path = self.files.token_path();
        if self.start == StartMode::Resume && self.token.is_none() && !path.is_present() {
            tracing::warn!(
                "{} is missing, so this server gets a new token; to keep the cluster's, restart it with --token",
                path.display()
            );
        }

        Ok(TokenAcceptor {
            service: self.service.clone().context("the server is not configured")?,
            token: self.token.clone(),
            entropy: if self.start == StartMode::Unmanaged { None } else { Some(self.base.entropy.clone()) },
        })
    }

    /// Supervises the member until shutdown, which etcd survives. `client` has all permissions.
    pub async fn run(self, client: kube::Client) -> Result<()> {
        let (Some(member), Some(service)) = (&self.member, &self.service) else {
            self.base.shutdown.run_until_cancelled(nodes::release_all(client)).await;
            self.base.shutdown.cancelled().await;
            return Ok(());
        };

        let context = self.base.context(client);
        tokio::select! {
            () = context.shutdown.cancelled() => Ok(()),
            outcome = member.keep_running(&self.process_reports) => outcome,
            () = member.maintain() => Ok(()),
            never = member.renew_certificates(&self.base) => match never {},
            () = nodes::run(&context, &member.membership, &service.local, member.record.id) => Ok(()),
        }
    }
}
