//! A cluster's context in the user's kubeconfig. Its entries refer to credential files in the cluster's directory: that
//! tells them from all others, and a renewal does not have to touch the kubeconfig.

mod document;

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use offload::PathExt;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use transport::retry::Backoff;

use self::document::{Document, LISTS};
use crate::layout::Layout;
use crate::network::kubeconfig::{self, CA_FILE, CERTIFICATE_FILE, KEY_FILE};
use crate::owner::user_namespace;
use crate::progress;

const RECORD_FILE: &str = "context.json";
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// What `delete` needs to undo the edit, whatever `KUBECONFIG` is by then.
#[derive(Serialize, Deserialize)]
struct Record {
    file: PathBuf,
    is_new_file: bool,
    previous_context: String,
}

fn read_record(layout: &Layout) -> Result<Option<Record>> {
    match std::fs::read(layout.directory.join(RECORD_FILE)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        read => Ok(Some(serde_json::from_slice(&read?)?)),
    }
}

/// The files that kubectl reads.
fn user_files() -> Vec<PathBuf> {
    let list = std::env::var_os("KUBECONFIG").unwrap_or_default();
    let mut files: Vec<PathBuf> =
        std::env::split_paths(&list).filter_map(|path| std::path::absolute(path).ok()).collect();
    if files.is_empty() {
        files.extend(std::env::var_os("HOME").map(|home| Path::new(&home).join(".kube/config")));
    }
    files
}

fn read_document(file: &Path) -> Result<Document> {
    let read = || match file.stat() {
        Err(error) if error.kind() == ErrorKind::NotFound => Document::parse(""),
        found => {
            ensure!(found?.is_file(), "it is not a regular file");
            Document::parse(&api_machinery::decode::yaml::text(&std::fs::read(file)?)?)
        }
    };
    read().with_context(|| format!("cannot read {}", file.display()))
}

/// Whether a cluster or user entry of `file` has this cluster's credentials.
fn is_ours(layout: &Layout, file: &Path, entry: &Value) -> bool {
    let path = entry["cluster"]["certificate-authority"].as_str().or(entry["user"]["client-key"].as_str());
    // kubectl makes paths below the kubeconfig's directory relative.
    path.is_some_and(|path| file.with_file_name(path).parent() == Some(&layout.directory))
}

fn find_cluster_entry(layout: &Layout, file: &Path, document: &Document) -> Option<Value> {
    document.entries("clusters").iter().find(|entry| is_ours(layout, file, entry)).cloned()
}

fn selects_cluster(document: &Document, cluster: &Value) -> bool {
    let mut contexts = document.entries("contexts").iter();
    contexts.any(|entry| {
        entry["name"] == document.current_context() && entry["context"]["cluster"] == cluster["name"]
    })
}

/// The user's kubeconfig, if its current context is for this cluster.
pub fn file_if_current(layout: &Layout) -> Option<PathBuf> {
    let file = user_files().into_iter().find(|file| file.exists())?;
    let document = read_document(&file).ok()?;
    selects_cluster(&document, &find_cluster_entry(layout, &file, &document)?).then_some(file)
}

/// Adds the context and makes it the current one. Returns its name.
pub async fn add(layout: &Layout) -> Result<String> {
    let files = user_files();
    let file = files.iter().find(|file| file.exists()).or(files.first()).context("HOME is not set")?;
    let is_generated =
        file.with_file_name("cluster.json").exists() || file.ends_with(data_dir::layout::ADMIN_KUBECONFIG);
    ensure!(!is_generated, "KUBECONFIG is {}, which Skiff generates", file.display());
    ensure!(file.is_regular_file() || !file.exists(), "{} is not a regular file", file.display());

    let _lock = Lock::acquire(file).await?;
    let documents = files.iter().map(|file| read_document(file)).collect::<Result<Vec<_>>>()?;
    let entry_name = choose_entry_name(layout, &documents)?;
    let context_name =
        if is_name_free(&documents, "contexts", &layout.name) { &layout.name } else { &entry_name };

    let mut document = read_document(file)?;
    let previous_context = document.current_context().to_owned();
    let record = Record { file: file.clone(), is_new_file: !file.exists(), previous_context };
    host::files::write_atomic(&layout.directory.join(RECORD_FILE), &serde_json::to_vec(&record)?, 0o600)?;

    let path = |name| layout.directory.join(name).to_string_lossy().into_owned();
    let cluster = json!({"server": kubeconfig::server_url(layout)?, "certificate-authority": path(CA_FILE)});
    let user = json!({"client-certificate": path(CERTIFICATE_FILE), "client-key": path(KEY_FILE)});
    document.insert("clusters", json!({"name": entry_name, "cluster": cluster}));
    document.insert("users", json!({"name": entry_name, "user": user}));
    document.insert(
        "contexts",
        json!({"name": context_name, "context": {"cluster": entry_name, "user": entry_name}}),
    );
    document.set_current_context(context_name);

    write_document(file, &document)?;
    Ok(context_name.clone())
}

/// `skiff-NAME`, with a number if a cluster, context or user already has that name.
fn choose_entry_name(layout: &Layout, documents: &[Document]) -> Result<String> {
    let prefixed = format!("skiff-{}", layout.name);
    let numbered = (2..1000).map(|number| format!("{prefixed}-{number}"));
    let mut candidates = std::iter::once(prefixed.clone()).chain(numbered);
    candidates
        .find(|name| LISTS.iter().all(|list| is_name_free(documents, list, name)))
        .context("no name is free")
}

