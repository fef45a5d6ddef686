//! Every kind of file in a data directory: whether it can be rebuilt, and how its damage is found.
//!
//! An end-to-end test fails if a node has a file that is not listed here.

use std::path::{Path, PathBuf};

use host::files::damage::spare;

use crate::layout::{CA, ENCRYPTION_KEYS, SERVICE_ACCOUNT_KEY};

/// What losing a file means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// Nothing else has its contents. Its damage stops the start, with this remedy.
    Precious(Remedy),
    /// Precious, unless the start has a token that gets it again.
    FromToken(Remedy),
    /// It says what running pods use. It is rebuilt once none runs.
    InUse,
    /// It is set aside and rebuilt.
    Rebuilt,
    /// The data of users and their pods, in a directory of Skiff's.
    Users,
    /// Skiff only reads it, and uninstalling keeps it.
    Foreign,
}

/// How to get a precious file back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// All servers have it, and so has a snapshot.
    SharedKey,
    /// Any other, as a sentence.
    Other(&'static str),
}

impl Remedy {
    /// The remedy for a file, which is relative to the data directory.
    pub fn text(self, file: &Path) -> String {
        match self {
            Remedy::SharedKey => format!(
                "Copy it from another server of the cluster, or restore it from a backup with `skiff snapshot restore SNAPSHOT \
                 --only {}`",
                file.display()
            ),
            Remedy::Other(text) => text.to_owned(),
        }
    }
}

/// What a start verifies, before the file's owner reads it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Check {
    /// Nothing. Its owner deals with all damage, or its contents do not matter.
    ByOwner,
    /// That it is no directory. Its owner replaces or ignores other contents.
    File,
    /// That it is text, and not empty.
    Text,
    /// That it is JSON and matches its checksum, if it has one.
    Json,
    /// Like `Json`, but an intact spare copy will do.
    JsonOrSpare,
    /// A bundle of certificates.
    Certificates,
    /// A certificate with its key, from a CA in this file.
    Credential(&'static str),
    /// A CA with its key.
    Authority,
    /// The key of service accounts.
    SigningKey,
}

/// The process that writes a file, and whose start checks it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// `skiff server`.
    Server,
    /// `skiff agent`, alone or as a server's.
    Agent,
}

/// Files that are treated alike.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Kind {
    /// What losing one means.
    pub class: Class,
    /// What a start verifies.
    pub check: Check,
    /// Whose start that is.
    pub role: Role,
    /// Separated by spaces. A `*` matches any part of a name, and a final `**` everything below.
    patterns: &'static str,
}

const fn server(class: Class, check: Check, patterns: &'static str) -> Kind {
    Kind { class, check, role: Role::Server, patterns }
}

const fn agent(class: Class, check: Check, patterns: &'static str) -> Kind {
    Kind { class, check, role: Role::Agent, patterns }
}

const SHARED_KEY: Class = Class::Precious(Remedy::SharedKey);
const STORE: Class = Class::Precious(Remedy::Other("Run `skiff store repair`, or `skiff snapshot restore`"));
const MEMBER: Class = Class::Precious(Remedy::Other(MEMBER_REMEDY));
/// The remedy for the lost files of an etcd member.
pub const MEMBER_REMEDY: &str = "If other servers have a quorum, run `skiff etcd remove` on one of them, move server/etcd away and \
    join again. Otherwise try `skiff snapshot save`, and restore the newest snapshot with `skiff snapshot restore --force`";
const FRONT_PROXY_CA: Class = Class::Precious(Remedy::Other(
    "Restore it from a backup with `skiff snapshot restore SNAPSHOT --only server/tls/front-proxy-ca.pem`. Or remove it and \
     front-proxy-client.pem to have both created again, and then restart aggregated API servers",
));
const SERVER_TOKEN: Class = Class::FromToken(Remedy::Other(
    "Pass --token, or copy it from another server of the cluster. The only server creates a new token if you remove the file",
));
const NODE_IDENTITY: Class = Class::FromToken(Remedy::Other(
    "Pass --token to join again; `skiff token create` on a server prints one",
));
/// Skiff cannot tell damage to containerd's databases from its other failures.
const CONTAINERD: Class = Class::Precious(Remedy::Other(
    "Reboot with Skiff disabled, and remove agent/containerd. Images are fetched again",
));
const ETCD_CA: &str = "server/tls/etcd/ca.pem";
const JOINED_CA: &str = "agent/pki/ca.crt";

