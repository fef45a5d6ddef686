//! From the user's files to containerd's.

use super::*;

const BASE: &str = "# comment\nversion = 2\nroot = \"/r\"\n\
    [plugins.\"io.containerd.grpc.v1.cri\".containerd.runtimes.runc.options]\nSystemdCgroup = true\n";
const RUNTIMES: &str = "plugins.\"io.containerd.grpc.v1.cri\".containerd.runtimes";
const CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";

/// The additions for these files. The directory is `DIR` in errors and `hosts.toml`.
fn read(registries: &str, drop_ins: &[&str], mirrors_only: bool) -> Result<ContainerdAdditions, String> {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let root = directory.path();
    let write = |name: &str, text: &str| std::fs::write(root.join(name), text).expect("written");
    std::fs::create_dir_all(root.join("agent/etc/containerd/config.toml.d")).expect("created");
    write("registries.yaml", registries);
    write("ca.pem", CERTIFICATE);
    write("key.pem", &CERTIFICATE.replace("CERTIFICATE", "EC PRIVATE KEY"));
    for (number, text) in drop_ins.iter().enumerate() {
        write(&format!("agent/etc/containerd/config.toml.d/{number}.toml"), text);
    }
    let relative = |text: &str| text.replace(&*root.to_string_lossy(), "DIR");
    let mut additions = ContainerdAdditions::read(Some(&root.join("registries.yaml")), mirrors_only, root)
        .map_err(|error| relative(&format!("{error:#}")))?;
    additions.hosts.values_mut().for_each(|text| *text = relative(text));
    Ok(additions)
}

fn hosts(registries: &str, mirrors_only: bool, registry: &str) -> String {
    let additions = read(registries, &[], mirrors_only).expect("valid");
    let lines = additions.hosts[registry].lines().skip(1).filter(|line| !line.starts_with("capabilities"));
    lines.collect::<Vec<_>>().join("; ")
}

#[test]
fn nothing_to_add_leaves_the_configuration_unchanged() {
    for text in ["", "# none\n", "mirrors:\nconfigs: {}\n"] {
        assert_eq!(read(text, &[], false).expect("valid").merge(BASE.to_owned(), Path::new("/h")), BASE);
    }
}

