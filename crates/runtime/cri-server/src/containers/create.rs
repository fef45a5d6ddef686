//! Creates a container's bundle: its root, its spec and its record. No process starts yet.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use cri::messages::{ContainerEventType, CreateContainerRequest, CreateContainerResponse, Mount};
use image_store::{AcquiredImage, Layers};
use offload::fs::File;
use small_code::SpawnBoxed;

use crate::error::blocking;
use crate::records::{self, ContainerRecord, USER_NAMESPACE};
use crate::rootfs::Mounter;
use crate::runtime::Runtime;
use crate::spec::inputs::Inputs;
use crate::state::{Container, Sandbox};
use crate::{shared, signals, spec};

pub async fn create(
    runtime: Arc<Runtime>,
    request: CreateContainerRequest,
) -> Result<CreateContainerResponse> {
    let config = request.config.filter(|config| config.metadata.is_some());
    let mut config = config.context("container config must include metadata")?;
    let sandbox = runtime.sandboxes.get(&request.pod_sandbox_id)?;
    let _operation = sandbox.operation.read().await;

    // The request's, as in containerd: a pod becomes privileged when it gets a privileged ephemeral container.
    let sandbox_config = request.sandbox_config.as_ref().unwrap_or(&sandbox.record.config);
    let sandbox_context = sandbox_config.linux.as_ref().and_then(|linux| linux.security_context.as_ref());
    ensure!(
        sandbox_context.is_some_and(|context| context.privileged)
            || !spec::security_context(&config).privileged,
        "no privileged container allowed in sandbox"
    );

    let log_directory = &sandbox_config.log_directory;
    config.log_path = if log_directory.is_empty() || config.log_path.is_empty() {
        String::new()
    } else {
        format!("{}/{}", log_directory.trim_end_matches('/'), config.log_path)
    };
    let app_armor_profile = spec::app_armor::prepare(&runtime.node, &spec::security_context(&config)).await?;

    let instance =
        runtime.new_instance(sandbox.record.instance.program.clone(), sandbox.record.cgroup_parent())?;
    let id = instance.id.clone();
    let image = config.image.as_ref().map(|image| image.image.clone()).unwrap_or_default();
    let record = ContainerRecord {
        instance,
        config,
        sandbox_id: sandbox.id().to_owned(),
        ..ContainerRecord::default()
    };
    runtime.containers.reserve(&id, record.name())?;

    let bundle = Bundle { runtime: runtime.clone(), sandbox: sandbox.clone(), app_armor_profile };
    let created = blocking(move || bundle.create_or_remove(record)).await;
    let (record, layers) = created.inspect_err(|_| {
        runtime.containers.remove(&id);
        runtime.watchers.spawn_boxed(verify_image(runtime.images.clone(), image));
    })?;

    // The originals are in the heap of a blocking thread, which would stay in memory for their sake.
    let container = Container::new(record.clone(), runtime.layout.containers().join(&id), layers.clone());
    runtime.containers.insert(&id, container.record.name(), Arc::new(container));
    runtime.publish(sandbox.id(), &id, ContainerEventType::ContainerCreatedEvent);
    Ok(CreateContainerResponse { container_id: id })
}

/// A damaged layer fails a creation if its directory or its `/etc/passwd` is affected.
async fn verify_image(images: image_store::Store, name: String) {
    if let Ok(image) = images.acquire(&name) {
        images.verify_layers(image.layers).await;
    }
}

/// The process whose PID namespace an ephemeral container joins.
pub fn target_pid(runtime: &Runtime, record: &ContainerRecord) -> Result<Option<i32>> {
    let Some(id) = record.target_id() else { return Ok(None) };
    let target = runtime.containers.get(id)?;
    ensure!(
        target.record.sandbox_id == record.sandbox_id,
        "the target container {id:?} is in another sandbox"
    );
    target.running_pid().map(Some).context("invalid target container")
}

struct Bundle {
    runtime: Arc<Runtime>,
    sandbox: Arc<Sandbox>,
    app_armor_profile: Option<String>,
}

impl Bundle {
    fn create_or_remove(&self, record: ContainerRecord) -> Result<(ContainerRecord, Layers)> {
        let directory = self.runtime.layout.containers().join(&record.instance.id);
        host::files::create_dir(&directory, 0o700)?;
        self.create(record, &directory).inspect_err(|_| {
            if let Err(error) = records::remove_directory(&directory) {
                tracing::warn!(error = format!("{error:#}"), "failed to clean up after a failed container");
            }
        })
    }