/// A file is of the first kind that matches it.
pub const KINDS: &[Kind] = {
    use Check::{Authority, ByOwner, Certificates, Credential, File, Json, JsonOrSpare, SigningKey, Text};
    use Class::{Foreign, InUse, Rebuilt, Users};
    &[
        // The cluster's keys and objects.
        server(SHARED_KEY, Authority, CA),
        server(SHARED_KEY, Authority, ETCD_CA),
        server(SHARED_KEY, SigningKey, SERVICE_ACCOUNT_KEY),
        server(SHARED_KEY, Text, ENCRYPTION_KEYS),
        server(SHARED_KEY, ByOwner, "server/cred/encryption.keys.embedded"),
        server(FRONT_PROXY_CA, Authority, "server/tls/front-proxy-ca.pem"),
        server(SERVER_TOKEN, Text, "server/token"),
        // Only the watermark shows that the end of the WAL is lost, and one fault often hits both.
        server(STORE, File, "server/db/*.log server/db/*.snap server/db/WATERMARK"),
        server(MEMBER, JsonOrSpare, "server/etcd/member.json"),
        server(MEMBER, ByOwner, "server/etcd/data/**"),
        // What a server derives from them, from its flags and from its host.
        server(Rebuilt, Credential("server/tls/front-proxy-ca.pem"), "server/tls/front-proxy-client.pem"),
        server(Rebuilt, Credential(CA), SERVER_CERTIFICATES),
        server(
            Rebuilt,
            Credential(ETCD_CA),
            "server/tls/etcd/member.pem server/tls/etcd/kube-apiserver-etcd-client.pem",
        ),
        server(Rebuilt, Certificates, "server/tls/ca.crt server/tls/etcd/ca.crt"),
        server(Rebuilt, Text, "server/node-token"),
        server(
            Rebuilt,
            Json,
            "server/cluster-settings.json server/node-addresses.json server/etcd/config.json server/etcd/sources.json \
             server/etcd/last-version.json \
             server/rotation/*.json server/snapshot-settings.json server/removals.json",
        ),
        server(
            Rebuilt,
            File,
            "server/cred/*.kubeconfig server/datastore server/last-start server/notifications.json server/known-mounts/* server/start-reserve \
             server/db/LOCK server/db/RESERVE server/db/*.tmp server/history/*.log server/programs/etcd server/programs/etcd.* server/programs/lock server/etcd/etcd.* \
             server/etcd/stdin server/etcd/start-reserve server/etcd/run/* agent/kubelet.kubeconfig agent/kube-proxy.kubeconfig agent/client-ca.crt \
             agent/serving-kubelet.crt agent/serving-kubelet.key agent/agent.lock agent/agent.log agent/agent.log.1",
        ),
        server(
            Rebuilt,
            ByOwner,
            "skiff-data.json server/cred/kubeconfig-mode server/restore-incomplete server/etcd/was-reset server/etcd/copy/** \
             server/removals-incomplete server/programs/download/** server/volume-work/** server/damaged/**",
        ),
        server(
            Users,
            ByOwner,
            "server/manifests/** server/snapshots/** server/replaced-*/** server/db/damaged-*/** \
             server/db/replaced-*/** server/etcd/replaced-*/** server/history/replaced-*/**",
        ),
        server(Foreign, ByOwner, "server/static/**"),
        // A joined node's credentials.
        agent(NODE_IDENTITY, Certificates, JOINED_CA),
        agent(NODE_IDENTITY, Credential(JOINED_CA), "agent/pki/kubelet-client.pem"),
        agent(Rebuilt, Credential(JOINED_CA), "agent/pki/network.pem agent/pki/kubelet-serving.pem"),
        agent(Rebuilt, File, "agent/pki/*.renew"),
        // The kubelet.
        agent(
            InUse,
            Json,
            "cpu_manager_state agent/resource-claims/*.json agent/csi-unstaging/*.json agent/pods/*/userns.json \
             agent/pods/*/volumes/kubernetes.io~csi/*/vol_data.json",
        ),
        agent(
            Rebuilt,
            Json,
            "agent/container-runtime.json agent/cluster-settings.json agent/node-addresses.json agent/last-restore.json \
             agent/self-test.json agent/dns-settings.json agent/dns-zone.json agent/pods/*/volume-claims/*.json \
             agent/volume-inventories/*.json agent/host-ports.json",
        ),
        agent(
            Rebuilt,
            File,
            "agent/shutdown.lock agent/start-reserve agent/last-start agent/known-mounts/* agent/servers \
             agent/device-resources agent/network-policy-active agent/self-test.tar agent/kubelet-marker agent/dns/daemon.* agent/pods/*/etc-hosts \
             agent/cni/net.d/10-skiff.conflist agent/cni/addresses/*/*",
        ),
        agent(
            Rebuilt,
            ByOwner,
            "agent/pulled-images.json agent/last-day/* agent/offline-pods/* agent/paused-pods/* agent/self-test.* agent/pods/*/damaged/** \
             agent/mount-points/* agent/storage-directories/* agent/node-path-volumes/* agent/volume-bases/* agent/cni/bin/* agent/pods/*/containers/** \
             agent/pods/*/host-paths/** agent/pods/*/interrupted-* agent/pods/*/volume-claims/* agent/pods/*/volume-subpaths/** agent/damaged/** \
             agent/programs/** agent/volume-work/** agent/volume-manifests/** device-plugins/** pod-resources/** .skiff-overlay-test-*/**",
        ),
        agent(
            Users,
            ByOwner,
            "storage/pvc-*/** storage/restored-*/** storage/.deleted/** storage/.owners/* agent/pods/*/volumes/** agent/pods/*/volumeDevices/** agent/pod-logs/** agent/plugins/** \
             agent/plugins_registry/** agent/images/** agent/pod-manifests/** agent/etc/** agent/cni/net.d/** \
             agent/runtime/containers/*/upper/** agent/runtime/containers/*/volume-*/**",
        ),
        agent(Rebuilt, Json, "agent/pushed-images/record.json"),
        agent(Rebuilt, File, "agent/pushed-images.lock agent/pushed-images/uploads/*"),
        agent(Foreign, ByOwner, "config.json agent/seccomp/**"),
        // The built-in runtime, which may be running while the agent starts.
        agent(
            Rebuilt,
            File,
            "agent/runtime/lock agent/runtime/runtime.* agent/runtime/arguments.json agent/runtime/start-reserve agent/runtime/imported \
             agent/runtime/imported.* agent/runtime/bin/skiff agent/runtime/bin/skiff-monitor agent/runtime/bin/pause-root/pause",
        ),
        agent(Rebuilt, ByOwner, IMAGE_STORE),
        agent(Rebuilt, ByOwner, SANDBOXES_AND_CONTAINERS),
        // containerd.
        agent(
            Rebuilt,
            File,
            "agent/containerd/config.toml agent/containerd/containerd.* agent/containerd/imported agent/containerd/imported.* \
             agent/containerd/start-reserve",
        ),
        agent(
            Rebuilt,
            ByOwner,
            "agent/containerd/certs.d/** agent/containerd/*.toml agent/containerd/state/**",
        ),
        agent(CONTAINERD, ByOwner, "agent/containerd/root/**"),
    ]
};

