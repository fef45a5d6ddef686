//! The GCP provider against its fake.

use cloud::provider::{LoadBalancerSpec, NodeRef, Route};
use serde_json::json;

use crate::contract::TestCloud;
use crate::fake::{
    Fake, assert_fails, assert_invalid_parameters, create_routes_beside, delete, done, ensure, pairs, ports,
    route, service, volume,
};
use crate::loopback::environment;

const REGION: &str = "projects/shop/regions/europe-west1";
const INTERNAL: (&str, &str) = ("networking.gke.io/load-balancer-type", "Internal");

#[tokio::test]
async fn gce_conf_is_read_strictly() {
    let fake = Fake::start("gce").await;
    let usual = "; comment\n[Global]\nproject-id = \"shop\" # comment\nlocal-zone=europe-west1-b\nnetwork-name = vpc\n\
                 token-url = nil\nmultizone\nnode-instance-prefix = node";
    fake.configured(usual).await;
    for (line, expected) in [
        ("projectid = shop", "projectid: is not supported"),
        ("project-id = 123", "project-id: must be the project's ID"),
        ("project-id = a/b", "is not a valid name"),
        ("local-zone = europe-west1", "local-zone: must be a zone"),
        ("token-url = http://127.0.0.1:1", "token-url: "),
        ("credentials-file = /nowhere", "cannot read /nowhere"),
        ("api-endpoint = nowhere", "api-endpoint: must be http"),
        ("gce: {project: shop}", "line 4: must be [global] or KEY = VALUE"),
        ("metadata-endpoint = http://127.0.0.1:1", "project-id: is not set, and the metadata server"),
    ] {
        assert_fails(fake.try_provider(line, &environment(&[])).await, expected);
    }
}

#[tokio::test]
async fn keys_and_federated_tokens_are_exchanged_and_read_again() {
    let fake = Fake::start("gce").await;
    let directory = tempfile::tempdir().expect("a directory");
    let url = &fake.server.url;
    let path = directory.path().join("credentials.json");
    let subject = directory.path().join("subject");
    let write = |file: &serde_json::Value| std::fs::write(&path, file.to_string()).expect("written");
    let mut key = json!({
        "type": "service_account", "client_email": "skiff@shop.example", "token_uri": format!("{url}/token"),
        "private_key": fake.call("new_key", json!([])),
    });
    write(&key);
    let variables = environment(&[("GOOGLE_APPLICATION_CREDENTIALS", path.to_str().expect("text"))]);
    let provider = fake.try_provider("", &variables).await.expect("a provider");
    let grants = async || {
        fake.call("revoke_tokens", json!([]));
        provider.routes().expect("routes").list().await.map(|_| fake.call("take", json!(["grants"])))
    };
    assert_eq!(grants().await, Ok(json!(["key"])));
    key["private_key"] = fake.call("new_key", json!([]));
    let error = grants().await.expect_err("the key was replaced").to_string();
    assert!(
        error.starts_with("invalid or expired credentials") && error.ends_with("Invalid JWT Signature."),
        "{error}"
    );
    write(&key);
    assert_eq!(grants().await, Ok(json!(["key"])));

    let mut external = json!({
        "type": "external_account", "audience": "pool", "token_url": format!("{url}/v1/token"),
        "subject_token_type": "urn:ietf:params:oauth:token-type:jwt", "credential_source": {"file": subject},
    });
    write(&external);
    std::fs::write(&subject, "first\n").expect("written");
    assert_eq!(grants().await, Ok(json!(["federated first for pool"])));
    external["credential_source"] = json!({
        "url": format!("{url}/computeMetadata/v1/instance/service-accounts/default/token"),
        "headers": {"Metadata-Flavor": "Google"}, "format": {"type": "json", "subject_token_field_name": "token_type"},
    });
    external["service_account_impersonation_url"] =
        format!("{url}/v1/projects/-/serviceAccounts/skiff@shop.example:generateAccessToken").into();
    write(&external);
    assert_eq!(grants().await, Ok(json!(["metadata", "federated Bearer for pool", "impersonated"])));

    external["credential_source"] = json!({"executable": {"command": "true"}});
    key["private_key"] = "nonsense".into();
    for (file, expected) in
        [(external, "must be a file or a URL"), (key, "not an RSA key"), (json!({}), "type must be")]
    {
        write(&file);
        assert_fails(fake.try_provider("", &variables).await, expected);
    }
}

