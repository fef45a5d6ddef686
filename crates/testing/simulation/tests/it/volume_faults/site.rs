//! Two simulated nodes with real directories, the real volume controller, and one application with its volumes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use api_client::Context;
use apiserver::types::UserInfo;
use clap::Parser;
use kubelet::volume_sessions::{NodeVolumes, SessionHandler};
use pod_rules::local_path::{DIRECTORY, NODE};
use serde_json::{Value, json};
use volume_data::ResticSources;
use volume_data::controller::Config;
use volume_data::node::Sessions;

use super::injection::{Connect, Injector, Point, controller_client};
use crate::world::{APPS, CORE, World, workload};

pub const NODES: [&str; 2] = ["n1", "n2"];

#[derive(Parser)]
struct Flags {
    #[command(flatten)]
    volumes: volume_data::options::VolumeBackupFlags,
    #[command(flatten)]
    snapshots: backup::ScheduleFlags,
}

pub struct Site {
    pub world: World,
    pub injector: Arc<Injector>,
    pub administrator: Context,
    root: tempfile::TempDir,
    connect: Connect,
}

fn fixture(name: &str) -> Vec<u8> {
    std::fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join("../e2e/fixtures/volumes").join(name))
        .expect(name)
}

fn restic(data_dir: PathBuf) -> ResticSources {
    ResticSources { data_dir, images: Default::default() }
}

fn administrator() -> UserInfo {
    UserInfo::new("admin", &["system:masters", "system:authenticated"])
}

impl Site {
    pub async fn start(claims: &[&str]) -> Site {
        // Each pass of a move syncs its file system.
        let root = tempfile::tempdir_in("/dev/shm").expect("a directory");
        let injector = Arc::<Injector>::default();
        let mut world = World::start().await;
        world.add_node(2);
        world.pass(5).await;

        let mut nodes = BTreeMap::new();
        for name in NODES {
            let data_dir = root.path().join(name);
            let storage = data_dir.join("storage");
            std::fs::create_dir_all(&storage).expect("a directory");
            world
                .patch(
                    &format!("/api/v1/nodes/{name}"),
                    json!({"metadata": {"annotations": {DIRECTORY: storage}}}),
                )
                .await;

            let user =
                UserInfo::new(&format!("system:node:{name}"), &["system:nodes", "system:authenticated"]);
            let faults = injector.clone();
            let disk_fault = Arc::new(move || faults.pass(Point::BeforeRename));
            let volumes = NodeVolumes::simulated(
                world.0.context_as(user),
                name.to_owned(),
                data_dir.clone(),
                disk_fault,
            );
            nodes.insert(name, (storage, Sessions::new(restic(data_dir)), volumes));
        }
        let connect: Connect = Arc::new(move |name, stream| {
            let (storage, sessions, volumes) = &nodes[name];
            (storage.clone(), sessions.serve(Box::new(stream), volumes.clone()))
        });

        let mut site =
            Site { administrator: world.0.context_as(administrator()), world, injector, root, connect };
        site.add_repository().await;
        site.start_controller().await;
        site.add_application(claims).await;
        site
    }

    /// It has one backup, and is another cluster's, so that no restic ever maintains it.
    async fn add_repository(&mut self) {
        let secret = serde_json::from_slice(&fixture("key-secret.json")).expect("JSON");
        self.world.create("/api/v1/namespaces/kube-system/secrets", secret).await;

        let repository = self.root.path().join("repository");
        let uid = self.world.get("namespaces", "default")["metadata"]["uid"].take();
        let claim = repository.join(format!("default_{}/db", uid.as_str().expect("a UID")));
        std::fs::create_dir_all(claim.join("snapshots")).expect("a directory");
        std::fs::write(claim.join(format!("snapshots/{:0<64}", "4f1c22aa")), "").expect("written");
        for (directory, name) in [
            (&repository, "skiff-repository.json"),
            (&repository, "skiff-writer.json"),
            (&claim, "skiff-backups.json"),
        ] {
            std::fs::write(directory.join(name), fixture(name)).expect("written");
        }
    }

    pub async fn start_controller(&self) {
        let repository = self.root.path().join("repository");
        let flags =
            Flags::parse_from(["skiff", "--volume-backup-repository", repository.to_str().expect("text")]);
        let writer = backup::RepositoryWriter::new(self.world.0.store(), "server".to_owned());
        // A blocking thread could not wait for this write, since virtual time stands still while it runs.
        writer.cluster().await.expect("an ID");
        let config = Config {
            backups: flags.volumes.settings(&flags.snapshots).expect("valid flags"),
            restic: restic(self.root.path().join("server")),
            server: "server".to_owned(),
            snapshots: None,
            writer: Some(writer),
            profiles: Default::default(),
            controllers: None,
        };

        let context = self.world.0.context_as(administrator());
        *self.injector.server.lock() = context.shutdown.clone();
        let client = controller_client(
            context.client.clone(),
            context.shutdown.clone(),
            self.injector.clone(),
            self.connect.clone(),
        );
        context.tasks.clone().spawn(volume_data::controller::run(Context { client, ..context }, config));
    }

    async fn add_application(&mut self, claims: &[&str]) {
        let class = json!({"metadata": {"name": "local-path"}, "provisioner": "rancher.io/local-path",
            "volumeBindingMode": "WaitForFirstConsumer"});
        self.world.create("/apis/storage.k8s.io/v1/storageclasses", class).await;

        let mut volumes = Vec::new();
        for name in claims {
            let claim = json!({"metadata": {"name": name, "annotations": {"volume.skiff.dev/backup": "false"}},
                "spec": {"storageClassName": "local-path", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}});
            self.world.create(&format!("{CORE}/persistentvolumeclaims"), claim).await;
            volumes.push(json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
        }
        let set = workload("db", json!({"template": {"spec": {"volumes": volumes}}}));
        self.world.create(&format!("{APPS}/replicasets"), set).await;

        for name in claims {
            std::fs::create_dir(self.directory_of(name)).expect("created");
            std::fs::write(self.directory_of(name).join("log"), "").expect("written");
        }
    }

    /// The PV of a PVC.
    pub fn volume(&self, claim: &str) -> Value {
        let mut volumes = self.world.list("persistentvolumes").into_iter();
        volumes.find(|volume| volume["spec"]["claimRef"]["name"] == claim).expect("a PV is never deleted")
    }

    pub fn node_of(&self, claim: &str) -> String {
        self.volume(claim)["metadata"]["annotations"][NODE].as_str().expect("a node").to_owned()
    }

    /// The one that its PV names.
    pub fn directory_of(&self, claim: &str) -> PathBuf {
        self.volume(claim)["spec"]["local"]["path"].as_str().expect("a path").into()
    }

    /// Those of both nodes, but for deleted volumes.
    pub fn directories(&self) -> BTreeSet<PathBuf> {
        let entries = NODES
            .map(|node| std::fs::read_dir(self.root.path().join(node).join("storage")).expect("readable"));
        let paths = entries.into_iter().flatten().map(|entry| entry.expect("an entry").path());
        paths.filter(|path| !path.ends_with(".deleted")).collect()
    }
}
