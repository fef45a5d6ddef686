//! Tests of the policy's matchers and of its errors.

use super::*;

fn parse(rules: &str) -> Result<Policy, String> {
    Policy::parse(format!("apiVersion: audit.k8s.io/v1\nkind: Policy\n{rules}").as_bytes())
        .map_err(|error| format!("{error:#}"))
}

/// `request` is a path, or `group,resource,subresource,namespace,name`.
fn select(policy: &Policy, request: &str) -> Selection {
    let attributes = match request.split(',').collect::<Vec<_>>()[..] {
        [api_group, resource, subresource, namespace, name] => Attributes {
            api_group,
            resource,
            subresource,
            namespace,
            name,
            path: "/api/x",
            ..Attributes::default()
        },
        _ => Attributes { path: request, ..Attributes::default() },
    };
    policy.select("ann", &["dev".to_owned()], &Attributes { verb: "get", ..attributes })
}

#[test]
fn every_matcher_selects_what_upstreams_does() {
    let pod = ",pods,,a,web";
    let log = ",pods,log,a,web";
    let node = ",nodes,,,n";
    let scale = "apps,deployments,scale,b,web";
    let all = [pod, log, node, scale, "/healthz", "/healthz/etcd"];
    let table: [(&str, &[&str]); 17] = [
        ("users: [ann], userGroups: [ops, dev], verbs: [get]", &all),
        ("users: [bob]", &[]),
        ("userGroups: [ops]", &[]),
        ("verbs: [list]", &[]),
        ("namespaces: [a]", &[pod, log]),
        ("namespaces: ['']", &[node]),
        ("resources: [{group: ''}]", &[pod, log, node]),
        ("resources: [{resources: [pods]}]", &[pod]),
        ("resources: [{resources: [pods/log]}]", &[log]),
        ("resources: [{resources: [pods/*]}]", &[pod, log]),
        ("resources: [{group: apps, resources: ['*/scale']}]", &[scale]),
        ("resources: [{group: '*', resources: ['*'], resourceNames: [web]}]", &[pod, log, scale]),
        ("resources: [{group: apps}], namespaces: [a]", &[]),
        ("nonResourceURLs: [/healthz]", &["/healthz"]),
        ("nonResourceURLs: [/healthz/*]", &["/healthz/etcd"]),
        ("nonResourceURLs: ['*']", &["/healthz", "/healthz/etcd"]),
        ("nonResourceURLs: [/api*]", &[]),
    ];
    for (matchers, expected) in table {
        let policy = parse(&format!("rules: [{{level: Request, {matchers}}}]")).expect(matchers);
        let selected: Vec<_> =
            all.into_iter().filter(|request| select(&policy, request).level == Level::Request).collect();
        assert_eq!(selected, expected, "{matchers}");
    }
}

#[test]
fn the_first_rule_decides_and_adds_to_the_omitted_stages() {
    let text = "metadata: {name: p}\nomitStages: [RequestReceived]\nomitManagedFields: true\nrules:\n\
                - {level: None, nonResourceURLs: [/a]}\n\
                - {level: Request, nonResourceURLs: [/a, /b], omitStages: [Panic], omitManagedFields: false}\n\
                - {level: Metadata}";
    let policy = parse(text).expect("valid");
    let summary = |path| {
        let selection = select(&policy, path);
        let stages = [Stage::RequestReceived, Stage::ResponseComplete, Stage::Panic];
        (stages.map(|stage| selection.includes(stage)), selection.omit_managed_fields)
    };
    assert_eq!(summary("/a").0, [false; 3]);
    assert_eq!(summary("/b"), ([false, true, false], false));
    assert_eq!(summary("/c"), ([false, true, true], true));
}

#[test]
fn errors_name_the_line_and_the_field() {
    for (rule, expected) in [
        ("users: [a]", "rules[1].level: Required value"),
        ("level: metadata", "RequestResponse"),
        ("{level: None, user: [a]}", "`user`"),
        ("{level: None, omitStages: [Done]}", "ResponseComplete"),
        ("{level: None, nonResourceURLs: [a]}", "must begin with a '/'"),
        ("{level: None, nonResourceURLs: [/a*b]}", "must be the final character"),
        ("{level: None, nonResourceURLs: [/a], namespaces: [a]}", "cannot apply to both"),
        ("{level: None, resources: [{group: apps/v1}]}", "rules[1].resources[0].group: Invalid value"),
        ("{level: None, resources: [{resourceNames: [a]}]}", "requires at least one resource"),
    ] {
        let error = parse(&format!("rules:\n- level: None\n- {rule}")).expect_err(rule);
        assert!(error.contains(expected) && error.contains("line 5"), "{rule}: {error}");
    }
    assert!(parse("rules: []").expect_err("no rules").contains("0 rules"));
    let old = Policy::parse(b"apiVersion: audit.k8s.io/v1beta1\nkind: Policy\nrules: [{level: None}]");
    assert!(old.expect_err("a removed version").to_string().contains("expected apiVersion audit.k8s.io/v1"));
}

#[test]
fn a_stray_key_at_the_top_is_skipped_unless_it_is_a_matcher() {
    let policy =
        parse("metadata:\ncreationTimestamp: null\nname: p\nrules: [{level: Request}]").expect("valid");
    assert_eq!(policy.skipped_keys, ["creationTimestamp", "name"]);
    assert_eq!(select(&policy, "/a").level, Level::Request);

    let error = parse("rules:\n- level: None\nverbs: [watch]").expect_err("nothing would be audited");
    assert!(error.starts_with("line 5: verbs: belongs to a rule"), "{error}");
}
