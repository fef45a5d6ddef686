//! The hand-written protobuf messages and gRPC paths agree with the definitions that the stock programs embed. The check
//! is in `grpc_messages/`; see docs/development/comparisons.md.

#![expect(clippy::disallowed_methods, reason = "the test runs Python")]

use crate::harness::machine::{repository, require_files};
use crate::stock::upstream::GENERATORS;

/// It has protobuf.
const PYTHON: &str = "out/otlp/bin/python";

#[test]
fn messages_agree_with_the_published_definitions() {
    require_files(&[
        PYTHON,
        "out/upstream/bin/kubelet",
        "out/upstream/bin/kube-apiserver",
        "out/containerd-2/usr/bin/containerd",
        "out/etcd-3.5/usr/bin/etcd",
    ]);

    let status = std::process::Command::new(repository().join(PYTHON))
        .args(["-B", "-m", "grpc_messages"])
        .env("PYTHONPATH", GENERATORS)
        .current_dir(repository())
        .status()
        .expect("Python runs");
    assert!(status.success(), "see the differences above");
}
