//! What the pods do with one volume, whose file `log` they append to, and what must hold at every moment.
//!
//! Files are followed by their descriptors, as a mount follows its directory. Their paths may change while they are looked at.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;

use super::injection::BACKUP;
use super::site::Site;

#[derive(Default)]
pub struct Application {
    pub claim: &'static str,
    /// By UID, the running pods that have the volume.
    writers: BTreeMap<String, File>,
    /// The copy that was written last, and all that was acknowledged.
    last: Option<File>,
    written: String,
    /// Whether a pod may find the backup in the place of that.
    pub expects_restore: bool,
    /// The copies that restores have replaced.
    pub replaced: Vec<File>,
}

fn inode(file: &File) -> u64 {
    file.metadata().expect("a status").ino()
}

/// Whether the file is neither erased, nor in a directory that is erased by itself.
fn is_kept(file: &File) -> bool {
    let path = std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())).expect("a path");
    let path = path.to_string_lossy();
    file.metadata().expect("a status").nlink() > 0
        && !path.contains("_incoming-")
        && !path.contains("/.deleted/")
}

impl Application {
    pub fn new(claim: &'static str) -> Application {
        Application { claim, ..Application::default() }
    }

    pub fn is_running(&self) -> bool {
        !self.writers.is_empty()
    }

    /// Whether the last pod to start has found the backup.
    pub fn has_restored(&self) -> bool {
        !self.replaced.is_empty()
    }

    /// Starts and stops the writers as the pods are now, has each write once, and checks the invariants.
    pub fn step(&mut self, site: &Site) {
        let mut pods = site.world.list("pods");
        pods.retain(|pod| pod["status"]["phase"] == "Running");
        self.writers.retain(|uid, _| pods.iter().any(|pod| pod["metadata"]["uid"] == *uid));

        // A kubelet mounts a volume only if that has its node's affinity.
        let hosts = "/spec/nodeAffinity/required/nodeSelectorTerms/0/matchExpressions/0/values/0";
        let volume = site.volume(self.claim);
        for pod in pods.iter().filter(|pod| volume.pointer(hosts) == Some(&pod["spec"]["nodeName"])) {
            let uid = pod["metadata"]["uid"].as_str().expect("a UID");
            if !self.writers.contains_key(uid) {
                let log = self.mount(site);
                self.writers.insert(uid.to_owned(), log);
            }
        }

        for log in self.writers.values_mut() {
            assert_eq!(Some(inode(log)), self.last.as_ref().map(inode), "pods write to two copies");
            log.write_all(b".").expect("written");
            self.written.push('.');
        }

        assert!(self.replaced.iter().all(is_kept), "a restore has not kept the files that it replaced");
        if self.last.as_ref().is_some_and(|last| !is_kept(last)) {
            let successor = std::fs::read_to_string(site.directory_of(self.claim).join("log")).ok();
            assert_eq!(
                successor.as_ref(),
                Some(&self.written),
                "the volume was deleted before it had a successor"
            );
        }
    }

    fn mount(&mut self, site: &Site) -> File {
        let path = site.directory_of(self.claim).join("log");
        let found = std::fs::read_to_string(&path).expect("a pod finds the volume's files");
        let log = File::options().append(true).open(&path).expect("opened");

        let earlier = self.last.replace(log.try_clone().expect("a descriptor"));
        if found != self.written {
            assert!(
                self.expects_restore && found == BACKUP,
                "a pod finds {found:?}, and not {:?}",
                self.written
            );
            self.replaced.extend(earlier);
            self.written = found;
        }
        log
    }
}
