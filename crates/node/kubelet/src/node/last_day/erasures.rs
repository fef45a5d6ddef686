//! When which objects were forgotten. A pod that still exists then is only recorded afterwards, perhaps by a later process.

use std::io;
use std::path::{Path, PathBuf};

use host::files::damage::{self, FileError, Format};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::record::{Selector, Subject};

const FILE: &str = "erasures.json";
const FORMAT: u32 = 1;
const MAX_OBJECTS: usize = 256;

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Stored {
    format: u32,
    /// Oldest first.
    objects: Vec<(Selector, Timestamp)>,
    /// It stands in for the erasures that are no longer known, and applies to all pods.
    everything: Option<Timestamp>,
}

pub(super) struct Erasures {
    directory: PathBuf,
    stored: Stored,
}

impl Erasures {
    pub fn open(directory: &Path, now: Timestamp) -> io::Result<Erasures> {
        let mut erasures = Erasures {
            directory: directory.to_owned(),
            stored: Stored { format: FORMAT, ..Stored::default() },
        };

        match damage::read_json(&directory.join(FILE), Some(Format("format", FORMAT))) {
            Ok(None) => {}
            Ok(Some(stored)) => erasures.stored = stored,
            Err(error @ FileError::Damaged { .. }) => {
                tracing::warn!(%error, "log lines from before now will not be recorded, since any may have been erased");
                erasures.stored.everything = Some(now);
                // If this fails, the next start finds the same damage.
                if let Err(error) = erasures.save() {
                    tracing::warn!(%error, "failed to replace the damaged list of erasures");
                }
            }
            Err(error) => return Err(error.into()),
        }
        Ok(erasures)
    }

    /// What a pod has logged until this time must not be recorded.
    pub fn last_of(&self, pod: &Subject) -> Option<Timestamp> {
        let objects = self.stored.objects.iter();
        let own =
            objects.filter(|(selector, _)| selector.namespace == pod.namespace && selector.may_match(pod));
        own.map(|(_, time)| *time).max().max(self.stored.everything)
    }

    /// It is in effect even if it cannot be saved, but then only until the process ends.
    pub fn add(&mut self, selector: &Selector, time: Timestamp) -> io::Result<()> {
        let Stored { objects, everything, .. } = &mut self.stored;
        // The clock may have stepped back since an earlier one.
        let earlier = objects.extract_if(.., |(known, _)| known == selector);
        let time = earlier.map(|(_, time)| time).fold(time, Timestamp::max);

        objects.push((selector.clone(), time));
        if objects.len() > MAX_OBJECTS {
            let (_, oldest) = objects.remove(0);
            *everything = Some(oldest).max(*everything);
        }
        self.save()
    }

    fn save(&self) -> io::Result<()> {
        let contents = damage::with_checksum(serde_json::to_vec(&self.stored)?);
        host::files::create_dir_if_missing(&self.directory, 0o700)?;
        host::files::write_atomic(&self.directory.join(FILE), &contents, 0o600)
    }
}