#[tokio::test]
async fn instances_are_described_and_routed_to() {
    let fake = Fake::start("gce").await;
    let provider = fake.configured("").await;
    let first = fake.node(&*provider, json!([])).await;
    let second = fake.node(&*provider, json!(["c"])).await;
    let by_host_name = NodeRef { name: format!("{}.c.shop.internal", second.name), ..NodeRef::default() };
    let metadata = provider.instances().expect("instances").metadata(&by_host_name).await.expect("found");
    assert_eq!(metadata.provider_id, format!("gce://shop/europe-west1-c/{}", second.name));
    assert_eq!(
        [metadata.region, metadata.zone, metadata.instance_type],
        ["europe-west1", "europe-west1-c", "e2-medium"]
    );
    assert_eq!(
        metadata.addresses.iter().map(|(kind, _)| kind).collect::<Vec<_>>(),
        ["InternalIP", "ExternalIP"]
    );

    let routes = provider.routes().expect("routes");
    let link = fake.call("link", json!(["projects/shop/global/networks/vpc"]));
    let users =
        json!({"network": link, "destRange": "10.42.9.0/24", "priority": 1000, "nextHopIp": "10.1.0.99"});
    fake.call("store", json!(["projects/shop/global/routes/users", users]));
    create_routes_beside(&*provider, ("users", "10.42.9.0/24"), [&first, &second]).await;
    fake.remove_instance(&first).await;
    let blackhole = Route { blackhole: true, ..route(&first, "10.42.1.0/24") };
    assert_eq!(routes.list().await, Ok(vec![blackhole, route(&second, "10.42.2.0/24")]));
    assert_eq!(fake.each("routes", "/name")[0], "users");
    fake.call("store", json!([fake.call("instance_path", json!([second.name])), {"canIpForward": false}]));
    assert_fails(routes.create(&route(&second, "10.42.3.0/24")).await, "enable its IP forwarding");
}

#[tokio::test]
async fn a_load_balancer_follows_its_service_and_keeps_its_address() {
    let fake = Fake::start("gce").await;
    let provider = fake.configured("node-tags = a\nnode-tags = b").await;
    let mut nodes = Vec::new();
    for place in [json!([]), json!([]), json!([]), json!(["c"]), json!(["c", "other"])] {
        nodes.push(fake.node(&*provider, place).await);
    }
    let before = fake.resources().await;
    let mut spec = service("web", &nodes);
    let address = ensure(&*provider, &spec).await.expect("created");
    assert_eq!(fake.each("endpoints", ""), json!(nodes.iter().map(|node| &node.name).collect::<Vec<_>>()));
    assert_eq!(fake.each("firewalls", "/sourceRanges")[0], json!(["0.0.0.0/0"]));
    assert_eq!(fake.each("firewalls", "/destinationRanges"), json!([[address], [address]]));
    assert_eq!(fake.each("firewalls", "/targetTags")[0], json!(["a", "b"]));
    assert_eq!(fake.each("healthChecks", "/httpHealthCheck/port"), json!([10256]));

    spec.ports =
        ports(&[("UDP", 53), ("TCP", 80), ("TCP", 81), ("TCP", 82), ("TCP", 83), ("TCP", 84), ("TCP", 443)]);
    (spec.client_affinity, spec.health_check_port) = (true, Some(31000));
    spec.source_ranges = vec!["192.0.2.7/24".to_owned(), "nonsense".to_owned()];
    fake.remove_instance(&nodes[0]).await;
    spec.nodes.truncate(2);
    // Another client changes the backend service between Skiff's read and its write.
    let backend_service = format!(
        "{REGION}/backendServices/{}",
        fake.each("backendServices", "/name")[0].as_str().expect("a name")
    );
    ensure(&*provider, &LoadBalancerSpec { client_affinity: false, ..spec.clone() }).await.expect("changed");
    fake.call("interfere", json!(["PATCH", backend_service, {"logConfig": {"enable": true}}]));
    assert_fails(ensure(&*provider, &spec).await, "conditionNotMet");
    assert_eq!(ensure(&*provider, &spec).await, Ok(address));
    assert_eq!(fake.each("backendServices", "/logConfig/enable")[0], true);
    assert_eq!(fake.each("backendServices", "/sessionAffinity"), json!(["CLIENT_IP", "CLIENT_IP"]));
    assert_eq!(fake.each("endpoints", ""), json!([nodes[1].name]));
    assert_eq!(fake.each("networkEndpointGroups", "/networkEndpointType"), json!(["GCE_VM_IP"]));
    assert_eq!(fake.each("forwardingRules", "/portRange"), json!(["80-443", null]));
    assert_eq!(fake.each("firewalls", "/sourceRanges")[0], json!(["192.0.2.0/24"]));
    let clients =
        json!([{"IPProtocol": "tcp", "ports": ["80-84", "443"]}, {"IPProtocol": "udp", "ports": ["53"]}]);
    assert_eq!(
        fake.each("firewalls", "/allowed"),
        json!([clients, [{"IPProtocol": "tcp", "ports": ["31000"]}]])
    );
    assert_eq!(fake.each("healthChecks", "/httpHealthCheck/port"), json!([31000]));

    spec.source_ranges = vec!["2001:db8::/32".to_owned()];
    ensure(&*provider, &spec).await.expect("closed");
    assert_eq!(fake.each("firewalls", "/allowed/0/ports"), json!([["31000"]]), "no client is admitted");
    delete(&*provider, &spec).await;
    assert_eq!(fake.resources().await, before);
}