const SERVER_CERTIFICATES: &str = "server/tls/server.pem server/tls/admin.pem server/tls/scheduler.pem \
    server/tls/controller-manager.pem server/tls/cloud-controller-manager.pem server/tls/kube-proxy.pem server/tls/kubelet.pem \
    server/tls/kubelet-client.pem server/tls/kubelet-serving.pem";
const IMAGE_STORE: &str = "agent/runtime/images/format.json agent/runtime/images/layers/*.json agent/runtime/images/layers/*/** \
    agent/runtime/images/images/*.json agent/runtime/images/images/* agent/runtime/images/downloads/* agent/runtime/images/damaged/**";
const SANDBOXES_AND_CONTAINERS: &str = "agent/runtime/*/*/record agent/runtime/*/*/config.json agent/runtime/*/*/status \
    agent/runtime/*/*/pid agent/runtime/*/*/init agent/runtime/*/*/monitor.sock agent/runtime/*/*/seccomp.bpf \
    agent/runtime/sandboxes/*/network.json agent/runtime/sandboxes/*/*/network.json agent/runtime/sandboxes/*/hostname \
    agent/runtime/sandboxes/*/hosts agent/runtime/sandboxes/*/resolv.conf agent/runtime/sandboxes/*/netns \
    agent/runtime/sandboxes/*/ipcns agent/runtime/sandboxes/*/utsns \
    agent/runtime/sandboxes/*/userns agent/runtime/sandboxes/*/damaged/** agent/runtime/containers/*/damaged/** \
    agent/runtime/containers/*/resources.json \
    agent/runtime/containers/*/work/** agent/runtime/execs/** agent/runtime/oci/** agent/runtime/damaged/**";