fn is_name_free(documents: &[Document], list: &str, name: &str) -> bool {
    !documents.iter().any(|document| has_entry(document, list, name))
}

fn has_entry(document: &Document, list: &str, name: &str) -> bool {
    document.entries(list).iter().any(|entry| entry["name"] == name)
}

/// Follows the API server to another port, which it takes if its own was in use at a start.
pub async fn update_server(layout: &Layout) -> Result<()> {
    let Some(Record { file, .. }) = read_record(layout)? else { return Ok(()) };
    let _lock = Lock::acquire(&file).await?;
    let mut document = read_document(&file)?;
    let Some(mut entry) = find_cluster_entry(layout, &file, &document) else { return Ok(()) };

    document.remove("clusters", |other| *other == entry);
    entry["cluster"]["server"] = kubeconfig::server_url(layout)?.into();
    document.insert("clusters", entry);
    write_document(&file, &document)
}

/// Removes the cluster's entries, also contexts that the user has renamed or added for it.
pub async fn remove(layout: &Layout) -> Result<()> {
    let Some(record) = read_record(layout)?.filter(|record| record.file.exists()) else { return Ok(()) };
    let file = &record.file;
    let _lock = Lock::acquire(file).await?;
    let mut document = read_document(file)?;
    let Some(cluster) = find_cluster_entry(layout, file, &document) else { return Ok(()) };

    let was_current = selects_cluster(&document, &cluster);
    document.remove("contexts", |entry| entry["context"]["cluster"] == cluster["name"]);
    document.remove("clusters", |entry| *entry == cluster);
    document.remove("users", |entry| is_ours(layout, file, entry));

    if record.is_new_file && LISTS.iter().all(|list| document.entries(list).is_empty()) {
        return Ok(std::fs::remove_file(file)?);
    }
    if was_current {
        restore_current_context(&mut document, &record);
    }
    write_document(file, &document)
}

/// Selects the context that was current before the cluster's, if any of the user's files still has it.
fn restore_current_context(document: &mut Document, record: &Record) {
    let previous = record.previous_context.as_str();
    let mut other_files = user_files().into_iter().filter(|other| *other != record.file);
    let still_exists = has_entry(document, "contexts", previous)
        || other_files
            .any(|other| read_document(&other).is_ok_and(|found| has_entry(&found, "contexts", previous)));

    if still_exists {
        progress::note(&format!("the current context is {previous:?} again"));
        document.set_current_context(previous);
    } else {
        document.set_current_context("");
    }
}

fn write_document(file: &Path, document: &Document) -> Result<()> {
    // A symlink, as into a repository of dotfiles, stays one.
    let target = if file.is_link() { file.canonicalize()? } else { file.to_owned() };
    let original = target.stat().ok();
    let mode = original.as_ref().map_or(0o600, |metadata| metadata.mode() & 0o777);
    ensure!(mode & 0o200 != 0, "{} is read-only", file.display());

    let text = match document.to_text() {
        Some(text) => text,
        None => {
            back_up_unless_json(&target)?;
            document.to_json()
        }
    };
    host::files::write_atomic(&target, text.as_bytes(), mode)
        .with_context(|| format!("cannot write {}", file.display()))?;

    // The user's other groups are not mapped in a user namespace.
    if !user_namespace::is_inside() {
        std::os::unix::fs::chown(&target, None, original.map(|metadata| metadata.gid()))?;
    }
    Ok(())
}

fn back_up_unless_json(file: &Path) -> Result<()> {
    let original = std::fs::read(file)?;
    if serde_json::from_slice::<Value>(&original).is_err() {
        let backup = file.with_added_extension(format!("before-skiff-{}", std::process::id()));
        host::files::write_atomic(&backup, &original, 0o600)?;
        progress::note(&format!("your kubeconfig was reformatted; the original is {}", backup.display()));
    }
    Ok(())
}

/// The lock file that kubectl also creates while it edits a kubeconfig.
struct Lock(PathBuf);

impl Lock {
    async fn acquire(file: &Path) -> Result<Self> {
        // Another user could redirect root's writes, as after `sudo -E`.
        if !user_namespace::is_inside() {
            let resolved = file.ancestors().find_map(|path| path.canonicalize().ok()).unwrap_or_default();
            let is_foreign = |path: &Path| path.symlink_metadata().is_ok_and(|found| found.uid() != 0);
            let mut paths = file.ancestors().chain(resolved.ancestors());
            ensure!(!paths.any(is_foreign), "{} is controlled by a user other than root", file.display());
        }

        if let Some(directory) = file.parent() {
            host::files::create_dir_if_missing(directory, 0o700)?;
        }

        let path = file.with_added_extension("lock");
        let deadline = tokio::time::Instant::now() + LOCK_TIMEOUT;
        let mut backoff = Backoff::from_millis(5, 200);
        while let Err(error) = std::fs::File::create_new(&path) {
            ensure!(error.kind() == ErrorKind::AlreadyExists, "cannot create {}: {error}", path.display());
            ensure!(
                tokio::time::Instant::now() < deadline,
                "{} exists; remove it if no kubectl runs",
                path.display()
            );
            backoff.wait().await;
        }
        Ok(Self(path))
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_file(&self.0) {
            progress::note(&format!("warning: cannot remove {}: {error}", self.0.display()));
        }
    }
}
