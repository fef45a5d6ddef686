//! The settings that all nodes of a cluster share. A server publishes them in a ConfigMap, by the names of their flags.
//! An agent adopts those that it was not given, and keeps a copy so that it can start while the server is down.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use api_client::{Api, Context};
use api_machinery::range::Range;
use clap::Args;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::PostParams;
use offload::PathExt;
use serde_json::{Value, json};
use small_code::CollectBTree;
use transport::retry::Backoff;

use crate::addressing::{AddressingFlags, comma_separated};
use crate::recorded::Recorded;

const NAMESPACE: &str = "kube-system";
const NAME: &str = "skiff-cluster-settings";
/// The agent's copy, below the data directory.
const AGENT_COPY: &str = "agent/cluster-settings.json";
/// The settings that a server last published.
const RECORD: &str = "server/cluster-settings.json";
const COPY_FORMAT: u64 = 1;
/// The shared flags. The flags in one group are alternatives. No other flag is ever taken from the ConfigMap.
const SHARED_FLAGS: [&[&str]; 10] = [
    &["cluster-cidr"],
    &["service-cidr"],
    &["cluster-dns"],
    &["cluster-domain"],
    &BACKEND_FLAGS,
    &["flannel-ipv6-masq"],
    &[EXTERNAL_IP],
    &["disable-kube-proxy"],
    &[STORAGE_PATH],
    &[ROUTED_CLIENTS],
];
const BACKEND_FLAGS: [&str; 2] = [POD_NETWORK, FLANNEL_BACKEND];
const POD_NETWORK: &str = "pod-network";
const FLANNEL_BACKEND: &str = "flannel-backend";
const WIREGUARD: &str = "wireguard-native";
/// May differ between nodes.
const STORAGE_PATH: &str = "default-local-storage-path";
/// May differ between nodes too.
const ROUTED_CLIENTS: &str = "allow-routing-from";
const EXTERNAL_IP: &str = "flannel-external-ip";
/// `ADDRESS:PORT`. Agents have no such flag; they only keep Services off it.
const VIP: &str = "control-plane-vip";
/// How long a start waits for the server, with and without a copy of the settings.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);
const FIRST_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_secs(15);
const RETRY: Backoff = Backoff::from_millis(500, 30_000);

/// Parses `--cluster-domain`.
pub fn parse_domain(text: &str) -> Result<String> {
    let name = text.trim_matches('.').to_ascii_lowercase();
    if !name.is_empty() && !api_machinery::names::is_dns1123_subdomain(&name).is_empty() {
        bail!("must be a DNS name such as cluster.local");
    }
    Ok(text.to_owned())
}

/// Where a node's pod network backend comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackendSource {
    /// Its own flags.
    Flag,
    /// It follows its cluster.
    Cluster,
}

impl BackendSource {
    /// By a node's flags, before it has adopted any settings.
    pub fn of<T>(own: &Recorded<T>) -> Self {
        if BACKEND_FLAGS.iter().any(|name| own.is_given(name)) { Self::Flag } else { Self::Cluster }
    }
}

/// Values by flag name. A list is separated by commas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterSettings(BTreeMap<String, String>);

impl ClusterSettings {
    /// The settings of a server with these flags.
    pub fn of<T>(flags: &Recorded<T>, addressing: &AddressingFlags) -> Self {
        let mut values = BTreeMap::new();
        for &name in SHARED_FLAGS.into_iter().flatten() {
            if let Some(value) = flags.value(name) {
                values.insert(name.to_owned(), value.to_owned());
            }
        }

        values.insert("cluster-cidr".to_owned(), comma_separated(&addressing.cluster_cidrs()));
        values.insert("service-cidr".to_owned(), comma_separated(&addressing.service_cidrs()));
        values.insert("cluster-dns".to_owned(), comma_separated(&addressing.cluster_dns()));

        // A server that spells out the default does not differ from one that leaves it out.
        if flags.value(EXTERNAL_IP) == Some("false") {
            values.remove(EXTERNAL_IP);
        }
        Self(values)
    }