impl Kind {
    /// Its patterns, relative to the data directory.
    pub fn patterns(&self) -> impl Iterator<Item = &'static str> + use<> {
        self.patterns.split(' ')
    }
}

/// The kind of a file, which is relative to the data directory, and the pattern that it matches. A spare copy and the temporary
/// file of an interrupted write go with their original.
pub fn classify(file: &Path) -> Option<(&'static Kind, &'static str)> {
    let original = original_of(file);
    let names: Vec<_> = original.iter().map(|name| name.to_string_lossy()).collect();
    let names: Vec<&str> = names.iter().map(AsRef::as_ref).collect();

    KINDS.iter().find_map(|kind| Some((kind, kind.patterns().find(|pattern| matches_path(pattern, &names))?)))
}

/// Whether an entry has, or leads to, files that Skiff creates or takes over.
pub(crate) fn is_own_entry(entry: &Path) -> bool {
    // Only hidden names are temporary for certain. A user may have `manifests.new`.
    let is_hidden = entry.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
    let original = if is_hidden { original_of(entry) } else { entry.to_owned() };
    let leads_to = |pattern: &str| {
        let mut parts = pattern.split('/');
        original
            .iter()
            .all(|name| parts.next().is_some_and(|part| matches_name(part, &name.to_string_lossy())))
    };
    KINDS.iter().filter(|kind| kind.class != Class::Foreign).flat_map(Kind::patterns).any(leads_to)
}

fn original_of(file: &Path) -> PathBuf {
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    match name.strip_suffix(".new") {
        Some(name) => file.with_file_name(name.strip_prefix('.').unwrap_or(name)),
        None => spare::record_of(file).unwrap_or_else(|| file.to_owned()),
    }
}

fn matches_path(pattern: &str, names: &[&str]) -> bool {
    let mut names = names.iter();
    for part in pattern.split('/') {
        let Some(name) = names.next() else { return false };
        if part == "**" {
            return true;
        }
        if !matches_name(part, name) {
            return false;
        }
    }
    names.next().is_none()
}

pub(crate) fn matches_name(pattern: &str, name: &str) -> bool {
    match pattern.split_once('*') {
        Some((start, end)) => name.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)),
        None => name == pattern,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_matching_kind_counts_and_unknown_files_have_none() {
        let class = |file: &str| classify(Path::new(file)).map(|(kind, _)| kind.class);

        assert_eq!(class("agent/pods/u/volumes/kubernetes.io~csi/data/vol_data.json"), Some(Class::InUse));
        assert_eq!(
            class("agent/pods/u/volumes/kubernetes.io~csi/data/mount/vol_data.json"),
            Some(Class::Users)
        );
        assert_eq!(class("agent/runtime/sandboxes/a/.record.spare"), Some(Class::Rebuilt));
        assert_eq!(class("server/tls/ca.pem.new"), Some(SHARED_KEY));
        for unknown in
            ["agent/notes", "agent/pods/u/notes", "agent/runtime/sandboxes/a/notes", "server/tls/mine.pem"]
        {
            assert_eq!(class(unknown), None, "{unknown}");
        }
    }
}