#[tokio::test]
async fn a_load_balancer_becomes_internal_even_if_its_other_settings_are_invalid() {
    let fake = Fake::start("gce").await;
    let provider = fake.configured("network-name = https://host/v1/projects/host/global/networks/vpc").await;
    let mut spec = service("web", &[fake.node(&*provider, json!(["b", "nodes", "projects/host"])).await]);
    let before = fake.resources().await;
    spec.ports = ports(&[("TCP", 53), ("UDP", 53)]);
    spec.annotations = pairs(&[("cloud.google.com/network-tier", "Standard")]);
    ensure(&*provider, &spec).await.expect("public");
    assert_eq!(fake.each("forwardingRules", "/networkTier"), json!(["STANDARD", "STANDARD"]));
    assert!(fake.resources().await.iter().any(|path| path.starts_with("projects/host/global/firewalls/")));

    let subnet = "networking.gke.io/internal-load-balancer-subnet";
    spec.annotations = pairs(&[
        ("cloud.google.com/load-balancer-type", "intern"),
        (subnet, "a/b"),
        ("cloud.google.com/neg", "{}"),
    ]);
    assert_fails(ensure(&*provider, &spec).await, "must be one name");
    assert_eq!(fake.each("forwardingRules", "/name"), json!([]));
    let warnings = provider.load_balancers().expect("load balancers").warnings(&spec);
    assert!(
        warnings[0].ends_with(": cloud.google.com/neg") && warnings[1].ends_with("is internal"),
        "{warnings:?}"
    );

    let global = ("networking.gke.io/internal-load-balancer-allow-global-access", "true");
    spec.annotations = pairs(&[INTERNAL, (subnet, "other"), global]);
    spec.requested_address = Some("10.0.0.77".to_owned());
    assert_eq!(ensure(&*provider, &spec).await.as_deref(), Ok("10.0.0.77"));
    assert_eq!(fake.each("forwardingRules", "/allowGlobalAccess"), json!([true, true]));
    let other = fake.call("link", json!(["projects/host/regions/europe-west1/subnetworks/other"]));
    assert_eq!(fake.each("addresses", "/subnetwork"), json!([other]));
    spec.requested_address = Some("192.0.2.1".to_owned());
    assert_fails(ensure(&*provider, &spec).await, "outside the subnetwork");
    assert_eq!(
        fake.each("forwardingRules", "/IPAddress"),
        json!(["10.0.0.77", "10.0.0.77"]),
        "it still serves"
    );
    delete(&*provider, &spec).await;
    assert_eq!(fake.resources().await, before);
}

#[tokio::test]
async fn source_ranges_apply_even_if_other_settings_are_invalid() {
    let fake = Fake::start("gce").await;
    let provider = fake.configured("").await;
    let mut spec = service("web", &[fake.node(&*provider, json!([])).await]);
    ensure(&*provider, &spec).await.expect("open");
    spec.source_ranges = vec!["192.0.2.0/24".to_owned()];
    spec.annotations = pairs(&[("cloud.google.com/network-tier", "Gold")]);
    assert_fails(ensure(&*provider, &spec).await, "Premium or Standard");
    assert_eq!(fake.each("firewalls", "/sourceRanges")[0], json!(["192.0.2.0/24"]));
}

