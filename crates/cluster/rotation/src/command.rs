//! `skiff certificate` and `skiff secrets-encrypt`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use api_machinery::clock::Clock;
use api_machinery::duration::parse_setting;
use api_machinery::entropy::Entropy;
use api_machinery::terminal::{self, escape};
use clap::{Args, Subcommand, ValueEnum};
use data_dir::checks::{StoreKind, recorded_store};
use data_dir::inspection::Inspection;
use data_dir::layout::{CA, ENCRYPTION_KEYS, SERVER_TLS};
use offload::PathExt;
use pki::Stage;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::check;
use crate::request::{self, Action, Blocker, Session};
use crate::steps::{self, KeyKind, Step, stage_name};

const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// The certificates that one value of `--service` selects.
struct ServiceCertificates {
    /// As in k3s.
    name: &'static str,
    /// Files in `server/tls`, without their extension.
    server: &'static [&'static str],
    /// Files in a joined node's `agent/pki`.
    agent: &'static [&'static str],
}

const SERVICES: [ServiceCertificates; 9] = [
    ServiceCertificates { name: "admin", server: &["admin"], agent: &[] },
    ServiceCertificates { name: "api-server", server: &["server", "kubelet-client"], agent: &[] },
    ServiceCertificates { name: "auth-proxy", server: &["front-proxy-client"], agent: &[] },
    ServiceCertificates { name: "cloud-controller", server: &["cloud-controller-manager"], agent: &[] },
    ServiceCertificates { name: "controller-manager", server: &["controller-manager"], agent: &[] },
    ServiceCertificates {
        name: "etcd",
        server: &["etcd/member", "etcd/kube-apiserver-etcd-client"],
        agent: &[],
    },
    ServiceCertificates { name: "kube-proxy", server: &["kube-proxy"], agent: &["network.pem"] },
    ServiceCertificates {
        name: "kubelet",
        server: &["kubelet", "kubelet-serving"],
        agent: &["kubelet-client.pem", "kubelet-serving.pem"],
    },
    ServiceCertificates { name: "scheduler", server: &["scheduler"], agent: &[] },
];

/// Flags of `skiff certificate`.
#[derive(Args, Clone, Debug)]
pub struct CertificateFlags {
    /// Data directory of the server or agent
    #[arg(long, short = 'd', global = true, env = "SKIFF_DATA_DIR", default_value = "/var/lib/skiff")]
    data_dir: PathBuf,
    #[command(subcommand)]
    command: CertificateCommand,
}

#[derive(Subcommand, Clone, Debug)]
enum CertificateCommand {
    /// List this machine's certificates and the rotations in progress; fails if a certificate is expired or damaged
    Check(OutputFlags),
    /// Reissue this machine's certificates with new keys, without a restart
    Rotate {
        /// Services whose certificates to reissue; all by default
        #[arg(long, short = 's', value_delimiter = ',', value_parser = SERVICES.map(|service| service.name))]
        service: Vec<String>,
        /// How long to wait for a joined agent
        #[arg(long, default_value = "1m", value_parser = parse_setting)]
        timeout: Duration,
    },
    /// Replace the cluster's CA and front proxy CA; the old ones stay trusted until --stage finish
    RotateCa(StageFlags),
    /// Replace the key that signs service account tokens; old tokens stay valid until --stage finish
    RotateServiceAccountKey(StageFlags),
}

/// Flags of `skiff secrets-encrypt`.
#[derive(Args, Clone, Debug)]
pub struct SecretsEncryptFlags {
    /// Data directory of the server
    #[arg(long, short = 'd', global = true, env = "SKIFF_DATA_DIR", default_value = "/var/lib/skiff")]
    data_dir: PathBuf,
    #[command(subcommand)]
    command: SecretsEncryptCommand,
}

#[derive(Subcommand, Clone, Debug)]
enum SecretsEncryptCommand {
    /// Show the encryption keys and the stage of their rotation
    Status(OutputFlags),
    /// Add a key, encrypt all Secrets with it, and drop the old one
    RotateKeys(StageFlags),
    /// Same as rotate-keys --stage prepare
    Prepare(WaitFlags),
    /// Same as rotate-keys --stage switch
    Rotate(WaitFlags),
    /// Same as rotate-keys --stage finish
    Reencrypt(WaitFlags),
}

