//! Image pull records: which pods may use an image that is already on the node. Preloaded images, and those pulled
//! without a pod's own credentials, are open to all. Others require a pull secret or service account that once pulled
//! them; a pod without one must pull again.
//!
//! The records survive restarts. Secrets are stored only as hashes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use api_machinery::image_name::repository_of;
use cri::messages::Image;
use host::files::damage::{self, FileError, spare};
use offload::IoMutex;
use serde::{Deserialize, Serialize};
use small_code::CollectBTree;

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
    /// Earlier records were lost, so an image that has none may be private.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_incomplete: bool,
}

impl Records {
    /// Whether an image without a record was preloaded. One from a registry has a digest.
    fn is_preloaded(&self, image: &Image) -> bool {
        !self.is_incomplete || image.repo_digests.is_empty()
    }

    fn encode(&self) -> io::Result<Vec<u8>> {
        Ok(damage::with_checksum(serde_json::to_vec(self)?))
    }
}

pub(crate) struct PullRecords {
    file: PathBuf,
    records: IoMutex<Records>,
}

impl PullRecords {
    /// Loads the records of earlier kubelets.
    pub fn open(file: PathBuf) -> io::Result<Self> {
        let directory = file.parent().unwrap_or(Path::new("."));
        let records = match spare::read_and_mend(
            &file,
            &|path, bytes| damage::decode_json(path, bytes, None),
            directory,
        ) {
            Err(FileError::Damaged { damage, .. }) => {
                let records = Records { is_incomplete: true, ..Records::default() };
                tracing::warn!(
                    "the records of image pulls are lost; pods must pull the images from registries once more"
                );
                if let Err(error) = damage::replace(&file, &records.encode()?, &damage, directory) {
                    tracing::warn!(%error, "failed to replace the records of image pulls");
                }
                records
            }
            read => read?.unwrap_or_default(),
        };
        Ok(Self { file, records: IoMutex::new(records) })
    }

    fn write(&self, records: &Records) -> io::Result<()> {
        Ok(spare::write(&self.file, &records.encode()?).map_err(FileError::access(&self.file))?)
    }

    /// Which pods may use a present image under this name.
    pub fn access(&self, name: &str, image: &Image) -> Access {
        let records = self.records.lock();
        match records.pulled.get(&image.id) {
            Some(known) => {
                known.get(&repository_of(name)).cloned().unwrap_or(Access::Holders(BTreeSet::new()))
            }
            // The kubelet that pulled it exited before recording the credentials.
            None if records.pulling.contains(name) => Access::Holders(BTreeSet::new()),
            None if records.is_preloaded(image) => Access::Everybody,
            None => Access::Holders(BTreeSet::new()),
        }
    }

    /// Records the intent to pull with a pod's credentials. The pull must not start if this fails. `present` is the image
    /// that has this name now.
    pub fn record_intent(&self, name: &str, present: Option<&Image>) -> io::Result<()> {
        let mut records = self.records.lock();
        // A preloaded image stays open to all while its name is pulled.
        if let Some(image) = present
            && records.pulling.is_empty()
            && records.is_preloaded(image)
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
            let is_being_pulled = records.pulling.iter().any(|pulling| repository_of(pulling) == other);
            if other != repository && !is_being_pulled && !records.is_incomplete {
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
        assert_eq!(pulled.access("r.example/a:1", &image("i", &[])), Access::Everybody, "it was here before");
        pulled.record_intent("r.example/a:1", None).expect("written");
        drop(pulled);

        let pulled = open();
        assert_eq!(pulled.access("r.example/a:1", &image("i", &[])), holders(&[]), "its origin is unknown");
        let here = [image("i", &["r.example/a:1", "local/a:1", "s.example/a:1"]), image("j", &[])];
        pulled.record_intent("s.example/a:1", None).expect("written");
        pulled.record_success("r.example/a:1", &here[0], Some("x".to_owned()), &here).expect("written");
        pulled.record_success("r.example/a:2", &here[0], Some("y".to_owned()), &here).expect("written");
        let pulled = open();
        assert_eq!(pulled.access("r.example/a:1", &image("i", &[])), holders(&["x", "y"]));
        assert_eq!(pulled.access("local/a:1", &image("i", &[])), Access::Everybody);
        assert_eq!(
            pulled.access("s.example/a:1", &image("i", &[])),
            holders(&[]),
            "that registry did not say yet"
        );
        pulled.record_success("r.example/a:1", &here[0], None, &here).expect("written");
        assert_eq!(pulled.access("r.example/a:1", &image("i", &[])), Access::Everybody);

        pulled.record_success("r.example/b:1", &here[1], Some("x".to_owned()), &here[1..]).expect("written");
        assert_eq!(
            pulled.access("r.example/a:1", &image("i", &[])),
            Access::Everybody,
            "it went, and came by hand"
        );
        pulled.record_intent("r.example/c:1", None).expect("written");
        pulled.record_failure("r.example/c:1").expect("written");
        assert_eq!(open().access("r.example/c:1", &image("k", &[])), Access::Everybody);
    }

    #[test]
    fn lost_records_give_no_pulled_image_away() {
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("pulled");
        let open = || PullRecords::open(file.clone()).expect("usable");
        let name = "r.example/a:1";
        let private =
            [Image { repo_digests: vec!["r.example/a@sha256:0".to_owned()], ..image("i", &[name]) }];
        open().record_success(name, &private[0], Some("x".to_owned()), &private).expect("written");

        std::fs::write(&file, "{").expect("written");
        assert_eq!(open().access(name, &private[0]), holders(&["x"]), "the spare copy is intact");

        for copy in [&file, &spare::path_of(&file)] {
            std::fs::write(copy, "{").expect("written");
        }
        open().record_intent(name, Some(&private[0])).expect("written");
        open().record_failure(name).expect("written");
        assert_eq!(open().access(name, &private[0]), holders(&[]));
        assert_eq!(open().access("local/b:1", &image("j", &["local/b:1"])), Access::Everybody);
    }

    #[test]
    fn a_preloaded_image_is_open_while_its_name_is_pulled_with_a_secret() {
        let directory = tempfile::tempdir().expect("a directory");
        let pulled = PullRecords::open(directory.path().join("pulled")).expect("sound");
        pulled.record_intent("r.example/a:1", Some(&image("old", &["r.example/a:1"]))).expect("written");
        assert_eq!(pulled.access("r.example/a:1", &image("old", &[])), Access::Everybody);
        assert_eq!(pulled.access("r.example/a:1", &image("new", &[])), holders(&[]));
    }

    #[test]
    fn a_token_for_each_pull_does_not_grow_the_record() {
        let directory = tempfile::tempdir().expect("a directory");
        let pulled = PullRecords::open(directory.path().join("pulled")).expect("sound");
        let here = [image("i", &["r.example/a:1"])];
        for job in (0..MAX_HOLDERS + 5).rev() {
            pulled.record_success("r.example/a:1", &here[0], Some(job.to_string()), &here).expect("written");
        }

        let Access::Holders(holders) = pulled.access("r.example/a:1", &image("i", &[])) else {
            panic!("the image is open")
        };
        assert_eq!(holders.len(), MAX_HOLDERS);
        assert!(holders.contains("0"), "the latest is kept");
    }
}
