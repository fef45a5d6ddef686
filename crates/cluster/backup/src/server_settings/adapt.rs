//! Decides which of a snapshot's flags a machine gets. Pure.

use std::net::IpAddr;

use super::{ENDPOINT_CA, FlagValues, PASSPHRASE_FILE};
use crate::flags::CREDENTIALS;

const REPOSITORY: &str = "volume-backup-repository";
const POOL: &str = "load-balancer-pool";
const VIP: &str = "control-plane-vip";
const API_SERVER: &str = "kube-apiserver-arg";
const CLOUD: &str = "cloud-provider";
const ENDPOINT: &str = "control-plane-endpoint";
const EXTERNAL_IP: &str = "node-external-ip";
const HEARTBEAT: &str = "heartbeat-url";
const NOTIFY: &str = "notify-url";

/// With these, a rehearsal would take the original's addresses, join it, or write to what it has.
const ORIGINAL_ONLY: [&str; 9] = [
    CLOUD,
    ENDPOINT,
    VIP,
    "etcd-snapshot-dir",
    HEARTBEAT,
    "kube-cloud-controller-manager-arg",
    NOTIFY,
    POOL,
    EXTERNAL_IP,
];
/// A machine that has one flag of a group has decided about all of them.
const GROUPS: [&[&str]; 6] = [
    &CREDENTIALS,
    &["cluster-init", "server", "datastore-endpoint"],
    &["container-runtime", "container-runtime-endpoint"],
    &["flannel-backend", "pod-network"],
    &["disable-announcer", POOL],
    &["disable-announcer", CLOUD],
];
/// A restore that has reached S3 has shown what these must be.
const S3_TRUST: [&str; 3] = [ENDPOINT_CA, "etcd-s3-skip-ssl-verify", "etcd-s3-bucket-lookup-type"];
/// And these, unless the repository's address has a host, so that they concern only the bucket of snapshots.
const S3_HOST: [&str; 2] = ["etcd-s3-endpoint", "etcd-s3-insecure"];

/// The machine of a restore, and what the restore was told.
pub(super) struct Target<'a> {
    /// The flags of its own configuration files.
    pub own: &'a FlagValues,
    /// The restore's flags that the server needs too.
    pub given: &'a FlagValues,
    pub is_rehearsal: bool,
    /// Whether its node is the one on which the snapshot was taken.
    pub is_same_node: bool,
    /// The flags of this release's server.
    pub known_flags: &'a [String],
    pub interfaces: &'a [String],
    pub has_address: &'a dyn Fn(IpAddr) -> bool,
    pub is_on_link: &'a dyn Fn(IpAddr) -> bool,
}

/// The flags to write, and what the administrator must know about the others.
#[derive(Debug, Default)]
pub(super) struct Adapted {
    pub flags: FlagValues,
    /// With their values in the snapshot.
    pub left_out: FlagValues,
    pub notes: Vec<String>,
}

pub(super) fn adapt(carried: &FlagValues, target: &Target<'_>) -> Adapted {
    let mut adapted = Adapted { flags: carried.clone(), ..Adapted::default() };
    adapted.flags.retain(|name, values| {
        values.retain(|value| !value.is_empty());
        // The restore has the token, and decides about the others.
        !values.is_empty() && !["config", "node-name", "token", "token-file"].contains(&name.as_str())
    });

    for name in carried.keys().filter(|name| !target.known_flags.contains(name)) {
        adapted.leave_out(name, "this release has no such flag");
    }
    adapted.adapt_store(target);
    adapted.adapt_to_machine(target);
    adapted.apply_given(target);
    if target.is_rehearsal {
        adapted.protect_original(carried, target);
    }
    adapted.yield_to_own(target);
    adapted.note_dependencies();
    if carried.is_empty() && adapted.flags.contains_key("disable-announcer") {
        let note = "set disable-announcer, since the original may have had load-balancer-pool; remove it to give this one a pool";
        adapted.notes.push(note.to_owned());
    }
    adapted
}

fn switch(is_on: bool) -> Vec<String> {
    vec![is_on.to_string()]
}

impl Adapted {
    fn leave_out(&mut self, name: &str, reason: &str) {
        if let Some(values) = self.flags.remove(name) {
            let shown =
                if [HEARTBEAT, NOTIFY].contains(&name) { "(hidden)".to_owned() } else { values.join(",") };
            self.notes.push(format!("left out {name} {shown}: {reason}"));
            self.left_out.insert(name.to_owned(), values);
        }
    }

    /// Whether all addresses of a flag pass.
    fn all_addresses(&self, name: &str, passes: &dyn Fn(IpAddr) -> bool) -> bool {
        let mut addresses = self.flags.get(name).into_iter().flatten().flat_map(|value| value.split(','));
        addresses.all(|address| address.parse().is_ok_and(passes))
    }

    /// The objects are where the restore has put them, and no other server has them.
    fn adapt_store(&mut self, target: &Target<'_>) {
        if self.flags.remove("server").is_some() {
            self.flags.insert("cluster-init".to_owned(), switch(true));
            self.notes
                .push("replaced server with cluster-init, since this is now the first server".to_owned());
        }

        if target.given.contains_key("datastore-endpoint") {
            self.flags.remove("cluster-init");
        } else {
            self.leave_out("datastore-endpoint", "the objects were restored into the embedded store");
        }
        self.flags.retain(|name, _| !name.starts_with("datastore-"));

        match self.flags.remove("data-dir") {
            Some(old) if target.given.get("data-dir").or(target.own.get("data-dir")) != Some(&old) => {
                self.notes.push(format!(
                    "left out data-dir {}: the restore was not given it; volumes still come back at their old paths",
                    old.join(",")
                ));
            }
            _ => {}
        }
    }

