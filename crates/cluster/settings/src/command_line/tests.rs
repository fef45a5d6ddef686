//! Tests of configuration files and relative paths, with a small program.

use clap::{Args, CommandFactory, Parser};

use super::*;
use crate::config_file::ConfigFileFlags;

#[derive(Parser, Debug)]
struct Program {
    #[arg(long, global = true, default_value = "info")]
    log_level: String,
    #[command(subcommand)]
    role: Role,
}

#[derive(clap::Subcommand, Debug)]
enum Role {
    Server {
        #[arg(long)]
        port: Option<u16>,
        #[command(flatten)]
        node: Node,
    },
    Agent(Node),
    Token {
        #[arg(long)]
        data_dir: Option<PathBuf>,
    },
    Kubelet {
        #[arg(long)]
        config: Option<PathBuf>,
        #[arg(long)]
        kubeconfig: Option<PathBuf>,
        #[arg(long)]
        runtime_config: Option<String>,
    },
}

static KUBELET: field_support::flags::Program = field_support::flags::Program {
    name: "kubelet",
    table: "translated labels | label\ntranslated network | backend",
    log_targets: &[],
};

#[derive(Args, Debug)]
struct Node {
    #[command(flatten)]
    config: ConfigFileFlags,
    #[arg(long, short = 'd', env = "TEST_DATA_DIR")]
    data_dir: Option<PathBuf>,
    #[arg(long, value_delimiter = ',')]
    label: Vec<String>,
    #[arg(long, value_parser = ["vxlan", "none"])]
    backend: Option<String>,
    #[arg(long)]
    mode: Option<String>,
    #[arg(long)]
    quiet: bool,
    #[arg(long)]
    token: Option<String>,
    #[arg(long, conflicts_with = "token")]
    token_file: Option<PathBuf>,
    #[arg(long)]
    kubelet_arg: Vec<String>,
    #[arg(long)]
    kube_apiserver_arg: Vec<String>,
    #[arg(long)]
    runtime_handler: Vec<String>,
    #[arg(long, value_delimiter = ',')]
    enable: Vec<String>,
    #[arg(long, value_delimiter = ',')]
    disable: Vec<String>,
    #[arg(long, value_delimiter = ',')]
    node_ip: Vec<String>,
    #[arg(long)]
    cluster_init: bool,
    #[arg(long, env = "TEST_URL")]
    server: Option<String>,
}

/// Completes a line in `/home`, with these files below `/etc/skiff`. Words such as `A=b` before the command are variables.
fn complete(files: &[(&str, &str)], line: &str) -> Result<(String, Vec<String>), String> {
    let root = tempfile::tempdir().expect("a directory");
    let directory = root.path().join("etc/skiff");
    std::fs::create_dir_all(directory.join("config.yaml.d")).expect("created");
    for (name, text) in files {
        std::fs::write(directory.join(name), text).expect("written");
    }
    let variables = line.split(' ').map_while(|word| word.split_once('=').filter(|_| !word.starts_with('-')));
    let environment: BTreeMap<OsString, OsString> =
        variables.map(|(name, value)| (name.into(), value.into())).collect();
    let words =
        ["skiff"].into_iter().chain(line.split(' ').skip(environment.len())).map(OsString::from).collect();
    let origin = Origin { environment, directory: "/home".into(), root: root.path().to_owned() };
    let short = |text: &str| text.replace(&format!("{}/", directory.display()), "");
    let line = CommandLine::complete(Program::command(), &[&KUBELET], words, &origin)
        .map_err(|error| short(&format!("{error:#}")))?;
    Program::try_parse_from(line.words()).expect("a valid command line");
    let words = line.words()[1..].join(OsStr::new(" ")).into_string().expect("text");
    Ok((words, line.warnings.iter().map(|warning| short(warning)).collect()))
}

fn words(files: &[(&str, &str)], line: &str) -> String {
    complete(files, line).expect(line).0
}

#[test]
fn drop_ins_apply_in_the_order_of_their_names() {
    let files = [
        ("config.yaml", "label: [a]\nport: 1\nmode: 0644\nquiet: yes\nbackend: none\nlog-level: debug\n"),
        ("config.yaml.d/20.yml", "label+: d\nquiet: \"false\"\nbackend: ''\n"),
        ("config.yaml.d/10.yaml", "label+:\n- b\n- c\nport: 2\n"),
        ("config.yaml.d/30.yaml.bak", "nonsense"),
        ("config.yaml.d/40.yaml", "# empty\n"),
    ];
    assert_eq!(
        words(&files, "server"),
        "server --label=a --label=b --label=c --label=d --log-level=debug --mode=0644 --port=2"
    );
    assert_eq!(words(&[("config.yaml.d/a.yaml", "quiet: true")], "agent"), "agent --quiet");

    let error =
        complete(&[("config.yaml.d/a.conf", "quiet: true")], "agent").expect_err("it would be dropped");
    assert!(error.contains("config.yaml.d/a.conf would not be read"), "{error}");
    assert_eq!(words(&[], "agent"), "agent");
}