#[derive(Args, Clone, Copy, Debug)]
struct OutputFlags {
    /// Output format
    #[arg(long, short = 'o', value_enum, default_value = "text")]
    output: Output,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Output {
    #[value(alias = "table")]
    Text,
    Json,
}

#[derive(Args, Clone, Copy, Debug)]
struct StageFlags {
    /// Take only this step
    #[arg(long, value_enum)]
    stage: Option<Step>,
    #[command(flatten)]
    wait: WaitFlags,
}

#[derive(Args, Clone, Copy, Debug)]
struct WaitFlags {
    /// Take a step even if servers, nodes, clients or tokens still need the old key
    #[arg(long)]
    force: bool,
    /// How long to wait for other servers, nodes and clients at each step
    #[arg(long, default_value = "1m", value_parser = parse_setting)]
    timeout: Duration,
}

/// Runs `skiff certificate`.
pub async fn certificate(flags: CertificateFlags) -> Result<()> {
    let data_dir = &flags.data_dir;
    match flags.command {
        CertificateCommand::Check(flags) => check(data_dir, flags.output).await,
        CertificateCommand::Rotate { service, timeout } => reissue(data_dir, &service, timeout).await,
        CertificateCommand::RotateCa(flags) => rotate(data_dir, KeyKind::Authority, flags).await,
        CertificateCommand::RotateServiceAccountKey(flags) => {
            rotate(data_dir, KeyKind::ServiceAccount, flags).await
        }
    }
}

/// Runs `skiff secrets-encrypt`.
pub async fn secrets_encrypt(flags: SecretsEncryptFlags) -> Result<()> {
    let (stage, wait) = match flags.command {
        SecretsEncryptCommand::Status(format) => {
            return encryption_status(&flags.data_dir, format.output).await;
        }
        SecretsEncryptCommand::RotateKeys(StageFlags { stage, wait }) => (stage, wait),
        SecretsEncryptCommand::Prepare(wait) => (Some(Step::Prepare), wait),
        SecretsEncryptCommand::Rotate(wait) => (Some(Step::Switch), wait),
        SecretsEncryptCommand::Reencrypt(wait) => (Some(Step::Finish), wait),
    };
    rotate(&flags.data_dir, KeyKind::Encryption, StageFlags { stage, wait }).await
}

fn format_blockers(blockers: &[Blocker]) -> String {
    blockers.iter().map(|blocker| format!("\n  - {}", escape(&blocker.message))).collect()
}

fn read_stage(data_dir: &Path, kind: KeyKind) -> Result<Stage> {
    Ok(kind.main_file(&steps::read_key_files(data_dir)?).stage)
}

/// `None` if the server is stopped.
async fn request_status(data_dir: &Path, kind: KeyKind) -> Result<Option<request::Response>> {
    let session = Session::open(data_dir)?;
    if !session.is_running() {
        return Ok(None);
    }
    session.call(Action::Status(kind)).await.map(Some)
}

/// The state of a rotation.
struct Status {
    kind: KeyKind,
    stage: Stage,
    /// The server's report, if it runs and no other command uses it.
    response: Option<request::Response>,
}

impl Status {
    /// The server is queried only during a rotation, or with `always`.
    async fn read(data_dir: &Path, kind: KeyKind, always: bool) -> Result<Status> {
        let stage = read_stage(data_dir, kind)?;

        let mut response = None;
        if always || stage != Stage::Stable {
            match request_status(data_dir, kind).await {
                Ok(received) => response = received,
                Err(error) => tracing::warn!("cannot get the server's status: {error:#}"),
            }
        }
        Ok(Status { kind, stage, response })
    }

    fn json(&self) -> Value {
        let blockers = match &self.response {
            Some(response) => response.blockers.iter().map(|blocker| json!(blocker.message)).collect(),
            None => Value::Null,
        };
        json!({"key": self.kind.noun(), "stage": stage_name(self.stage), "blockers": blockers})
    }

