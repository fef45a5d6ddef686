//! Image pull records: which pods may use an image that is already on the node. Preloaded images, and those pulled
//! without a pod's own credentials, are open to all. Others require a pull secret or service account that once pulled
//! them; a pod without one must pull again.
//!
//! The records survive restarts. Secrets are stored only as hashes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;

use cri::messages::Image;
use offload::IoMutex;
use serde::{Deserialize, Serialize};
use small_code::CollectBTree;

use crate::credentials::repository_of;

/// CI has a new token for each job. A pod whose credentials were forgotten only has to pull again.
const MAX_HOLDERS: usize = 100;

/// Which pods may use an image from a repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Access {
    Everybody,
    /// Pods whose credentials have one of these identifiers.
    Holders(BTreeSet<String>),
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Records {
    /// Names of images that are being pulled with a pod's credentials, or were when a kubelet died.
    pulling: BTreeSet<String>,
    /// By the image's id and the repository.
    pulled: BTreeMap<String, BTreeMap<String, Access>>,
}

pub(crate) struct PullRecords {
    file: PathBuf,
    records: IoMutex<Records>,
}

impl PullRecords {
    /// Loads the records of earlier kubelets.
    pub fn open(file: PathBuf) -> io::Result<Self> {
        let records = match offload::fs::read(&file) {
            Ok(text) => serde_json::from_slice(&text)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Records::default(),
            Err(error) => return Err(error),
        };
        Ok(Self { file, records: IoMutex::new(records) })
    }

    fn write(&self, records: &Records) -> io::Result<()> {
        host::files::write_atomic(&self.file, &serde_json::to_vec(records)?, 0o600)
    }

    /// Which pods may use a present image under this name.
    pub fn access(&self, name: &str, image: &str) -> Access {
        let records = self.records.lock();
        match records.pulled.get(image) {
            Some(known) => {
                known.get(&repository_of(name)).cloned().unwrap_or(Access::Holders(BTreeSet::new()))
            }
            // The kubelet that pulled it exited before recording the credentials.
            None if records.pulling.contains(name) => Access::Holders(BTreeSet::new()),
            None => Access::Everybody,
        }
    }

    /// Records the intent to pull with a pod's credentials. The pull must not start if this fails. `present` is the image
    /// that has this name now.
    pub fn record_intent(&self, name: &str, present: Option<&Image>) -> io::Result<()> {
        let mut records = self.records.lock();
        // A preloaded image stays open to all while its name is pulled.
        if let Some(image) = present
            && records.pulling.is_empty()
        {
            let names = image.repo_tags.iter().map(String::as_str).chain([name]);
            let open = names.map(|name| (repository_of(name), Access::Everybody)).collect_btree();
            records.pulled.entry(image.id.clone()).or_insert(open);
        }

        records.pulling.insert(name.to_owned());
        self.write(&records)
    }

    /// Drops the intent of a failed pull.
    pub fn record_failure(&self, name: &str) -> io::Result<()> {
        let mut records = self.records.lock();
        if records.pulling.remove(name) { self.write(&records) } else { Ok(()) }
    }