#[test]
fn the_command_line_wins_and_then_the_environment() {
    let files = [("config.yaml", "label: [a, b]\ndata-dir: /file\ntoken: secret\nlog-level: debug")];
    assert_eq!(
        words(&files, "TEST_DATA_DIR=env --log-level warn agent --label c --token-file /t"),
        "--log-level warn agent --label=a --label=b --data-dir=/home/env --label c --token-file /t"
    );
    assert!(words(&files, "TEST_DATA_DIR=env agent -d/typed").ends_with("--token=secret -d/typed"));
    assert_eq!(words(&files, "token"), "token --data-dir=/file");
    assert_eq!(words(&files, &format!("{}=1 agent", supervised::VARIABLE)), "agent");
}

#[test]
fn paths_become_absolute() {
    assert_eq!(
        words(
            &[("config.yaml", "token-file: ./t")],
            "agent -d=../data --mode x --kubelet-arg config=k.yaml --kubelet-arg=max-pods=9 --kubelet-arg=log-file=-"
        ),
        "agent --token-file=/home/t -d=/data --mode x --kubelet-arg config=/home/k.yaml --kubelet-arg=max-pods=9 \
         --kubelet-arg=log-file=-"
    );
}

#[test]
fn only_the_type_of_a_components_flag_makes_it_a_path() {
    assert_eq!(
        words(&[], "agent --kubelet-arg=runtime-config=api/all=true --kubelet-arg=--kubeconfig=k"),
        "agent --kubelet-arg=runtime-config=api/all=true --kubelet-arg=--kubeconfig=/home/k"
    );
}

#[test]
fn a_components_argument_sets_the_flag_that_takes_its_place() {
    let files = [("config.yaml", "label: [a, b]\nkubelet-arg: [max-pods=9, --labels=c, network=none]")];
    let (line, warnings) = complete(&files, "agent --backend none").expect("valid");
    assert_eq!(line, "agent --backend=none --label=c --kubelet-arg=max-pods=9");
    assert_eq!(warnings, ["--kubelet-arg: labels overrides --label"]);

    assert_eq!(
        words(&[], "agent --kubelet-arg labels=a --quiet --kubelet-arg labels=b"),
        "agent --label=b --quiet"
    );
    let error = complete(&[], "agent --kubelet-arg=network=x").expect_err("no such backend");
    assert_eq!(error, "--kubelet-arg: network: must be one of vxlan, none");
}

#[test]
fn lists_are_joined_across_blocks_files_and_the_command_line() {
    let files = [
        (
            "config.yaml",
            "label:\n- a\nkubelet-arg: [max-pods=9]\nnode-ip: old\nlabel: b,c\nlabel: []\nquiet: yes\nquiet: true",
        ),
        ("config.yaml.d/10.yaml", "label: [d, a]\nnode-ip: [new]\nkubelet-arg:\n# - max-pods=1\n"),
    ];
    assert_eq!(
        words(&files, "agent --label e,c --kubelet-arg max-pods=5"),
        "agent --kubelet-arg=max-pods=9 --label=b --label=d --label=a --node-ip=new --quiet --label e,c --kubelet-arg max-pods=5"
    );

    let cleared = [files[0], ("config.yaml.d/10.yaml", "label: []\nlabel+: z\nkubelet-arg: []\nquiet: no")];
    assert_eq!(words(&cleared, "agent --node-ip typed"), "agent --label=z --node-ip typed");
}

#[test]
fn later_authorizers_and_runtime_handlers_replace_earlier_ones() {
    let files = [
        ("config.yaml", "kube-apiserver-arg: [authorization-mode=AlwaysAllow]\nruntime-handler: [a=x, b=x]"),
        ("config.yaml.d/10.yaml", "kube-apiserver-arg: [authorization-mode=Node, authorization-mode=RBAC]"),
    ];
    assert_eq!(
        words(&files, "server --runtime-handler a=y"),
        "server --kube-apiserver-arg=authorization-mode=Node --kube-apiserver-arg=authorization-mode=RBAC \
         --runtime-handler=b=x --runtime-handler a=y"
    );

    let line = words(&files[..1], "server --kube-apiserver-arg authorization-mode=RBAC");
    assert!(!line.contains("AlwaysAllow"), "{line}");
}