    fn text(&self) -> String {
        let kind = self.kind;
        let next = Step::after(self.stage).name();
        if self.stage == Stage::Stable {
            return format!("No rotation of the {} is in progress.", kind.noun());
        }

        let blockers =
            self.response.as_ref().map(|response| format_blockers(&response.blockers)).unwrap_or_default();
        let waits = if blockers.is_empty() { "" } else { ", which waits for:" };

        let noun = kind.noun();
        let stage = stage_name(self.stage);
        let command = kind.command();
        format!("The rotation of the {noun} is {stage}. Next: `{command} --stage {next}`{waits}{blockers}")
    }
}

async fn check(data_dir: &Path, output: Output) -> Result<()> {
    let rows = check::rows(data_dir, Clock::system().now())?;
    ensure!(!rows.is_empty(), "{} holds no certificates; set --data-dir", data_dir.display());
    if output == Output::Text {
        print!("{}", check::table(&rows));
    }

    let mut rotations = Vec::new();
    let mut unreadable = None;
    if data_dir.join(CA).is_present() {
        for kind in [KeyKind::Authority, KeyKind::ServiceAccount] {
            match Status::read(data_dir, kind, false).await {
                Ok(status) => rotations.push(status),
                Err(error) => unreadable = Some(error),
            }
        }
    }

    if output == Output::Json {
        let rotations: Value = rotations.iter().map(Status::json).collect();
        println!("{}", terminal::json(&json!({"certificates": rows, "rotations": rotations})));
    } else {
        for status in rotations.iter().filter(|status| status.stage != Stage::Stable) {
            println!("\n{}", status.text());
        }
    }

    let unusable = rows.iter().filter(|row| !row.is_usable()).count();
    ensure!(unusable == 0, "certificates that are expired, not valid yet or damaged: {unusable}");
    unreadable.map_or(Ok(()), Err)
}

async fn encryption_status(data_dir: &Path, output: Output) -> Result<()> {
    let status = Status::read(data_dir, KeyKind::Encryption, true).await?;
    let keys = steps::encryption_keys(&steps::read_key_files(data_dir)?[ENCRYPTION_KEYS])?;
    let has_providers = status.response.as_ref().map(|response| response.has_providers);

    if output == Output::Json {
        let mut value = status.json();
        value["activeKey"] = keys[0].id.into();
        value["inactiveKeys"] = keys[1..].iter().map(|key| key.id).collect();
        value["encryptionProviderConfig"] = json!(has_providers);
        println!("{}", terminal::json(&value));
        return Ok(());
    }

    println!("Encryption Status: Enabled\n{}\n\nACTIVE   KEY TYPE      ID", status.text());
    for (position, key) in keys.iter().enumerate() {
        println!("{:9}AES-256-GCM   {}", if position == 0 { "*" } else { "" }, key.id);
    }
    if has_providers == Some(true) {
        println!(
            "\nThe server also has --encryption-provider-config, whose keys are rotated by editing that file."
        );
    }
    Ok(())
}

/// `skiff certificate rotate`.
async fn reissue(data_dir: &Path, services: &[String], timeout: Duration) -> Result<()> {
    let selected = SERVICES
        .iter()
        .filter(|service| services.is_empty() || services.iter().any(|name| name == service.name));
    if !data_dir.join(CA).is_present() {
        let files = selected.flat_map(|service| service.agent).copied().collect();
        return reissue_on_agent(data_dir, files, timeout).await;
    }

    Inspection::of_server(data_dir).before_rescue();
    let session = Session::open(data_dir)?;
    let now = Clock::system().now();
    let entropy = Entropy::from_os();
    let mut count = 0;
    for name in selected.flat_map(|service| service.server) {
        let (directory, file) = name.split_once('/').unwrap_or(("", name));
        let authority = if file == "front-proxy-client" { "front-proxy-ca" } else { "ca" };
        if pki::rotation::reissue(&data_dir.join(SERVER_TLS).join(directory), file, authority, now, &entropy)?
        {
            println!("reissued server/tls/{name}.pem");
            count += 1;
        }
    }

    if session.is_running() {
        session.call(Action::Reload).await?;
    }
    ensure!(
        count > 0,
        "this server has no such certificate; it replaces missing and damaged ones when it starts"
    );

    let when = if session.is_running() { "now" } else { "from its next start" };
    println!(
        "The server uses them {when}. The old certificates stay valid until they expire or the CA is rotated."
    );
    Ok(())
}

async fn reissue_on_agent(data_dir: &Path, names: Vec<&str>, timeout: Duration) -> Result<()> {
    let mut markers = Vec::new();
    for name in names {
        let path = data_dir.join(join::agent::PKI_DIR).join(name);
        if path.is_present() {
            markers.push(join::authority::request_renewal(&path)?);
        }
    }
    ensure!(
        !markers.is_empty(),
        "{} holds no such certificate; check --data-dir and --service",
        data_dir.display()
    );

    if request::try_lock(&data_dir.join("agent"))?.is_some() {
        println!("The agent requests new certificates when it starts.");
        return Ok(());
    }

    let began = Instant::now();
    while markers.iter().any(|marker| marker.is_present()) {
        ensure!(
            began.elapsed() < timeout,
            "the agent is still waiting for its certificates; see `kubectl get csr`"
        );
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    println!("The agent uses its new certificates.");
    Ok(())
}

/// The steps that follow a stage. Only an old encryption key is dropped without an explicit `--stage finish`.
fn default_steps(kind: KeyKind, stage: Stage) -> Vec<Step> {
    let mut steps = match stage {
        Stage::Stable => vec![Step::Prepare, Step::Switch],
        Stage::Prepared => vec![Step::Switch],
        Stage::Switched => Vec::new(),
    };
    if kind == KeyKind::Encryption {
        steps.push(Step::Finish);
    }
    steps
}

/// Takes the given step, or else the [`default_steps`].
async fn rotate(data_dir: &Path, kind: KeyKind, flags: StageFlags) -> Result<()> {
    // Fails unless this is a server's directory, before the session creates anything in it.
    steps::read_key_files(data_dir)?;
    let session = Session::open(data_dir)?;

    let initial_stage = read_stage(data_dir, kind)?;
    let planned = match flags.stage {
        Some(step) => vec![step],
        None => default_steps(kind, initial_stage),
    };

    for step in planned {
        let was_pending = step.is_pending(kind, &steps::read_key_files(data_dir)?)?;
        if session.is_running() {
            take_step_online(&session, kind, step, flags.wait).await?;
        } else if was_pending {
            take_step_offline(data_dir, kind, step, flags.wait.force)?;
        }

        let noun = kind.noun();
        match step {
            _ if !was_pending => println!("{}: nothing to do", step.name()),
            Step::Prepare => println!("prepare: a new {noun} is trusted"),
            Step::Switch if session.is_running() => println!("switch: the new {noun} is in use"),
            Step::Switch => println!("switch: the server uses the new {noun} from its next start"),
            Step::Finish => println!("finish: the old {noun} is dropped"),
        }
    }

    let stage = read_stage(data_dir, kind)?;
    if stage != Stage::Stable {
        println!("{}", Status { kind, stage, response: None }.text());
    }
    if kind == KeyKind::Authority && stage == Stage::Switched {
        println!(
            "Before that, replace your copies of kubeconfigs and join tokens, and reissue users' certificates."
        );
    }
    Ok(())
}

async fn take_step_online(session: &Session, kind: KeyKind, step: Step, flags: WaitFlags) -> Result<()> {
    let began = Instant::now();
    let mut shown = String::new();
    loop {
        let blockers = session.call(Action::Advance { kind, step, force: flags.force }).await?.blockers;
        if blockers.is_empty() {
            return Ok(());
        }

        let name = step.name();
        let list = format_blockers(&blockers);
        if flags.force {
            eprintln!("{name}: forced despite:{list}");
            return Ok(());
        }
        if began.elapsed() >= flags.timeout || blockers.iter().any(|blocker| !blocker.is_transient) {
            eprintln!("{name}: blocked by:{list}");
            bail!(
                "the step {name:?} is not safe yet and was not taken; run the command again later, or with --force"
            );
        }

        if list != shown {
            eprintln!("{name}: waiting for:{list}");
            shown = list;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Changes the files of a stopped server, which cannot check whether that is safe.
fn take_step_offline(data_dir: &Path, kind: KeyKind, step: Step, force: bool) -> Result<()> {
    let is_shared = recorded_store(data_dir)? == Some(StoreKind::Etcd);
    ensure!(kind != KeyKind::Encryption, "the server is not running; start it to rotate the encryption key");
    ensure!(
        force || !(is_shared || step == Step::Finish),
        "the server is not running, so it cannot check that other servers, nodes and clients are ready for the step {:?}; \
         start it, or use --force",
        step.name()
    );

    let files = steps::read_key_files(data_dir)?;
    let changed = steps::advance(kind, step, &files, Clock::system().now(), &Entropy::from_os())?;
    steps::write_key_files(data_dir, &changed).context("cannot save the step; run the command again")?;
    Ok(pki::write_public_ca(&data_dir.join(SERVER_TLS))?)
}