    fn adapt_to_machine(&mut self, target: &Target<'_>) {
        for name in ["advertise-address", "bind-address", "node-ip"] {
            if !self.all_addresses(name, target.has_address) {
                self.leave_out(name, "this machine does not have that address");
            }
        }
        if !target.is_rehearsal && !self.all_addresses(VIP, target.is_on_link) {
            self.leave_out(VIP, "this machine is not on its link");
        }
        if self.flags.get("flannel-iface").into_iter().flatten().any(|name| !target.interfaces.contains(name))
        {
            self.leave_out("flannel-iface", "this machine has no such interface");
        }

        self.leave_out("provider-id", "it names the old machine");
        if !target.is_same_node {
            for name in ["node-label", EXTERNAL_IP] {
                self.leave_out(name, "it belongs to another node");
            }
        }
    }

    /// The restore has shown that its own way into the repository works, while the old server's keys may have been revoked.
    fn apply_given(&mut self, target: &Target<'_>) {
        let address =
            target.given.get(REPOSITORY).and_then(|values| values.first()).map_or("", String::as_str);
        let has_reached_bucket = target.given.contains_key("etcd-s3-bucket");

        let mut outdated = Vec::new();
        if address.starts_with("s3:") || has_reached_bucket {
            outdated.extend(CREDENTIALS.into_iter().chain(S3_TRUST));
        }
        if address.starts_with("s3://") || has_reached_bucket {
            outdated.extend(S3_HOST);
        }
        // Without any use of S3, its flags would be refused.
        if address.starts_with('/') && !self.flags.contains_key("etcd-s3") {
            self.flags.retain(|name, _| !name.starts_with("etcd-s3-"));
        }
        self.flags.retain(|name, _| !outdated.contains(&name.as_str()));

        if !target.given.contains_key(PASSPHRASE_FILE) {
            self.leave_out(PASSPHRASE_FILE, "the restore was given no passphrase");
        }
        self.flags.extend(target.given.clone());
    }

    fn protect_original(&mut self, carried: &FlagValues, target: &Target<'_>) {
        // The restored Services have their addresses already, which a node announces without any pool. A snapshot without settings
        // does not tell whether there was one.
        if carried.is_empty() || [POOL, CLOUD].iter().any(|name| carried.contains_key(*name)) {
            self.flags.insert("disable-announcer".to_owned(), switch(true));
        }

        for name in ORIGINAL_ONLY {
            if !target.own.contains_key(name) {
                self.leave_out(name, "without --take-over it stays the original's");
            }
        }
        if self.flags.get("etcd-s3") == Some(&switch(true)) && !target.own.contains_key("etcd-s3") {
            self.leave_out("etcd-s3", "without --take-over the bucket stays the original's");
            self.flags.insert("etcd-s3".to_owned(), switch(false));
        }

        self.leave_out_audit_webhook();

        let mut risky = ORIGINAL_ONLY.to_vec();
        risky.extend(["datastore-endpoint", "etcd-s3", "server"]);
        risky.retain(|name| target.own.get(*name).is_some_and(|values| *values != switch(false)));
        if !risky.is_empty() {
            self.notes.push(format!(
                "this machine's own settings have {}; remove that before the start if the original is still running",
                risky.join(", ")
            ));
        }
    }

    /// Its events could not be told from the original's. A policy without any backend would be refused.
    fn leave_out_audit_webhook(&mut self) {
        let Some(arguments) = self.flags.get_mut(API_SERVER) else { return };
        let begins =
            |argument: &str, start| argument.trim_start_matches('-').replace('_', "-").starts_with(start);
        let has_log = arguments.iter().any(|argument| begins(argument, "audit-log-path"));
        let start = if has_log { "audit-webhook-" } else { "audit-" };

        let removed = Vec::from_iter(arguments.extract_if(.., |argument| begins(argument, start)));
        if !removed.is_empty() {
            self.notes.push(format!(
                "left out {API_SERVER} {}: without --take-over its events stay the original's",
                removed.join(",")
            ));
            self.left_out.insert(API_SERVER.to_owned(), removed);
        }
    }

    fn yield_to_own(&mut self, target: &Target<'_>) {
        let mut differing = Vec::new();
        self.flags.retain(|name, values| {
            let group = GROUPS.into_iter().filter(|group| group.contains(&name.as_str())).flatten();
            let is_decided =
                group.copied().chain([name.as_str()]).any(|other| target.own.contains_key(other));
            if is_decided && target.own.get(name).map(|own| own.join(",")) != Some(values.join(",")) {
                differing.push(name.clone());
            }
            !is_decided
        });

        if !differing.is_empty() {
            self.notes.push(format!("kept this machine's own settings in place of {}", differing.join(", ")));
        }
    }

    /// Names what is kept, although it depends on something that was perhaps lost too.
    fn note_dependencies(&mut self) {
        for (name, condition) in [
            (ENDPOINT, "the node is not ready until that leads to this machine"),
            (EXTERNAL_IP, "that address must lead to this machine"),
            (CLOUD, "the node needs its cloud controller manager"),
            ("container-runtime-endpoint", "that runtime must be installed"),
            ("etcd-snapshot-dir", "mount its disk before the start"),
            ("default-local-storage-path", "mount its disk before the start"),
        ] {
            if let Some(values) = self.flags.get(name) {
                self.notes.push(format!("kept {name} {}: {condition}", values.join(",")));
            }
        }
    }
}