    /// Adds the control plane VIP, if there is one.
    pub fn with_vip(mut self, vip: Option<SocketAddr>) -> Self {
        if let Some(vip) = vip {
            self.0.insert(VIP.to_owned(), vip.to_string());
        }
        self
    }

    /// The control plane VIP with the API server's port.
    pub fn vip(&self) -> Option<SocketAddr> {
        self.get(VIP)?.parse().ok()
    }

    /// The value of every shared flag, for a server that joins. One that is not set is empty.
    pub fn all(&self) -> BTreeMap<String, String> {
        let value = |name: &&str| ((*name).to_owned(), self.get(name).unwrap_or_default().to_owned());
        SHARED_FLAGS.into_iter().flatten().map(value).collect_btree()
    }

    /// The flags of a server, completed by the settings of the cluster that it joined. Its last start says whether pod
    /// traffic is encrypted.
    pub fn adopt<T: Args>(
        own: &Recorded<T>,
        mut learned: BTreeMap<String, String>,
        data_dir: &Path,
    ) -> Result<Recorded<T>> {
        learned.retain(|_, value| !value.is_empty());
        // A server remembers what it adopts, and would open the cluster again after the flag was removed everywhere.
        learned.remove(ROUTED_CLIENTS);
        let mut settings = Self(learned);
        if let Some(last) = Self::read(&data_dir.join(RECORD)) {
            settings.set_encryption(last.uses_wireguard());
        }

        own.with(settings.compare_with(own).arguments)
            .context("this version cannot use the cluster's settings")
    }

    fn set_encryption(&mut self, is_on: bool) {
        if is_on {
            self.0.remove(POD_NETWORK);
            self.0.insert(FLANNEL_BACKEND.to_owned(), WIREGUARD.to_owned());
        } else if self.uses_wireguard() {
            self.0.retain(|name, _| !BACKEND_FLAGS.contains(&name.as_str()));
        }
    }

    /// Whether a server has recorded its cluster's settings here, even if the file is damaged.
    pub fn has_record(data_dir: &Path) -> bool {
        data_dir.join(RECORD).is_present()
    }

    /// Records that a new cluster encrypts its pod traffic. The other settings may change until they are published.
    pub fn record_encryption(data_dir: &Path) -> Result<()> {
        let mut settings = Self::default();
        settings.set_encryption(true);
        settings.save(&data_dir.join(RECORD))
    }

    /// The value of a flag.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// Reads the ConfigMap. `None` if the server publishes none, like upstream's.
    pub async fn fetch(client: &kube::Client) -> Result<Option<Self>> {
        let found = Api::<ConfigMap>::namespaced(client.clone(), NAMESPACE).get(NAME).await;
        match found {
            Ok(map) => Ok(Some(Self(map.data.unwrap_or_default()))),
            Err(kube::Error::Api(status)) if [403, 404].contains(&status.code) => Ok(None),
            Err(error) => Err(error).context("cannot read the cluster's settings"),
        }
    }

    /// The copy in an agent's data directory. A damaged one is replaced from the server.
    pub fn read_copy(data_dir: &Path) -> Option<Self> {
        Self::read(&data_dir.join(AGENT_COPY))
    }

    /// The Service CIDRs with which a server or an agent last ran; none before its first start.
    pub(crate) fn stored_service_cidrs(data_dir: &Path) -> Vec<Range> {
        Self::stored(data_dir).ranges("service-cidr")
    }

    /// The settings with which a server or an agent last ran; empty before its first start.
    pub fn stored(data_dir: &Path) -> Self {
        Self::read(&data_dir.join(RECORD)).or_else(|| Self::read_copy(data_dir)).unwrap_or_default()
    }

    fn ranges(&self, name: &str) -> Vec<Range> {
        self.get(name).unwrap_or_default().split(',').filter_map(|text| text.parse().ok()).collect()
    }

    /// Refuses, before a server changes anything, CIDRs that replace those of its last start.
    pub fn check_restart(&self, data_dir: &Path) -> Result<()> {
        match Self::read(&data_dir.join(RECORD)) {
            Some(earlier) => self.check_change(&earlier),
            None => Ok(()),
        }
    }