#[test]
fn mirrors_are_tried_in_order_with_the_tls_settings_of_their_hosts() {
    let file = "mirrors:\n  docker.io: {endpoint: ['b.example/v2/hub/', 'http://a.example:80/v2', b.example/v2/hub]}\n  \
        plain.example: {endpoint: ['http://plain.example']}\n  '*': {endpoint: ['localhost:5000']}\n\
        configs:\n  b.example: {tls: {ca_file: ca.pem, cert_file: ca.pem, key_file: key.pem}}\n  \
        '*': {tls: {insecure_skip_verify: true}}\n";
    let tls = r#"ca = ["DIR/ca.pem"]; client = [["DIR/ca.pem", "DIR/key.pem"]]"#;
    let first = format!(r#"[host]; [host."https://b.example/v2/hub"]; override_path = true; {tls}"#);
    assert_eq!(
        hosts(file, false, "docker.io"),
        format!(r#"skip_verify = true; {first}; [host."http://a.example:80"]"#)
    );
    assert_eq!(hosts(file, true, "docker.io"), format!(r#"server = "http://a.example:80"; {first}"#));
    assert_eq!(hosts(file, false, "plain.example"), r#"server = "http://plain.example"; [host]"#);
    let wildcard = r#"[host]; [host."http://localhost:5000"]"#;
    assert_eq!(hosts(file, false, "_default"), format!("skip_verify = true; {wildcard}"));
    assert_eq!(hosts(file, false, "b.example"), format!("{tls}; {wildcard}"));
}

#[test]
fn credentials_stay_text_and_go_to_the_host_that_is_contacted() {
    let file = "configs:\n  docker.io: {auth: {username: 007, password: \"a\\\"\\n[b]\"}}\n";
    let additions = read(file, &[], false).expect("valid");
    let text = additions.merge(BASE.to_owned(), Path::new("/h"));
    let expected =
        ".configs.\"registry-1.docker.io\".auth]\npassword = \"a\\\"\\n[b]\"\nusername = \"007\"\n";
    assert!(text.ends_with(expected) && !text.contains("config_path"), "{text}");
    assert!(!format!("{additions:?}").contains("007"));
}

#[test]
fn what_k3s_skips_is_skipped_with_a_warning_unless_only_mirrors_may_be_used() {
    for (file, expected) in [
        ("mirror: {}", "line 1: mirror: unknown field"),
        ("mirrors:\n  a:\n    endpoints: [b]", "line 3: mirrors.a.endpoints: unknown field"),
        ("mirrors:\n  a:\n    rewrite: {b: c}", "line 3: mirrors.a.rewrite: it applies only"),
        ("mirrors:\n  ../a: {endpoint: [b]}", "line 2: mirrors.../a: it matches no registry"),
        ("mirrors:\n  '*.gcr.io': {endpoint: [b]}", "it matches no registry"),
        ("configs:\n  https://a: {auth: {username: u, password: hunter2}}", "it matches no registry"),
        ("configs:\n  '*':\n    auth: {identity_token: hunter2}", "line 3: configs.*.auth: credentials need"),
        ("configs:\n  a:\n    auth: {password:hunter2}", "configs.a.auth.(hidden): unknown field"),
        (
            "configs:\n  a:\n    auth: {password: hunter2}",
            "line 3: configs.a.auth.password: it needs username",
        ),
        ("configs:\n  a:\n    auth: {username: u, password: ''}", "it needs password"),
        ("configs:\n  a:\n    auth: {auth: hunter2}", "in base64"),
        ("configs:\n  a:\n    tls: {cert_file: ca.pem}", "it needs key_file"),
        ("mirrors:\n  a: {endpoint: [b]}\n  a: {endpoint: [c]}", "line 3: it is repeated"),
        ("mirrors: {docker.io: {endpoint: [a]}, index.docker.io: {endpoint: [b]}}", "the same registry"),
    ] {
        let additions = read(file, &[], false).expect(file);
        let [warning] = &additions.warnings[..] else { panic!("{file}: {:?}", additions.warnings) };
        assert!(warning.contains(expected) && !warning.contains("hunter2"), "{warning}");
        assert!(
            additions.credentials.is_empty() && !format!("{:?}", additions.hosts).contains("//b"),
            "{file}"
        );

        assert_eq!(read(file, &[], true).is_err(), file.starts_with("mirror"), "{file}");
    }
}

#[test]
fn a_user_name_goes_before_other_credentials() {
    let additions = read("configs: {a: {auth: {username: u, password: p, auth: eDp5}}}", &[], false);
    let text = additions.expect("valid").merge(BASE.to_owned(), Path::new("/h"));
    assert!(text.ends_with("auth]\npassword = \"p\"\nusername = \"u\"\n"), "{text}");
}

#[test]
fn invalid_registries_are_refused_with_line_and_field() {
    let cases = [
        ("mirrors:\n  a:\n    rewrite: {'(': c}", "line 3: rewrite: \"(\" is not a valid regular expression"),
        ("mirrors:\n  ..: {}", "line 2: mirrors: invalid registry \"..\""),
        ("mirrors:\n  a:\n    endpoint: ['ftp://b']", "line 3: endpoint: invalid URL"),
        ("mirrors:\n  a:\n    endpoint: ['https://u:hunter2@b']", "must not contain credentials"),
        ("configs:\n  a:\n    auth: u:hunter2", "line 3: auth: invalid type, expected a map"),
    ];
    for (file, expected) in cases {
        let error = read(file, &[], false).expect_err(file);
        assert!(error.starts_with("DIR/registries.yaml: ") && error.contains(expected), "{error}");
        assert!(!error.contains("hunter2"), "{error}");
    }
}

#[test]
fn drop_ins_merge_by_key_and_follow_the_cgroup_driver() {
    let first =
        format!("[{RUNTIMES}.crun]\nruntime_type = 'io.containerd.runc.v2'\noptions.BinaryName = 'old'\n");
    let second = "version = 3\n[plugins.'io.containerd.cri.v1.runtime'.containerd.runtimes.crun]\n\
        pod_annotations = ['a/*']\noptions = {BinaryName = 'crun', SystemdCgroup = false}\n";
    let text = read("", &[&first, second], false).expect("valid").merge(BASE.to_owned(), Path::new("/h"));
    let expected = format!(
        "# comment\nroot = \"/r\"\nversion = 2\n[{RUNTIMES}.crun]\npod_annotations = [\"a/*\"]\n\
         runtime_type = \"io.containerd.runc.v2\"\n[{RUNTIMES}.crun.options]\nBinaryName = \"crun\"\n\
         SystemdCgroup = true\n[{RUNTIMES}.runc.options]\nSystemdCgroup = true\n"
    );
    assert_eq!(text, expected);
}

#[test]
fn invalid_drop_ins_are_refused_with_line_and_key() {
    let cri = |text: &str| format!("[plugins.'io.containerd.grpc.v1.cri']\n{text}");
    let cases = [
        ("\n[a".to_owned(), "0.toml: line 2: "),
        ("\nroot = '/x'".to_owned(), "0.toml: line 2: root: Skiff manages this setting"),
        ("version = 1".to_owned(), "must be 2 or 3"),
        ("[plugins.cri]\na = 1".to_owned(), "full name"),
        (cri("cni = 1"), "Skiff manages"),
        (cri("registry.mirrors.a.endpoint = []"), "set this in registries.yaml"),
        (cri("registry.config_path = '/c'"), "cannot be combined"),
        (cri("containerd.default_runtime_name = 'x'"), "no drop-in defines the runtime \"x\""),
        (cri("containerd.runtimes.x.options.BinaryName = 'x'"), "has no runtime_type"),
    ];
    for (text, expected) in cases {
        let error = read("mirrors: {a: {endpoint: [b]}}", &[&text], false).expect_err(&text);
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn rewritten_names_are_below_an_alias_that_leads_only_to_the_mirrors() {
    let file = "mirrors:\n  docker.io:\n    endpoint: ['http://m:5000']\n    \
                rewrite: {'^library/(.*)': 'hub/$1', '^(?P<team>a)/': '${team}x/'}\n  \
                plain.example: {endpoint: [m]}\n  '*': {endpoint: [m], rewrite: {'(.*)': 'all/$1'}}";
    let rules = read(file, &[], false).expect("valid").rewrites;
    let hub = rewrites::alias("docker.io");
    for (repository, expected) in [
        ("docker.io/library/nginx", Some(format!("{hub}/hub/nginx"))),
        ("docker.io/a/b", Some(format!("{hub}/ax/b"))),
        ("docker.io/c/d", None),
        ("plain.example/a", None),
        ("quay.io/a/b", Some(format!("{}/all/a/b", rewrites::alias("*")))),
    ] {
        assert!(expected.as_deref().is_none_or(Rewrites::is_alias) && !Rewrites::is_alias(repository));
        assert_eq!(rules.repository_on_mirror(repository), expected, "{repository}");
    }
    assert_eq!(hosts(file, false, &hub), "server = \"http://m:5000\"; [host]");
}

#[test]
fn repeated_sections_are_joined_and_each_name_of_docker_hub_counts_where_k3s_uses_it() {
    let file = "mirrors: {a: {endpoint: [m]}}\nmirrors: {docker.io: {}, index.docker.io: {endpoint: [n]}}\n\
        configs:\n  docker.io: {auth: {username: u, password: p}, tls: {ca_file: ca.pem}}\n  \
        registry-1.docker.io: {auth: {username: v}, auth: {password: 007}}";

    assert!(hosts(file, false, "a").contains("https://m"));
    assert_eq!(hosts(file, false, "docker.io"), "ca = [\"DIR/ca.pem\"]; [host]; [host.\"https://n\"]");
    let text = read(file, &[], false).expect("valid").merge(BASE.to_owned(), Path::new("/h"));
    assert!(text.ends_with("auth]\npassword = \"007\"\nusername = \"v\"\n"), "{text}");
}

#[test]
fn an_unusable_certificate_is_reported_and_stays_required() {
    for (name, expected) in [("none", "No such file"), ("key.pem", "no unencrypted CERTIFICATE")] {
        let additions = read(&format!("configs:\n  a:\n    tls:\n      ca_file: {name}"), &[], true);

        let ContainerdAdditions { warnings, hosts, .. } = additions.expect("k3s starts");
        assert!(warnings[0].contains("line 4: ") && warnings[0].contains(expected), "{warnings:?}");
        assert!(hosts["a"].contains(&format!("ca = [\"DIR/{name}\"]")), "{hosts:?}");
    }
}