#[test]
fn one_file_must_not_contradict_itself() {
    for (text, expected) in [
        ("token: sesame\n\ntoken: other", "line 3: token: has another value in line 1"),
        ("token: sesame\ntoken:", "line 2: token: has another value in line 1"),
        ("d: /a\ndata-dir: /b", "line 2: data-dir: has another value in line 1"),
        ("node-ip: [a]\nnode-ip: [b]", "line 2: node-ip: has another value"),
        (
            "protect-kernel-defaults: true\nprotect-kernel-defaults: false",
            "line 2: protect-kernel-defaults: has another",
        ),
        (
            "kubelet-arg: [config=/a]\nkubelet-arg: [--config=/b]",
            "line 2: kubelet-arg: config has another value in line 1",
        ),
        (
            "kube-apiserver-arg: [authorization-mode=AlwaysAllow]\nkube-apiserver-arg: [authorization-mode=RBAC]",
            "line 2: kube-apiserver-arg: authorization-mode has another value in line 1",
        ),
        (&"label: a\n".repeat(200), "at most 99 keys may be repeated"),
    ] {
        let error = complete(&[("config.yaml", text)], "server").expect_err(text);
        assert!(error.contains(expected) && !error.contains("sesame"), "{text}: {error}");
    }
}

#[test]
fn an_unknown_key_is_refused_with_a_suggestion() {
    for (text, expected) in [
        ("quiet: true\nlabels:\n- a", "line 2: labels: unknown setting; did you mean label?"),
        ("data_dir: /d", "line 1: data_dir: unknown setting; did you mean data-dir?"),
        ("with_node_id: true", "did you mean with-node-id?"),
        ("clu-init: true", "did you mean cluster-init?"),
        ("kube-api-arg: [a=b]", "did you mean kube-apiserver-arg?"),
        ("disable-traefik: true", "did you mean disable: [traefik]?"),
        ("no_service_lb: true", "did you mean disable: [servicelb]?"),
        ("enable-traefik: true", "did you mean enable: [traefik]?"),
        ("profile: cis", "line 1: profile: unknown setting; `skiff agent --help` lists the flags"),
        ("prot: 1", "did you mean port?"),
        ("kubeconfig: /k", "did you mean kubelet-arg: [kubeconfig=VALUE]?"),
        ("config: /other", "line 1: config: a file cannot name another"),
        ("{token:sesame}", "line 1: token…: unknown setting"),
        ("token sesame: x", "line 1: token…: unknown setting"),
    ] {
        let error = complete(&[("config.yaml", text)], "agent").expect_err(text);
        assert!(error.contains(expected) && !error.contains("sesame"), "{text}: {error}");
    }
}

#[test]
fn installing_again_keeps_what_is_not_replaced() {
    let split = |line: &str| Vec::from_iter(line.split(' ').map(str::to_owned));
    let merge = |earlier: &str, new: &str, variables: &[(&str, &str)]| {
        let environment = variables.iter().map(|(name, value)| (name.into(), value.into())).collect();
        let origin = Origin { environment, directory: "/".into(), root: "/".into() };
        reinstall::merge(&Program::command(), &split(earlier), &split(new), &origin)
    };

    for (earlier, new, expected) in [
        ("--log-level warn server -d /a --quiet", "server", "server --log-level warn -d /a --quiet"),
        (
            "server -d/a --port 1 --node-ip a",
            "server --data-dir=/b --node-ip b",
            "server --port 1 --data-dir=/b --node-ip b",
        ),
        ("server --label a,b --label c", "server --label b", "server --label=a --label c --label b"),
        (
            "server --quiet --token-file /t",
            "server --quiet=false --token t",
            "server --quiet=false --token t",
        ),
        ("server --pause-image a --debug", "server --pause-image=b", "server --debug --pause-image=b"),
        ("server --disable a,b", "server --enable b", "server --disable=a --enable b"),
        ("server --enable b", "server --disable=b", "server --disable=b"),
        (
            "server --runtime-handler a=x --runtime-handler b=x --kube-apiserver-arg authorization-mode=AlwaysAllow",
            "server --runtime-handler a=y --kube-apiserver-arg=--authorization-mode=RBAC",
            "server --runtime-handler b=x --runtime-handler a=y --kube-apiserver-arg=--authorization-mode=RBAC",
        ),
        ("server --server https://a", "server --cluster-init", "server --cluster-init"),
    ] {
        assert_eq!(merge(earlier, new, &[]).command.join(" "), expected);
    }

    let merged = merge("server -d /a --port 1", "server --cluster-init", &[("TEST_DATA_DIR", "/b")]);
    assert_eq!(merged.kept, ["--port"]);
    assert_eq!(merged.replaced_variables, ["TEST_URL"]);
}