    /// Records the CIDRs of an imported cluster, so that even its first start refuses others.
    pub fn record_imported(values: BTreeMap<String, String>, data_dir: &Path) -> Result<()> {
        Self(values).save(&data_dir.join(RECORD))
    }

    fn read(path: &Path) -> Option<Self> {
        let bytes = offload::fs::read(path).ok()?;
        if let Ok(mut copy) = host::files::damage::decode_json::<Value>(path, &bytes, None)
            && copy["format"] == COPY_FORMAT
            && let Ok(values) = serde_json::from_value(copy["settings"].take())
        {
            return Some(Self(values));
        }

        tracing::warn!(path = %path.display(), "ignoring an invalid copy of the cluster's settings");
        None
    }

    fn save(&self, path: &Path) -> Result<()> {
        let text = json!({"format": COPY_FORMAT, "settings": self.0}).to_string();
        host::files::write_atomic(path, &host::files::damage::with_checksum(text.into_bytes()), 0o600)
            .with_context(|| format!("cannot write {}", path.display()))
    }

    /// Publishes the settings. Waits briefly for the first attempt, so that agents find them once they can join. The
    /// returned future retries until shutdown: an admission webhook may refuse the write until this server has started its pod.
    ///
    /// Fails if the cluster has addresses that these settings would strand.
    pub async fn publish(
        self,
        context: Context,
        data_dir: &Path,
        backend: BackendSource,
    ) -> Result<impl Future<Output = Result<()>> + use<>> {
        let record = data_dir.join(RECORD);
        // A store that does not respond must not keep the server from starting.
        if let Ok(Some(earlier)) = fetch_within(&context.client, REFRESH_TIMEOUT).await {
            self.follow_encryption(&earlier, backend, &record)?;
            self.check_change(&earlier)?;
        }

        // A full disk must not keep it from starting either.
        if Self::read(&record).as_ref() != Some(&self)
            && let Err(error) = self.save(&record)
        {
            tracing::warn!("{error:#}");
        }

        let api = Api::<ConfigMap>::namespaced(context.client.clone(), NAMESPACE);
        let first = tokio::time::timeout(REFRESH_TIMEOUT, self.write(&api, backend, &record)).await;
        let done = matches!(first, Ok(Ok(())));

        let retry = async move {
            let mut backoff = RETRY;
            while !done && let Err(error) = self.write(&api, backend, &record).await {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "failed to publish the cluster's settings; retrying"
                );
                backoff.wait().await;
            }
        };
        Ok(async move {
            tokio::join!(context.shutdown.run_until_cancelled(retry), context.shutdown.cancelled());
            Ok(())
        })
    }

    /// Restarts a server that names no backend, if the store contradicts its record. That may be lost, or older than a
    /// switch or a restore.
    fn follow_encryption(&self, published: &Self, backend: BackendSource, record: &Path) -> Result<()> {
        if backend == BackendSource::Flag || published.uses_wireguard() == self.uses_wireguard() {
            return Ok(());
        }

        let mut corrected = Self::read(record).unwrap_or_default();
        corrected.set_encryption(published.uses_wireguard());
        corrected.save(record)?;
        tracing::info!(wireguard = published.uses_wireguard(), "restarting with the cluster's pod network");
        Err(restart_process())
    }

    /// Nodes keep their pod CIDRs and Services their cluster IPs, so a CIDR can be added but not replaced.
    fn check_change(&self, earlier: &Self) -> Result<()> {
        self.check_encryption_is_kept(earlier)?;
        self.check_cidrs_are_kept(earlier, "cluster-cidr", Range::covers)?;
        self.check_cidrs_are_kept(earlier, "service-cidr", Range::eq)
    }

    /// `keeps` says whether a new CIDR may take the place of an old one.
    fn check_cidrs_are_kept(
        &self,
        earlier: &Self,
        name: &str,
        keeps: fn(&Range, &Range) -> bool,
    ) -> Result<()> {
        let current = self.ranges(name);
        for (index, old) in earlier.ranges(name).iter().enumerate() {
            if !current.get(index).is_some_and(|new| keeps(new, old)) {
                bail!(
                    "--{name}: this cluster uses {old}, which cannot be replaced while it has addresses from it; pass \
                     --{name} {}. To renumber the cluster by hand, first delete the ConfigMap {NAMESPACE}/{NAME} \
                     and {RECORD} in the data directory{}",
                    earlier.get(name).unwrap_or_default().escape_debug(),
                    if earlier.uses_wireguard() {
                        ", and pass --flannel-backend wireguard-native"
                    } else {
                        ""
                    }
                );
            }
        }
        Ok(())
    }

    /// Agents follow the server that started last, so `--pod-network` on one server would turn encryption off for all.
    fn check_encryption_is_kept(&self, earlier: &Self) -> Result<()> {
        if earlier.uses_wireguard() && !self.uses_wireguard() && self.get(FLANNEL_BACKEND).is_none() {
            bail!(
                "--pod-network: this cluster encrypts its pod traffic; remove the flag, or name another --flannel-backend \
                 to turn that off"
            );
        }
        Ok(())
    }

    /// Whether the pod traffic is encrypted.
    pub fn uses_wireguard(&self) -> bool {
        let backend = self.get(FLANNEL_BACKEND).or(self.get(POD_NETWORK));
        backend.is_some_and(|backend| backend.starts_with("wireguard"))
    }

    async fn write(&self, api: &Api<ConfigMap>, backend: BackendSource, record: &Path) -> Result<()> {
        let Some(mut map) = api.get_opt(NAME).await? else {
            let mut map = ConfigMap { data: Some(self.0.clone()), ..ConfigMap::default() };
            map.metadata.name = Some(NAME.to_owned());
            return Ok(api.create(&PostParams::default(), &map).await.map(drop)?);
        };

        let earlier = Self(map.data.replace(self.0.clone()).unwrap_or_default());
        if earlier == *self {
            return Ok(());
        }
        // The start does not wait for a slow store, and so may not have seen these.
        self.follow_encryption(&earlier, backend, record)?;
        self.check_encryption_is_kept(&earlier)?;

        tracing::warn!(
            earlier = format_as_flags(&earlier.0),
            current = format_as_flags(&self.0),
            "the cluster's settings changed; all servers need the same flags"
        );
        Ok(api.replace(NAME, &PostParams::default(), &map).await.map(drop)?)
    }

    /// Compares a node's own flags with these settings.
    fn compare_with<T>(&self, own: &Recorded<T>) -> FlagDifferences {
        let mut arguments = Vec::new();
        let mut conflicts = Vec::new();
        for group in SHARED_FLAGS {
            let is_group_given = group.iter().any(|name| own.is_given(name));
            for name in group.iter().copied() {
                let server_value = self.get(name);
                if server_value == own.value(name) {
                    continue;
                }

                if own.is_given(name) && ![STORAGE_PATH, ROUTED_CLIENTS].contains(&name) {
                    conflicts.push(format!(
                        "--{name} is {} on this node, but {} on the server; remove the flag to use the server's setting",
                        own.value(name).unwrap_or_default(),
                        server_value.unwrap_or("not set").escape_debug(),
                    ));
                } else if !is_group_given && let Some(value) = server_value {
                    let is_switch = value == "true" && own.value(name) == Some("false");
                    let argument = if is_switch { format!("--{name}") } else { format!("--{name}={value}") };
                    arguments.push(argument.into());
                }
            }
        }
        FlagDifferences { arguments, conflicts }
    }
}

