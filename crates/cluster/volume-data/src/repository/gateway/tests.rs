//! Tests of what a node can reach in a repository.

use backup::repository::Store;
use http_body_util::Full;
use hyper_util::rt::TokioIo;

use super::*;

/// The SHA-256 of `original`.
const ID: &str = "0682c5f2076f099c34cfdd15a9e063849ed437a49677e6fcc5b4198c76575be5";

fn gateway(root: &std::path::Path, access: Access) -> Arc<Gateway> {
    let store = Arc::new(Store::Directory(root.to_owned()));
    let files = Files::new(store, "team_1/data".to_owned(), Arc::default());
    Gateway::new(files, access, BTreeSet::new(), "/proc".into())
}

async fn send(gateway: &Arc<Gateway>, method: &str, path: &str, body: &'static str) -> (u16, String) {
    let (near, far) = tokio::io::duplex(1 << 16);
    let gateway = gateway.clone();
    let handler = Box::new(move |request| futures::FutureExt::boxed(gateway.clone().handle(request)));
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(near)).await.unwrap();
    let mut tasks = tokio::task::JoinSet::new();
    tasks.spawn(http_connection::serve(Box::new(far), std::time::Duration::from_secs(60), handler));
    tasks.spawn(async { drop(connection.await) });

    let request = Request::builder().method(method).uri(format!("{REPOSITORY}/{path}"));
    let response = sender.send_request(request.body(Full::new(Bytes::from(body))).unwrap()).await.unwrap();
    let status = response.status().as_u16();
    (status, String::from_utf8(read_body(response.into_body(), 1 << 20).await.unwrap().to_vec()).unwrap())
}

#[test]
fn only_restics_own_names_are_paths() {
    let pack = parse_target(&format!("/repository/data/{ID}"));
    assert_eq!(pack, Some(Target::File(Kind::Data, format!("data/06/{ID}"))));

    for path in [
        "../other/config",
        "data/../../other/config",
        "data/ab",
        "keys/%2e%2e",
        "config/",
        &format!("other/{ID}"),
    ] {
        assert_eq!(parse_target(&format!("/repository/{path}")), None, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_can_add_to_a_repository_and_change_nothing_in_it() {
    let root = tempfile::tempdir().unwrap();
    let (server, node) = (gateway(root.path(), Access::Full), gateway(root.path(), Access::Append));
    let [pack, lock, snapshot] = ["data", "locks", "snapshots"].map(|kind| format!("{kind}/{ID}"));
    for path in [&pack, &lock, &snapshot, "config"] {
        assert_eq!(send(&server, "POST", path, "original").await.0, 200);
    }

    for path in [&pack, &lock, &snapshot, "config"] {
        assert_ne!(send(&node, "POST", path, "replaced").await.0, 200, "{path}");
        assert_eq!(send(&node, "DELETE", path, "").await.0, 403, "{path}");
        assert_eq!(send(&node, "GET", path, "").await, (200, "original".to_owned()), "{path}");
    }
    assert_eq!(send(&node, "POST", &format!("keys/{ID}"), "key").await.0, 403);
    assert_eq!(
        send(&gateway(root.path(), Access::Read), "POST", &format!("index/{ID}"), "index").await.0,
        403
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_last_snapshot_of_a_backup_reaches_the_repository() {
    let root = tempfile::tempdir().unwrap();
    let node = gateway(root.path(), Access::Append);
    let last = hex::encode(Sha256::digest("paused"));
    send(&node, "POST", &format!("snapshots/{ID}"), "original").await;
    send(&node, "POST", &format!("snapshots/{last}"), "paused").await;

    let saved = || {
        let files = node.files.store.list("team_1/data/snapshots").unwrap();
        Vec::from_iter(files.into_iter().map(|file| file.name))
    };
    assert_eq!(send(&node, "GET", &format!("snapshots/{ID}"), "").await.1, "original");
    assert_eq!(saved(), [""; 0]);

    assert_eq!(node.publish().await.unwrap(), last);
    assert_eq!(saved(), [last]);
}