    /// Records a successful pull; `holder` identifies its credentials unless they are the node's. Drops the records of
    /// images that are no longer `present`.
    pub fn record_success(
        &self,
        name: &str,
        image: &Image,
        holder: Option<String>,
        present: &[Image],
    ) -> io::Result<()> {
        let mut records = self.records.lock();
        records.pulling.remove(name);
        records.pulled.retain(|id, _| present.iter().any(|image| image.id == *id));

        // The image's other names were preloaded, unless they are being pulled.
        let repository = repository_of(name);
        let mut preloaded = BTreeMap::new();
        for tag in &image.repo_tags {
            let other = repository_of(tag);
            if other != repository && !records.pulling.iter().any(|pulling| repository_of(pulling) == other) {
                preloaded.insert(other, Access::Everybody);
            }
        }

        let by_repository = records.pulled.entry(image.id.clone()).or_insert(preloaded);
        let access = by_repository.entry(repository).or_insert(Access::Holders(BTreeSet::new()));
        match (access, holder) {
            (Access::Holders(known), Some(holder)) => {
                while known.len() >= MAX_HOLDERS {
                    known.pop_first();
                }
                known.insert(holder);
            }
            (access, None) => *access = Access::Everybody,
            (Access::Everybody, Some(_)) => {}
        }

        self.write(&records)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image(id: &str, tags: &[&str]) -> Image {
        let repo_tags = tags.iter().map(|tag| (*tag).to_owned()).collect();
        Image { id: id.to_owned(), repo_tags, ..Image::default() }
    }

    fn holders(sums: &[&str]) -> Access {
        Access::Holders(sums.iter().map(|sum| (*sum).to_owned()).collect())
    }

    #[test]
    fn cached_images_require_pull_credentials() {
        let directory = tempfile::tempdir().expect("a directory");
        let open = || PullRecords::open(directory.path().join("pulled")).expect("sound");
        let pulled = open();
        assert_eq!(pulled.access("r.example/a:1", "i"), Access::Everybody, "it was here before");
        pulled.record_intent("r.example/a:1", None).expect("written");
        drop(pulled);

        let pulled = open();
        assert_eq!(pulled.access("r.example/a:1", "i"), holders(&[]), "its origin is unknown");
        let here = [image("i", &["r.example/a:1", "local/a:1", "s.example/a:1"]), image("j", &[])];
        pulled.record_intent("s.example/a:1", None).expect("written");
        pulled.record_success("r.example/a:1", &here[0], Some("x".to_owned()), &here).expect("written");
        pulled.record_success("r.example/a:2", &here[0], Some("y".to_owned()), &here).expect("written");
        let pulled = open();
        assert_eq!(pulled.access("r.example/a:1", "i"), holders(&["x", "y"]));
        assert_eq!(pulled.access("local/a:1", "i"), Access::Everybody);
        assert_eq!(pulled.access("s.example/a:1", "i"), holders(&[]), "that registry did not say yet");
        pulled.record_success("r.example/a:1", &here[0], None, &here).expect("written");
        assert_eq!(pulled.access("r.example/a:1", "i"), Access::Everybody);

        pulled.record_success("r.example/b:1", &here[1], Some("x".to_owned()), &here[1..]).expect("written");
        assert_eq!(pulled.access("r.example/a:1", "i"), Access::Everybody, "it went, and came by hand");
        pulled.record_intent("r.example/c:1", None).expect("written");
        pulled.record_failure("r.example/c:1").expect("written");
        assert_eq!(open().access("r.example/c:1", "k"), Access::Everybody);
        std::fs::write(directory.path().join("pulled"), "{").expect("written");
        assert!(
            PullRecords::open(directory.path().join("pulled")).is_err(),
            "nothing is given away in doubt"
        );
    }

    #[test]
    fn a_preloaded_image_is_open_while_its_name_is_pulled_with_a_secret() {
        let directory = tempfile::tempdir().expect("a directory");
        let pulled = PullRecords::open(directory.path().join("pulled")).expect("sound");
        pulled.record_intent("r.example/a:1", Some(&image("old", &["r.example/a:1"]))).expect("written");
        assert_eq!(pulled.access("r.example/a:1", "old"), Access::Everybody);
        assert_eq!(pulled.access("r.example/a:1", "new"), holders(&[]));
    }

    #[test]
    fn a_token_for_each_pull_does_not_grow_the_record() {
        let directory = tempfile::tempdir().expect("a directory");
        let pulled = PullRecords::open(directory.path().join("pulled")).expect("sound");
        let here = [image("i", &["r.example/a:1"])];
        for job in (0..MAX_HOLDERS + 5).rev() {
            pulled.record_success("r.example/a:1", &here[0], Some(job.to_string()), &here).expect("written");
        }

        let Access::Holders(holders) = pulled.access("r.example/a:1", "i") else {
            panic!("the image is open")
        };
        assert_eq!(holders.len(), MAX_HOLDERS);
        assert!(holders.contains("0"), "the latest is kept");
    }
}