fn format_as_flags(values: &BTreeMap<String, String>) -> String {
    let flags: Vec<String> = values.iter().map(|(name, value)| format!("--{name}={value}")).collect();
    flags.join(" ")
}

/// How a node's flags differ from the cluster's settings.
struct FlagDifferences {
    /// The arguments that give the node the settings that it lacks.
    arguments: Vec<OsString>,
    /// A warning for each flag that contradicts a setting.
    conflicts: Vec<String>,
}

/// An agent's own flags, and what it knows of the cluster's settings.
pub struct Adoption<T> {
    own: Recorded<T>,
    data_dir: PathBuf,
    known: Option<ClusterSettings>,
    /// Whether the server has responded since the start.
    is_current: bool,
}

impl<T: Args + Clone> Adoption<T> {
    /// Starts from the copy in the data directory.
    pub fn resume(own: Recorded<T>, data_dir: &Path) -> Self {
        Self {
            own,
            data_dir: data_dir.to_owned(),
            known: ClusterSettings::read_copy(data_dir),
            is_current: false,
        }
    }

    /// Whether the CIDRs can be validated before contacting the server: they were given, or are cached.
    pub fn knows_cidrs(&self) -> bool {
        self.known.is_some() || self.own.is_given("cluster-cidr") || self.own.is_given("service-cidr")
    }

