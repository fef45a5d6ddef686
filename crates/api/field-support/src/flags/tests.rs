//! Tests of Go's flag syntax and of the classes, on an example program.

use std::path::PathBuf;

use clap::FromArgMatches as _;

use super::*;

static EXAMPLE: Program = Program {
    name: "example",
    table: "warned workers=5 period=1m0s\n  gc:bool | it tunes Go\n\
            refused audit-path profiling=false | there is none\n\
            embedded port | use --listen-port",
    log_targets: &["a", "b"],
};

#[derive(Args, Debug, Default, PartialEq)]
struct ExampleFlags {
    #[arg(long)]
    port: Option<u16>,
    #[arg(long)]
    switch: bool,
    #[arg(long)]
    fail_swap_on: Option<bool>,
    #[arg(long, value_delimiter = ',')]
    list: Vec<String>,
    #[arg(long)]
    file: Option<PathBuf>,
}

fn run(line: &str) -> Result<(ExampleFlags, CommandLine), String> {
    let root = || Command::new("skiff").subcommand(ExampleFlags::augment_args(Command::new("example")));
    let words = format!("skiff example {line}").split_whitespace().map(OsString::from).collect();
    let line = translate(&[&EXAMPLE], root, words)?;
    let matches = root().try_get_matches_from(&line.words).map_err(|error| error.to_string())?;
    let flags = ExampleFlags::from_arg_matches(matches.subcommand_matches("example").expect("the command"));
    Ok((flags.expect("flags"), line))
}

#[test]
fn go_syntax_is_read() {
    let line =
        "--port 1 --port=2 --switch --switch=F --fail_swap_on --list a,b --list -c --list= --file=/a --file=";
    let list = ["a", "b", "-c"].map(str::to_owned).into();
    let expected = ExampleFlags { port: Some(2), switch: false, fail_swap_on: Some(true), list, file: None };
    assert_eq!(run(line).expect("valid").0, expected);
    for port in ["0x10", "020", "1_6"] {
        assert_eq!(run(&format!("--port {port}")).expect(port).0.port, Some(16));
    }
    assert!(run("--switch=1").expect("valid").0.switch);
    for (line, directives) in
        [("-v=2", ""), ("-v 4", ",a=debug,b=debug"), ("-v9", ",a=trace,b=trace"), ("--v 9 --v=0", "")]
    {
        assert_eq!(run(line).expect(line).1.log_directives, directives);
    }
    assert!(run("--version=raw").expect("valid").1.version);
    assert!(!run("--version=false").expect("valid").1.version);
}

#[test]
fn an_empty_list_does_not_fall_back_to_its_default() {
    let headers =
        clap::Arg::new("headers").long("headers").action(clap::ArgAction::Append).default_value("X");
    let line = EXAMPLE.translate(&Command::new("example").arg(headers), &["--headers=".into()]);
    assert_eq!(line.expect("valid").words, ["--headers="]);
}

#[test]
fn what_skiff_does_anyway_passes_silently() {
    let line = "--workers 5.0 --period=60s --profiling=0 --audit-path= --logging-format text --feature-gates= \
                --feature-gates=kube:ImageVolume=false --feature-gates ImageVolume=true,";
    assert_eq!(run(line).expect("valid").1.warnings, [""; 0]);
    let warnings = run("--gc --workers 6").expect("valid").1.warnings;
    assert_eq!(warnings, ["--gc has no effect: it tunes Go", "--workers has no effect: it tunes Go"]);
}

#[test]
fn errors_name_every_flag_and_no_value() {
    assert_eq!(
        run("--profiling --audit-path /secret").expect_err("refused"),
        "--profiling is not supported: there is none\n--audit-path is not supported: there is none"
    );
    for (line, message) in [
        ("--switch=yes", "--switch: must be true or false"),
        ("--port", "--port needs a value"),
        ("--port=", "invalid value '' for '--port"),
        ("--v=-1", "--v: must be a number"),
        ("--weather", "unexpected argument '--weather'"),
        ("--feature-gates=ImageVolume", "--feature-gates: \"ImageVolume\" is not NAME=true"),
        ("--feature-gates=ImageVolume=false", "ImageVolume=false is not supported"),
        ("--feature-gates=SidecarContainers=true", "unrecognized feature gate \"SidecarContainers\""),
        ("--feature-gates=CSIVolumeHealth=true", "CSIVolumeHealth=true is not supported"),
        ("--feature-gates=Weather=true", "unrecognized feature gate \"Weather\""),
    ] {
        let error = run(line).expect_err(line);
        assert!(error.contains(message), "{line}: {error}");
    }
}

#[test]
fn embedded_components_take_names_and_values() {
    let parse = |args: &[&str]| EXAMPLE.parse_args::<ExampleFlags>(args);
    let (flags, warnings) = parse(&["switch", "--list=a=b c", "list=d", "workers=1", "v=4"]).expect("valid");
    assert_eq!((flags.switch, flags.list.join("|"), warnings.len()), (true, "a=b c|d".to_owned(), 1));
    assert_eq!(EXAMPLE.log_directives(&["v=9", "v=4", "switch"]), ",a=debug,b=debug");
    for (arg, message) in [
        ("port=1", "--port cannot be set here: use --listen-port"),
        ("file", "file needs a value: file=VALUE"),
        ("file /secret", "expected name=value"),
        ("weather=secret", "example has no flag \"weather\""),
    ] {
        assert_eq!(parse(&[arg, "switch"]).expect_err(arg), message);
    }
}

#[test]
fn every_invalid_argument_is_reported() {
    let args = ["weather=1", "switch=maybe", "port=1", "file", "feature-gates=Weather=true"];
    let error = EXAMPLE.parse_args::<ExampleFlags>(&args).expect_err("invalid");
    assert_eq!(error.lines().count(), args.len(), "{error}");
}

#[test]
fn an_absent_feature_that_upstream_has_by_default_is_only_warned_about() {
    let (_, warnings) = EXAMPLE.parse_args::<ExampleFlags>(&["feature-gates=MemoryQoS=true"]).expect("valid");
    assert!(warnings[0].starts_with("--feature-gates: MemoryQoS=true has no effect"), "{warnings:?}");
}

#[test]
fn each_gate_is_listed_once() {
    let mut names: Vec<&str> = gates::all().map(|gate| gate.name).collect();
    names.sort_unstable();
    assert_eq!(names.windows(2).find(|pair| pair[0] == pair[1]), None);
}