#[tokio::test]
async fn the_users_addresses_and_resources_of_the_same_name_are_kept() {
    let fake = Fake::start("gce").await;
    let provider = fake.configured("").await;
    let reserved = json!({"address": "203.0.113.250", "addressType": "EXTERNAL", "networkTier": "STANDARD"});
    fake.call("store", json!([format!("{REGION}/addresses/users"), reserved]));
    let mut spec = service("web", &[fake.node(&*provider, json!([])).await]);
    let own = ensure(&*provider, &spec).await.expect("created");
    let other = LoadBalancerSpec { requested_address: Some(own.clone()), ..service("other", &[]) };
    assert_fails(ensure(&*provider, &other).await, "is released with the Service");
    spec.requested_address = Some(own.clone());
    assert_eq!(ensure(&*provider, &spec).await, Ok(own));
    spec.requested_address = Some("203.0.113.251".to_owned());
    assert_fails(ensure(&*provider, &spec).await, "not found: a static address 203.0.113.251");
    spec.requested_address = Some("203.0.113.250".to_owned());
    assert_eq!(ensure(&*provider, &spec).await.as_deref(), Ok("203.0.113.250"));
    spec.requested_address = None;
    spec.annotations = pairs(&[("networking.gke.io/load-balancer-ip-addresses", "users")]);
    assert_eq!(ensure(&*provider, &spec).await.as_deref(), Ok("203.0.113.250"));

    let names = fake.each("firewalls", "/name");
    let firewall = format!("projects/shop/global/firewalls/{}", names[0].as_str().expect("a name"));
    fake.call("store", json!([firewall, {"description": "the user's"}]));
    assert_fails(ensure(&*provider, &spec).await, "was not created by this cluster");
    delete(&*provider, &spec).await;
    assert_eq!(
        [fake.each("addresses", "/name"), fake.each("firewalls", "/name")],
        [json!(["users"]), json!([names[0]])]
    );
}

#[tokio::test]
async fn disks_take_their_parameters_and_move_between_nodes() {
    let fake = Fake::start("gce").await;
    let provider = fake.configured("").await;
    let volumes = provider.volumes().expect("volumes");
    let invalid = [
        (("replication-type", "regional-pd"), "replication-type: \"regional-pd\" is not supported"),
        (("provisioned-iops-on-create", "-1"), "is not a positive integer"),
        (("labels", "a"), "is not KEY=VALUE"),
        (("encrypted", "true"), "StorageClass parameter encrypted: is not supported"),
    ];
    assert_invalid_parameters(&*provider, "europe-west1-c", &invalid).await;
    let parameters = [
        ("Type", "hyperdisk-balanced"),
        ("labels", "team=a, tier=b"),
        ("provisioned-iops-on-create", "3000"),
        ("provisioned-throughput-on-create", "250Mi"),
        ("disk-encryption-kms-key", "projects/p/locations/l/keyRings/r/cryptoKeys/k"),
    ];
    let created = done(volumes.create(&volume("pvc-1", "europe-west1-c", &parameters)).await);
    assert_eq!(
        done(volumes.create(&volume("pvc-1", "europe-west1-b", &[])).await),
        created,
        "found in another zone"
    );
    let disk = &fake.each("disks", "")[0];
    assert!(
        disk["type"]
            .as_str()
            .expect("a link")
            .ends_with("/zones/europe-west1-c/diskTypes/hyperdisk-balanced")
    );
    assert_eq!([&disk["provisionedIops"], &disk["provisionedThroughput"]], [&json!("3000"), &json!("250")]);
    assert_eq!(disk["labels"], json!({"team": "a", "tier": "b"}));
    assert_eq!(disk["diskEncryptionKey"]["kmsKeyName"], parameters[4].1);

    let first = fake.node(&*provider, json!(["c"])).await;
    let second = fake.node(&*provider, json!(["c"])).await;
    let handle = created.handle.as_str();
    assert_eq!(done(volumes.attach(handle, &first).await), "/dev/disk/by-id/google-pvc-1");
    assert_fails(volumes.attach(handle, &second).await, &format!("is attached to {}", first.name));
    assert_fails(volumes.delete(handle).await, "is attached to");
    done(volumes.detach(handle, &first).await);
    // The attachment is still in progress when its pod is deleted.
    assert!(fake.faults().crash_after(1, volumes.attach(handle, &second)).await);
    done(volumes.detach(handle, &second).await);
    assert_eq!(fake.each("disks", "/users"), json!([null]));
    assert_eq!(done(volumes.resize(handle, 5).await), 10);
    let foreign = fake.add_foreign_volume().await;
    let node = fake.node(&*provider, json!([])).await;
    assert_eq!(done(volumes.attach(&foreign, &node).await), "/dev/disk/by-id/google-data");
    done(volumes.detach(&foreign, &node).await);
    assert_eq!(done(volumes.resize(&foreign, 20).await), 20);
    assert_fails(volumes.delete("projects/shop/zones/z/instances/i").await, "is not projects/");
}