    fn create(&self, mut record: ContainerRecord, directory: &Path) -> Result<(ContainerRecord, Layers)> {
        let Self { runtime, sandbox, .. } = self;
        let pause = sandbox.running_pause()?;
        if !shared::can_be_joined(&sandbox.record, &sandbox.directory) {
            // The kubelet then replaces it.
            runtime.mark_not_ready(sandbox);
            bail!("the namespaces or the shared memory of sandbox {:?} were unmounted", sandbox.id());
        }

        let image = self.acquire(record.config.image.as_ref().map_or("", |image| &image.image))?;

        let user_namespace = match sandbox.record.user_namespace() {
            Some(_) => Some(File::open(sandbox.directory.join(USER_NAMESPACE))?),
            None => None,
        };
        let mounter =
            Mounter { directory, layers_directory: runtime.images.layers_directory(), user_namespace };
        let root = mounter.mount_root(&image.layers)?;

        let mut mounts = record.config.mounts.clone();
        let volume_images = self.mount_image_volumes(&mounter, &mut mounts)?;
        add_declared_volumes(&mounter, &image, &mut mounts)?;
        if mounts.iter().any(|mount| mount.recursive_read_only) {
            let features = runtime.handlers.get(&sandbox.record.handler)?.features;
            ensure!(
                features.recursive_read_only_mounts,
                "RROUnsupported: the OCI runtime has no recursive read-only mounts"
            );
        }

        let spec = spec::container::build(&Inputs {
            node: &runtime.node,
            sandbox: &sandbox.record,
            sandbox_directory: &sandbox.directory,
            pause_pid: pause.map(|pause| pause.pid),
            target_pid: target_pid(runtime, &record)?,
            container: &record,
            image: &image.config,
            root: &root,
            mounts: &mounts,
            app_armor_profile: self.app_armor_profile.as_deref(),
        })?;
        let process = spec.process().as_ref().context("the spec has no process")?;
        spec::write(directory, &spec)?;
        runtime.seccomp_programs.add_to(directory, &spec, &record.instance, &runtime.handlers)?;

        record.config.stop_signal = signals::effective(record.config.stop_signal, &image.config.stop_signal)?;
        record.config.envs = Vec::new();
        record.user = Some(spec::users::to_cri(process.user()));
        record.instance.has_poststop_hooks =
            spec.hooks().as_ref().is_some_and(|hooks| hooks.poststop().is_some());
        record.layers = volume_images.iter().chain([&image]).flat_map(|image| image.layers.ids()).collect();
        record.image_id = image.id;
        record.image_name = image.name;
        record.image_reference = image.reference;

        // The record comes last: after a crash, recovery removes a directory that has none.
        records::write_container(directory, &record, &sandbox.record)?;
        let layers = runtime.images.retain_layers(&record.layers);
        Ok((record, layers))
    }

    fn acquire(&self, image: &str) -> Result<AcquiredImage> {
        Ok(self.runtime.images.acquire(image).map_err(grpc::Status::from)?)
    }

    /// Turns the mounts of images into mounts of directories.
    fn mount_image_volumes(&self, mounter: &Mounter<'_>, mounts: &mut [Mount]) -> Result<Vec<AcquiredImage>> {
        let mut images = Vec::new();
        for mount in mounts {
            let Some(name) = mount.image.take() else { continue };
            ensure!(
                mount.host_path.is_empty(),
                "the mount {:?} has both an image and a host path",
                mount.container_path
            );

            let image = self.acquire(&name.image)?;
            let source = mounter.mount_image_volume(images.len(), &image.layers, &mount.image_sub_path)?;
            mount.host_path = spec::path_text(&source)?;
            mount.readonly = true;
            // Its layers are mapped already.
            mount.uid_mappings.clear();
            mount.gid_mappings.clear();
            images.push(image);
        }
        Ok(images)
    }
}

fn add_declared_volumes(mounter: &Mounter<'_>, image: &AcquiredImage, mounts: &mut Vec<Mount>) -> Result<()> {
    for (index, declared) in image.config.volumes.keys().enumerate() {
        let path = spec::container_path(declared);
        if !mounts.iter().any(|mount| spec::container_path(&mount.container_path) == path) {
            let source = mounter.declared_volume(index, &path);
            let source =
                source.with_context(|| format!("failed to create the image's volume {declared:?}"))?;
            mounts.push(Mount {
                container_path: declared.clone(),
                host_path: spec::path_text(&source)?,
                ..Mount::default()
            });
        }
    }
    Ok(())
}