    /// The agent's flags, completed by the cluster's settings.
    pub fn flags(&self) -> Result<Recorded<T>> {
        match &self.known {
            Some(known) => self.flags_with(known),
            None => Ok(self.own.clone()),
        }
    }

    fn flags_with(&self, settings: &ClusterSettings) -> Result<Recorded<T>> {
        let arguments = settings.compare_with(&self.own).arguments;
        self.own.with(arguments).context("this version cannot use the server's settings")
    }

    /// Fetches the settings, unless the server is down, and warns of flags that contradict them.
    pub async fn refresh(&mut self, client: &kube::Client) -> Result<()> {
        let timeout = if self.known.is_some() { REFRESH_TIMEOUT } else { FIRST_TIMEOUT };
        match fetch_within(client, timeout).await {
            Ok(found) => self.accept(found)?,
            Err(error) => tracing::warn!("{error:#}; starting with the last known ones"),
        }

        if let Some(known) = &self.known {
            for conflict in known.compare_with(&self.own).conflicts {
                tracing::warn!("{conflict}");
            }
        }
        Ok(())
    }

    fn accept(&mut self, found: Option<ClusterSettings>) -> Result<()> {
        self.is_current = true;
        if let Some(found) = found
            && Some(&found) != self.known.as_ref()
        {
            // A copy that does not parse would keep the agent from starting.
            self.flags_with(&found)?;
            found.save(&self.data_dir.join(AGENT_COPY))?;
            self.known = Some(found);
        }
        Ok(())
    }

    /// Until shutdown, restarts this process in place when the server's settings change its flags. Containers keep running.
    pub async fn follow(self, context: Context) -> Result<()> {
        match context.shutdown.run_until_cancelled(self.poll(&context.client)).await {
            Some(restart_error) => Err(restart_error),
            None => Ok(()),
        }
    }

    async fn poll(mut self, client: &kube::Client) -> anyhow::Error {
        let running =
            self.known.as_ref().map(|known| known.compare_with(&self.own).arguments).unwrap_or_default();
        let running_vip = self.known.as_ref().and_then(ClusterSettings::vip);

        let mut backoff = RETRY;
        loop {
            tokio::time::sleep(if self.is_current { POLL_INTERVAL } else { backoff.next_delay() }).await;
            // The kubelet reports a server that is down.
            let Ok(found) = fetch_within(client, FIRST_TIMEOUT).await else { continue };
            if let Err(error) = self.accept(found) {
                tracing::warn!("{error:#}");
                continue;
            }

            let Some(known) = &self.known else { continue };
            if known.compare_with(&self.own).arguments != running || known.vip() != running_vip {
                tracing::info!("the cluster's settings changed; restarting");
                return restart_process();
            }
        }
    }
}

async fn fetch_within(client: &kube::Client, timeout: Duration) -> Result<Option<ClusterSettings>> {
    match tokio::time::timeout(timeout, ClusterSettings::fetch(client)).await {
        Ok(found) => found,
        Err(_) => bail!("cannot read the cluster's settings within {timeout:?}"),
    }
}

