//! A named pipe without a writer stands for a disk that does not respond.

use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use rustix::fs::{CWD, Mode};

use crate::hand_off::is_in_kernel_memory;
use crate::{IoMutex, fs};

const PATIENCE: Duration = Duration::from_secs(30);

#[test]
fn the_only_worker_goes_on_while_tasks_wait_for_a_file_or_its_lock() {
    let directory = tempfile::tempdir().unwrap();
    let pipe = directory.path().join("pipe");
    rustix::fs::mkfifoat(CWD, &pipe, Mode::RWXU).unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .on_thread_park(crate::renew_wait_budget)
        .build()
        .unwrap();
    let contents = Arc::new(IoMutex::new(None));

    let mut started = Vec::new();
    for number in 0..3 {
        let (sender, receiver) = mpsc::channel();
        let pipe = pipe.clone();
        let contents = contents.clone();
        runtime.spawn(async move {
            sender.send(number).unwrap();
            contents.lock().get_or_insert_with(|| fs::read_to_string(pipe).unwrap());
        });
        started.extend(receiver.recv_timeout(PATIENCE));
    }
    std::fs::write(&pipe, "late").unwrap();

    assert_eq!(started, [0, 1, 2]);
    assert_eq!(contents.lock().as_deref(), Some("late"));
}

#[test]
#[cfg(debug_assertions)]
#[should_panic(expected = "a lock is held across a call that can block")]
fn file_access_under_an_ordinary_lock_fails_a_test() {
    let lock = crate::Mutex::new(());
    let _guard = lock.lock();
    fs::metadata("/").unwrap();
}

#[test]
fn a_directory_is_listed_whole_across_batches() {
    for count in [0, 255, 256, 600] {
        let directory = tempfile::tempdir().unwrap();
        for number in 0..count {
            fs::write(directory.path().join(number.to_string()), "").unwrap();
        }
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), count);
    }
}

#[test]
fn paths_that_leave_proc_can_block() {
    for path in ["/proc/1/stat", "/sys/fs/cgroup/cpu.stat"] {
        assert!(is_in_kernel_memory(Path::new(path)), "{path}");
    }
    for path in ["/proc/self/fd/3", "/proc/1/root/etc", "/proc/1/cmdline", "/system", "proc"] {
        assert!(!is_in_kernel_memory(Path::new(path)), "{path}");
    }
}
