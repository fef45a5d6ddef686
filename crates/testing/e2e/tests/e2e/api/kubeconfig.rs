//! `skiff kubeconfig`, as stock kubectl reads its output.

use serde_json::{Value, json};

use crate::harness::machine::{Cluster, Form, NODE, binary};

/// Writes the file `user` in the state directory, and returns what the command says on standard error.
fn issue(cluster: &Cluster, flags: &str) -> Result<String, String> {
    let command = format!("{} kubeconfig --data-dir {}", binary().display(), cluster.data().display());
    cluster.try_inside(&format!("{command} {flags} 2>&1 >{}/user", cluster.state().display()))
}

fn as_user(cluster: &Cluster, arguments: &str) -> Result<String, String> {
    cluster.try_kubectl(&format!("--kubeconfig {}/user {arguments}", cluster.state().display()))
}

fn printed(cluster: &Cluster) -> String {
    std::fs::read_to_string(cluster.state().join("user")).expect("the output")
}

#[test]
fn a_user_gets_a_kubeconfig_with_only_their_own_identity() {
    let cluster = Cluster::machine("kubeconfig", Form::Server);
    cluster.start_skiff("server.log", &format!("{} --disable-agent", cluster.server_arguments()));
    cluster.wait_for_server();

    let name = r#"Zoë: "a" #\ /O=system:masters"#;
    let notes =
        issue(&cluster, &format!("--user '{name}' --group a,b --group 'c d' -n team")).expect("issued");
    assert!(notes.contains("expires at") && !notes.contains("warning"), "{notes}");
    assert!(printed(&cluster).contains(&format!("https://{NODE}:6443")));
    let review: Value =
        serde_json::from_str(&as_user(&cluster, "auth whoami -o json").expect("accepted")).expect("JSON");
    assert_eq!(review["status"]["userInfo"]["username"], name);
    assert_eq!(review["status"]["userInfo"]["groups"], json!(["a", "b", "c d", "system:authenticated"]));
    assert!(as_user(&cluster, "get pods").expect_err("no role").contains(r#"in the namespace "team""#));

    issue(&cluster, "--user many --group $(seq -s, -f %0256g 128)").expect("issued at the limits");
    assert!(as_user(&cluster, "auth whoami").expect("accepted").contains("0128"));

    issue(&cluster, "--user ci --no-credentials").expect("printed");
    assert!(!printed(&cluster).contains("client-"));
    cluster.kubectl("create serviceaccount ci");
    let token = cluster.kubectl("create token ci");
    as_user(&cluster, &format!("config set-credentials ci@skiff --token {token}")).expect("set");
    assert!(as_user(&cluster, "auth whoami").expect("accepted").contains("serviceaccount:default:ci"));

    cluster.kill_control_plane();
    let notes =
        issue(&cluster, "--user ann --server https://other.example --lifetime 9999d").expect("issued");
    assert!(notes.contains("--tls-san other.example") && notes.contains("is shortened"), "{notes}");
    for (flags, expected) in [
        ("--user ann", "start the server, or pass --server"),
        ("--user ''", "1 to 256 bytes"),
        ("--user 'a\tb'", "control characters"),
        ("--user ann --lifetime 0", "at least 1s"),
        ("--user ann --server http://a", "https://HOST[:PORT]"),
        ("--user ann --group $(seq -s, 129)", "at most 128"),
        ("--user ann --group a --no-credentials", "cannot be used with"),
    ] {
        let error = issue(&cluster, flags).expect_err(flags);
        assert!(error.contains(expected) && printed(&cluster).is_empty(), "{error}");
    }

    let data = cluster.data();
    cluster.inside(&format!(
        "{} certificate rotate-ca --stage prepare -d {}",
        binary().display(),
        data.display()
    ));
    let public = std::fs::read_to_string(data.join("server/tls/ca.crt")).expect("the CA's public file");
    assert!(public.matches("BEGIN CERTIFICATE").count() == 2 && !public.contains("KEY-"), "{public}");
    let notes = issue(&cluster, "--user ann --server https://localhost").expect("issued");
    assert!(notes.contains("--stage switch"), "{notes}");
}