#[test]
fn an_agent_skips_the_settings_of_a_server() {
    let warning = "config.yaml: line 1: port: skipped, since only `skiff server` has this flag";
    assert_eq!(
        complete(&[("config.yaml", "port: 1")], "agent"),
        Ok(("agent".to_owned(), vec![warning.to_owned()]))
    );
}

#[test]
fn a_later_error_is_traced_to_its_line() {
    let root = tempfile::tempdir().expect("a directory");
    std::fs::write(root.path().join("c.yaml"), "kubelet-arg:\n- max-pods=1\n- foo=2\n").expect("written");
    let origin = Origin { environment: BTreeMap::new(), directory: root.path().to_owned(), root: "/".into() };
    let words = ["skiff", "agent", "-c", "c.yaml"].map(OsString::from).to_vec();
    let line = CommandLine::complete(Program::command(), &[&KUBELET], words, &origin).expect("valid");
    let locate = |message: &'static str| format!("{:#}", line.locate(anyhow::anyhow!(message)));
    assert!(locate("--kubelet-arg: no flag foo").contains("c.yaml: line 3: kubelet-arg: --kubelet-arg"));
    assert_eq!(locate("--label: invalid"), "--label: invalid");
}

#[test]
fn errors_name_the_file_the_line_and_the_key() {
    for (text, expected) in [
        ("\n\nport: many", "config.yaml: line 3: port: invalid digit"),
        ("port: [1, 2]", "line 1: port: takes a single value"),
        ("quiet: maybe", "line 1: quiet: must be true or false"),
        ("backend: x", "line 1: backend: must be one of vxlan, none"),
        ("label:\n- a\n- b: c", "config.yaml: yaml: line 3: label: expected a value or a list"),
        ("port: 1\nport: 2\n---\nport: 3", "config.yaml: yaml: line 2"),
        ("- port", "expected lines of the form"),
    ] {
        let error = complete(&[("config.yaml", text)], "server").expect_err(text);
        assert!(error.contains(expected), "{text}: {error}");
    }
    assert!(
        complete(&[], "server -c none.yaml").expect_err("missing").contains("cannot read /home/none.yaml")
    );
}

#[test]
fn k3s_flags_are_classed_by_their_last_value() {
    let files = [
        (
            "config.yaml",
            "secrets-encryption: yes\nrootless: true\nprotect-kernel-defaults: true\ndebug: true\ndocker: true",
        ),
        (
            "config.yaml.d/a.yaml",
            "rootless: false\nkubelet-arg: [max-pods=9]\npause-image: a\nagent-token: ''",
        ),
    ];
    let (words, warnings) =
        complete(&files, "server --docker=false --snapshotter overlayfs --quiet=true -v 0").expect("valid");
    assert_eq!(
        words,
        "server --log-level=debug --kubelet-arg=protect-kernel-defaults=true --kubelet-arg=max-pods=9 --quiet"
    );
    assert_eq!(
        warnings,
        [
            "config.yaml.d/a.yaml: line 3: pause-image: has no effect: the sandbox image is built in, and never pulled"
        ]
    );
    let (words, _) = complete(&[], "agent --debug --log-level warn --quiet=false").expect("valid");
    assert_eq!(words, "agent --log-level warn");
}

#[test]
fn all_problems_are_reported_at_once_and_quote_no_token() {
    let files =
        [("config.yaml", "agent-token: sesame\nport: x\nlabels: a\nselinux: maybe\nwith_node_id: true")];
    let error =
        complete(&files, "server --rootless --vpn-auth joinKey=sesame --agent-token").expect_err("refused");
    for expected in [
        "line 1: agent-token: not supported: agents join with bootstrap tokens",
        "line 2: port: invalid digit",
        "line 4: selinux: must be true or false",
        "--rootless: not supported",
        "--vpn-auth: not supported",
        "--agent-token: needs a value",
    ] {
        assert!(error.contains(expected), "{expected}: {error}");
    }
    assert!(!error.contains("sesame"), "{error}");
    let (_, warnings) = complete(&[("config.yaml", "agent-token: a")], "agent").expect("skipped");
    assert_eq!(warnings, ["config.yaml: line 1: agent-token: skipped, since only a server has this flag"]);
}

#[test]
fn the_manual_names_every_k3s_flag() {
    let page = include_str!("../../../../../docs/start/coming-from-k3s.md");
    let names: Vec<&str> = k3s::flags().map(|flag| flag.name).collect();
    assert_eq!(names.iter().collect::<BTreeSet<_>>().len(), names.len(), "a flag is listed twice");
    for name in names {
        assert!(page.contains(&format!("`{name}`")), "{name}");
    }
}
