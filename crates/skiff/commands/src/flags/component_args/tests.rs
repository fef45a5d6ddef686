//! Tests of what the arguments change, and of what they may not.

use clap::Parser;

use super::*;

#[derive(Parser)]
struct Only {
    #[command(flatten)]
    args: ComponentArgs,
}

fn parse(line: &str, shared_store: bool) -> Result<(ComponentSettings, apiserver::Config), String> {
    let args = Only::parse_from(format!("server {line}").split_whitespace()).args;
    let mut config = apiserver::Config { shared_store, ..apiserver::Config::default() };
    let settings = args.parse(&mut config, &["10.42.0.0/16".parse().expect("a CIDR")], true);
    Ok((settings.map_err(|error| format!("{error:#}"))?, config))
}

#[test]
fn without_arguments_the_defaults_stay() {
    let (settings, config) = parse("", false).expect("valid");
    assert_eq!(format!("{config:?}"), format!("{:?}", apiserver::Config::default()));
    assert_eq!(
        (settings.gate.limits, settings.gate.tokens.issuers),
        (Limits::default(), vec![ISSUER.to_owned()])
    );
    assert_eq!(settings.controllers.config.tuning, controllers::Tuning::default());
    assert_eq!(
        format!("{:?}", settings.scheduler),
        format!("{:?}", (scheduler::Settings::default(), Embedded::default()))
    );
}

#[test]
fn arguments_reach_their_components() {
    let line = "--kube-apiserver-arg service-account-issuer=https://a --kube-apiserver-arg --kubelet-preferred-address-types=Hostname \
        --kube-controller-manager-arg terminated-pod-gc-threshold=7 --kube-controller-manager-arg leader-elect=false \
        --kube-scheduler-arg pod-max-in-unschedulable-pods-duration=9s --kube-cloud-controller-manager-arg controllers=*,-service";
    let (settings, config) = parse(line, false).expect("valid");
    assert_eq!(settings.gate.tokens.issuers, ["https://a", ISSUER]);
    assert_eq!(config.kubelet_address_types, ["Hostname"]);
    assert_eq!(settings.controllers.config.tuning.terminated_pods, 7);
    assert_eq!(settings.scheduler.0.backoff.unschedulable.as_secs(), 9);
    assert_ne!(settings.cloud.0, cloud::Selection::default());
}

#[test]
fn invalid_arguments_are_refused_with_their_reason() {
    for (line, message) in [
        (
            "--kube-apiserver-arg etcd-servers=a",
            "--kube-apiserver-arg: --etcd-servers cannot be set here: use --datastore-endpoint",
        ),
        ("--kube-controller-manager-arg node-cidr-mask-size=8", "--cluster-cidr"),
        ("--kube-scheduler-arg leader-elect=false", "must elect a leader"),
        ("--kube-scheduler-arg leader-elect-lease-duration=1s", "must be greater than the renew deadline"),
        ("--kube-scheduler-arg config=/none", "cannot read /none"),
        ("--kube-scheduler-arg tls-min-version=1", "unknown TLS version"),
        ("--kube-cloud-controller-manager-arg cloud-provider=aws", "use --load-balancer-pool"),
    ] {
        let error = parse(line, true).err().expect(line);
        assert!(error.contains(message), "{line}: {error}");
    }
}

#[test]
fn a_cni_plugin_can_take_over_the_allocation_of_pod_cidrs() {
    let allocates = |line| parse(line, false).expect("valid").0.controllers.config.node_ranges.is_some();
    assert!(allocates("") && allocates("--kube-controller-manager-arg allocate-node-cidrs"));
    assert!(!allocates("--kube-controller-manager-arg allocate-node-cidrs=false"));
}

fn assert_knows_flags<Standalone: clap::Args>(component: &'static str) {
    let command = Standalone::augment_args(clap::Command::new(component));
    let own_flags = command.get_arguments().filter_map(clap::Arg::get_long);
    for flag in own_flags.chain(field_support::flags::COMMON_FLAGS) {
        let error = parse(&format!("--{component}-arg {flag}=1"), false).err().unwrap_or_default();
        assert!(!error.contains("has no flag"), "{component}: {error}");
    }
}

#[test]
fn the_server_knows_every_flag_of_its_components() {
    assert_knows_flags::<apiserver::options::KubeApiserverFlags>("kube-apiserver");
    assert_knows_flags::<controllers::options::KubeControllerManagerFlags>("kube-controller-manager");
    assert_knows_flags::<scheduler::options::KubeSchedulerFlags>("kube-scheduler");
    assert_knows_flags::<cloud::options::CloudControllerManagerFlags>("kube-cloud-controller-manager");
}