/// Returns only if the program cannot be run.
pub fn restart_process() -> anyhow::Error {
    // The file may be 0.5 by now, which would take the placeholder of a hidden token for the token.
    let mut words = match host::process::hidden_arguments::own() {
        Ok(words) => words.into_iter(),
        Err(error) => return error.into(),
    };
    let program = PathBuf::from(words.next().unwrap_or_default());
    let arguments: Vec<_> = words.collect();
    let token = std::env::var_os("SKIFF_TOKEN").map(|token| ("SKIFF_TOKEN", token));

    let error = host::process::exec(&program, &arguments, token.as_slice());
    anyhow::Error::new(error).context("cannot restart with the new settings")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Args, Clone, Debug)]
    struct Node {
        #[command(flatten)]
        addressing: AddressingFlags,
        #[arg(long, default_value = "cluster.local")]
        cluster_domain: String,
        #[arg(long)]
        disable_kube_proxy: bool,
        #[arg(long)]
        node_name: Option<String>,
    }

    fn flags(line: &str) -> Recorded<Node> {
        Recorded::parse(line.split_whitespace().map(OsString::from)).expect(line)
    }

    fn server(line: &str) -> ClusterSettings {
        ClusterSettings::of(&flags(line), &flags(line).addressing)
    }

    #[test]
    fn an_agent_adopts_what_it_was_not_given_and_remembers_it() {
        let data = tempfile::tempdir().expect("a directory");
        std::fs::create_dir(data.path().join("agent")).expect("created");
        let mut settings =
            server("--service-cidr 10.61.0.0/16 --cluster-domain shop.test --disable-kube-proxy");
        settings.0.insert("node-name".to_owned(), "not-shared".to_owned());
        let own = flags("--cluster-domain own.test --cluster-cidr 10.42.0.0/16");
        Adoption::resume(own.clone(), data.path()).accept(Some(settings.clone())).expect("accepted");

        let adopted = Adoption::resume(own.clone(), data.path()).flags().expect("flags");
        assert_eq!(adopted.addressing.service_cidrs()[0].to_string(), "10.61.0.0/16");
        assert_eq!(adopted.addressing.cluster_dns()[0].to_string(), "10.61.0.10");
        assert_eq!((adopted.cluster_domain.as_str(), adopted.disable_kube_proxy), ("own.test", true));
        assert_eq!(adopted.node_name, None);
        let conflicts = settings.compare_with(&own).conflicts;
        assert_eq!(conflicts.len(), 1, "{conflicts:?}");
        assert!(
            conflicts[0]
                .starts_with("--cluster-domain is own.test on this node, but shop.test on the server")
        );
    }

    #[test]
    fn cidrs_may_grow_but_not_move() {
        let allowed = |line: &str| server(line).check_change(&server("--node-ip 192.0.2.1")).is_ok();
        assert!(allowed("--cluster-cidr 10.42.0.0/15 --service-cidr 10.43.0.0/16,fd00:43::/112"));
        for line in [
            "--cluster-cidr 10.42.0.0/17",
            "--service-cidr 10.96.0.0/16",
            "--service-cidr fd00:43::/112,10.43.0.0/16",
        ] {
            assert!(!allowed(line), "{line}");
        }
    }

    #[test]
    fn the_dns_address_follows_the_service_cidr() {
        for (cidr, dns) in
            [("10.96.0.0/12", "10.96.0.10"), ("10.40.0.0/13", "10.43.0.10"), ("10.96.0.0/29", "10.96.0.6")]
        {
            assert_eq!(server(&format!("--service-cidr {cidr}")).get("cluster-dns"), Some(dns));
        }
    }

    #[test]
    fn format_1_of_the_copy_is_read() {
        let data = tempfile::tempdir().expect("a directory");
        std::fs::create_dir(data.path().join("agent")).expect("created");
        let read = |text: &str| {
            std::fs::write(data.path().join(AGENT_COPY), text).expect("written");
            ClusterSettings::read_copy(data.path())
        };
        let copy = read(r#"{"format":1,"settings":{"cluster-domain":"a"}}"#).expect("a copy");
        assert_eq!(copy.get("cluster-domain"), Some("a"));
        assert_eq!(read(r#"{"format":2,"settings":{}}"#).or(read("")), None);
    }

    #[test]
    fn only_a_named_backend_turns_wireguard_off() {
        let with = |flag: &str, value: &str| ClusterSettings([(flag.to_owned(), value.to_owned())].into());
        let encrypted = with("flannel-backend", "wireguard-native");
        let error = with("pod-network", "vxlan").check_change(&encrypted).expect_err("the default");
        assert!(error.to_string().contains("encrypts its pod traffic"), "{error}");
        with("flannel-backend", "vxlan").check_change(&encrypted).expect("a choice");
    }
}
