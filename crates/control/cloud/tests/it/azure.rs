//! The Azure provider against its fake.

use std::time::Duration;

use cloud::provider::{LoadBalancerSpec, Progress};
use serde_json::{Value, json};

use crate::cluster::{Cluster, make, until};
use crate::contract::TestCloud;
use crate::fake::{
    Fake, assert_fails, assert_invalid_parameters, create_routes_beside, delete, done, ensure, pairs, ports,
    route, service, volume,
};
use crate::loopback::environment;

const NETWORK: &str = "/subscriptions/sub/resourceGroups/Shop/providers/Microsoft.Network";
const APPLICATION: &str =
    r#""useManagedIdentityExtension": false, "tenantId": "tenant", "aadClientId": "app""#;

/// Annotations by the part of their name after `azure-`.
fn annotate(spec: &mut LoadBalancerSpec, annotations: &[(&str, &str)]) {
    let named = |(name, value)| (format!("service.beta.kubernetes.io/azure-{name}"), value);
    spec.annotations = pairs(annotations).into_iter().map(named).collect();
}

/// The priority, access, protocol and sources of Skiff's security rules, by priority.
fn security_rules(fake: &Fake) -> Vec<String> {
    let describe = |rule: &Value| {
        let sources = rule.get("sourceAddressPrefix").unwrap_or(&rule["sourceAddressPrefixes"]);
        format!("{:>4} {} {} {sources}", rule["priority"].to_string(), rule["access"], rule["protocol"])
            .replace('"', "")
    };
    let all = fake.each("securityRules", "/properties");
    let mut rules: Vec<String> = all.as_array().expect("a list").iter().skip(1).map(describe).collect();
    rules.sort();
    rules.iter().map(|rule| rule.trim().to_owned()).collect()
}

#[tokio::test]
async fn azure_json_is_read_strictly() {
    let fake = Fake::start("azure").await;
    let usual = r#""cloud": "AzurePublicCloud", "aadClientId": "msi", "aadClientSecret": "msi", "SubscriptionID": "sub",
        "resourceGroup": "Shop", "location": "West Europe", "vmType": "standard", "loadBalancerSku": "Standard",
        "vnetResourceGroup": "", "cloudProviderBackoff": true, "cloudProviderRateLimitQPS": 3, "aadClientCertPath": "",
        "useInstanceMetadata": true, "tags": "a=b", "tagsMap": {"c": "d,e"}, "serviceGatewayEnabled": false"#;
    let provider = fake.configured(usual).await;
    done(provider.volumes().expect("volumes").create(&volume("pvc-1", "0", &[])).await);
    assert_eq!(
        [fake.each("disks", "/tags/a"), fake.each("disks", "/tags/c")],
        [json!(["b"]), json!(["d,e"])]
    );
    assert!(fake.configured(r#""routeTableName": """#).await.routes().is_none());
    for (fields, expected) in [
        (r#""vnetName": """#, "vnetName: is required"),
        (r#""vnetname2": "a""#, "vnetname2: is not supported"),
        (r#""aadClientCertPath": "/a""#, "aadClientCertPath: is not supported"),
        (r#""cloud": "AzureStackCloud""#, "cloud: "),
        (r#""loadBalancerSku": "basic""#, "loadBalancerSku: "),
        (r#""resourceGroup": "a/b""#, "is not a valid name"),
        (
            r#""instanceMetadataEndpoint": "http://127.0.0.1:1""#,
            "subscriptionId: is not set, and the instance metadata",
        ),
        (APPLICATION, "aadClientSecret: is required"),
    ] {
        assert_fails(fake.try_provider(fields, &environment(&[])).await, expected);
    }
}

#[tokio::test]
async fn every_identity_gets_a_token() {
    let fake = Fake::start("azure").await;
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("token");
    let federated = [
        ("AZURE_FEDERATED_TOKEN_FILE", path.to_str().expect("text")),
        ("AZURE_CLIENT_ID", "app"),
        ("AZURE_TENANT_ID", "tenant"),
    ];
    let cases: [(String, &[(&str, &str)], _); 5] = [
        (r#""userAssignedIdentityID": "id""#.to_owned(), &[], ["managed client_id=id"; 2]),
        (r#""userAssignedIdentityID": "/a/b""#.to_owned(), &[], ["managed msi_res_id=/a/b"; 2]),
        (format!(r#"{APPLICATION}, "aadClientSecret": "s3cret&=+""#), &[], ["secret"; 2]),
        (APPLICATION.to_owned(), &[("AZURE_CLIENT_SECRET", "s3cret&=+")], ["secret"; 2]),
        (String::new(), &federated, ["federated first", "federated second"]),
    ];
    for (fields, variables, expected) in cases {
        let provider = fake.try_provider(&fields, &environment(variables)).await.expect("a provider");
        for token in ["first\n", "second"] {
            std::fs::write(&path, token).expect("written");
            fake.call("revoke_tokens", json!([]));
            provider.routes().expect("routes").list().await.expect("authenticated");
        }
        assert_eq!(fake.call("take", json!(["grants"])), json!(expected));
    }
    let wrong = fake.configured(&format!(r#"{APPLICATION}, "aadClientSecret": "hunter2""#)).await;
    let error = wrong.routes().expect("routes").list().await.expect_err("refused").to_string();
    assert!(
        error.starts_with("invalid or expired credentials") && error.contains("AADSTS7000215"),
        "{error}"
    );
    assert!(!error.contains("hunter2"));
}

#[tokio::test]
async fn machines_are_described_and_routed_to() {
    let fake = Fake::start("azure").await;
    let provider = fake.configured("").await;
    let single = fake.node(&*provider, json!([""])).await;
    let member = fake.node(&*provider, json!(["3", true])).await;
    for (node, path, zone, size) in [
        (&single, "virtualMachines/node-", "2", "Standard_D2s_v3"),
        (&member, "virtualMachineScaleSets/pool/virtualMachines/", "westeurope-3", "Standard_D4s_v5"),
    ] {
        let metadata = provider.instances().expect("instances").metadata(node).await.expect("found");
        let number = node.name.trim_start_matches("node-");
        let id = format!(
            "azure:///subscriptions/sub/resourceGroups/shop/providers/Microsoft.Compute/{path}{number}"
        );
        assert_eq!([metadata.provider_id, metadata.zone, metadata.instance_type], [id.as_str(), zone, size]);
        let addresses: Vec<String> =
            metadata.addresses.iter().map(|(kind, address)| format!("{kind} {address}")).collect();
        assert_eq!(
            addresses,
            [format!("InternalIP 10.1.0.{number}"), format!("ExternalIP 198.51.100.{number}")]
        );
    }

    let routes = provider.routes().expect("routes");
    create_routes_beside(&*provider, ("default", "0.0.0.0/0"), [&single, &member]).await;
    assert_eq!(routes.list().await, Ok(vec![route(&single, "10.42.1.0/24"), route(&member, "10.42.2.0/24")]));
    assert_eq!(fake.each("routes", "/name")[0], "default");
    let interface = format!("{NETWORK}/networkInterfaces/{}", single.name);
    fake.call("store", json!([interface, {"properties": {"enableIPForwarding": false}}]));
    assert_fails(routes.create(&route(&single, "10.42.3.0/24")).await, "enable its IP forwarding");
    fake.remove_instance(&single).await;
    assert!(routes.list().await.expect("routes")[0].blackhole);
}

#[tokio::test]
async fn services_share_a_load_balancer_with_each_other_and_with_the_user() {
    let fake = Fake::start("azure").await;
    let provider = fake.configured("").await;
    let nodes = [fake.node(&*provider, json!([])).await, fake.node(&*provider, json!(["2", true])).await];
    let mut web = service("web", &nodes);
    let mut dns = service("dns", &nodes);
    dns.ports = ports(&[("TCP", 80), ("UDP", 53)]);
    let (address, other) = tokio::join!(ensure(&*provider, &web), ensure(&*provider, &dns));
    assert_ne!(address.clone().expect("created"), other.expect("created"));
    assert_eq!(fake.each("loadBalancingRules", "/properties/enableFloatingIP"), json!([true, true, true]));
    assert_eq!(fake.each("probes", "/properties/port"), json!([10256, 10256]));
    let members = || {
        fake.each("backendAddressPools", "/properties/loadBalancerBackendAddresses")[0]
            .as_array()
            .map(Vec::len)
    };
    assert_eq!(members(), Some(2));
    delete(&*provider, &dns).await;
    assert_eq!(members(), Some(2));

    // The user adds a probe between Skiff's read and its write.
    let mut probes = fake.each("probes", "");
    probes
        .as_array_mut()
        .expect("a list")
        .push(json!({"name": "users", "properties": {"port": 22, "protocol": "Tcp"}}));
    let balancer = format!("{NETWORK}/loadBalancers/skiff-test");
    fake.call("interfere", json!(["PUT", balancer, {"properties": {"probes": probes}}]));
    (web.client_affinity, web.health_check_port) = (true, Some(31000));
    annotate(
        &mut web,
        &[("load-balancer-tcp-idle-timeout", "30"), ("load-balancer-disable-tcp-reset", "true")],
    );
    fake.remove_instance(&nodes[0]).await;
    assert_eq!(ensure(&*provider, &web).await, address);
    assert_eq!((fake.each("probes", "/properties/port"), members()), (json!([22, 31000]), Some(1)));
    let rule = &fake.each("loadBalancingRules", "/properties")[0];
    assert_eq!(
        json!([rule["loadDistribution"], rule["idleTimeoutInMinutes"], rule["enableTcpReset"]]),
        json!(["SourceIP", 30, false])
    );
    delete(&*provider, &web).await;
    assert_eq!(fake.each("probes", "/name"), json!(["users"]));
    assert_eq!(
        [fake.each("backendAddressPools", "/name"), fake.each("securityRules", "/name")],
        [json!([]), json!(["ssh"])]
    );

    // Without the tag it is the user's: used only if the user names it, and never deleted.
    fake.call("store", json!([balancer, {"tags": null, "properties": {"probes": []}}]));
    assert_fails(ensure(&*provider, &web).await, "was not created by this cluster");
    let named = fake.configured(r#""loadBalancerName": "skiff-test""#).await;
    ensure(&*named, &web).await.expect("shared");
    delete(&*named, &web).await;
    assert_eq!(fake.each("loadBalancers", "/properties/frontendIPConfigurations"), json!([[]]));
}

#[tokio::test]
async fn security_rules_admit_only_the_services_clients() {
    let fake = Fake::start("azure").await;
    let provider = fake.configured("").await;
    let mut spec = service("web", &[]);
    let address = ensure(&*provider, &spec).await.expect("created");
    assert_eq!(security_rules(&fake), ["501 Allow Tcp Internet"]);
    assert_eq!(fake.each("securityRules", "/properties/destinationAddressPrefix"), json!([null, address]));
    spec.source_ranges = vec!["192.0.2.7/24".to_owned()];
    spec.ports = ports(&[("UDP", 53)]);
    ensure(&*provider, &spec).await.expect("restricted");
    assert_eq!(security_rules(&fake), ["502 Allow Udp [192.0.2.0/24]", "4095 Deny Udp *"]);
    spec.source_ranges = vec!["nonsense".to_owned()];
    annotate(&mut spec, &[("load-balancer-tcp-idle-timeout", "long")]);
    ensure(&*provider, &spec).await.expect_err("it is closed all the same");
    assert_eq!(security_rules(&fake), ["4095 Deny Udp *"]);
    spec.source_ranges.clear();
    annotate(
        &mut spec,
        &[
            ("allowed-ip-ranges", "10.0.0.0/8, x"),
            ("allowed-service-tags", "AzureFrontDoor.Backend"),
            ("pls-create", "true"),
        ],
    );
    ensure(&*provider, &spec).await.expect("restricted");
    let expected = ["501 Allow Udp AzureFrontDoor.Backend", "502 Allow Udp [10.0.0.0/8]", "4095 Deny Udp *"];
    assert_eq!(security_rules(&fake), expected);
    let warnings = provider.load_balancers().expect("load balancers").warnings(&spec);
    assert!(
        warnings[0].contains("\"x\"")
            && warnings[1].ends_with(": service.beta.kubernetes.io/azure-pls-create"),
        "{warnings:?}"
    );
    assert_fails(
        ensure(&*fake.configured(r#""securityGroupName": """#).await, &spec).await,
        "needs securityGroupName",
    );
    assert_eq!(fake.each("loadBalancers", "/name"), json!([]), "what cannot be restricted is not served");
}

#[tokio::test]
async fn a_port_without_a_rule_is_not_published() {
    let fake = Fake::start("azure").await;
    let provider = fake.configured("").await;
    let mut spec = service("web", &[]);
    spec.ports = ports(&[("TCP", 80), ("UDP", 53)]);
    ensure(&*provider, &spec).await.expect("created");
    spec.annotations = pairs(&[("service.beta.kubernetes.io/port_53_no_lb_rule", "true")]);
    ensure(&*provider, &spec).await.expect("narrowed");
    assert_eq!(security_rules(&fake), ["501 Allow Tcp Internet"]);
    let rules = fake.each("loadBalancers", "/properties/loadBalancingRules");
    assert_eq!(rules[0].as_array().map(Vec::len), Some(1), "{rules}");
    assert_eq!(provider.load_balancers().expect("load balancers").warnings(&spec), [""; 0]);
}

#[tokio::test]
async fn requested_addresses_are_used_and_only_own_ones_deleted() {
    let fake = Fake::start("azure").await;
    let provider = fake.configured("").await;
    let users = format!("{NETWORK}/publicIPAddresses/users").replace("Shop", "Addresses");
    fake.call("store", json!([users, {"properties": {"ipAddress": "203.0.113.250"}}]));
    let before = fake.resources().await;
    let mut spec = service("web", &[]);
    let own = ensure(&*provider, &spec).await.expect("created");
    annotate(&mut spec, &[("dns-label-name", "shop")]);
    assert_eq!(ensure(&*provider, &spec).await, Ok(own.clone()));
    assert_eq!(
        fake.each("publicIPAddresses", "/properties/dnsSettings/domainNameLabel"),
        json!([null, "shop"])
    );
    let other = LoadBalancerSpec { requested_address: Some(own), ..service("other", &[]) };
    assert_fails(ensure(&*provider, &other).await, "is deleted with the Service");
    annotate(&mut spec, &[("pip-name", "users")]);
    assert_fails(ensure(&*provider, &spec).await, "not found: users in");
    for by in [("pip-name", "users"), ("load-balancer-ipv4", "203.0.113.250")] {
        annotate(&mut spec, &[by, ("load-balancer-resource-group", "Addresses")]);
        assert_eq!(ensure(&*provider, &spec).await.as_deref(), Ok("203.0.113.250"));
        assert_eq!(fake.each("publicIPAddresses", "/name"), json!(["users"]));
    }

    annotate(&mut spec, &[("load-balancer-internal", "yes"), ("load-balancer-tcp-idle-timeout", "1")]);
    assert_fails(ensure(&*provider, &spec).await, "must be 4 to 100 minutes");
    assert_eq!(fake.each("loadBalancers", "/name"), json!([]), "it does not stay public");
    annotate(&mut spec, &[("load-balancer-internal", "true")]);
    let dynamic = ensure(&*provider, &spec).await.expect("internal");
    spec.ports = ports(&[("TCP", 443)]);
    assert_eq!(ensure(&*provider, &spec).await, Ok(dynamic));
    annotate(&mut spec, &[("load-balancer-internal", "true"), ("load-balancer-internal-subnet", "other")]);
    spec.requested_address = Some("10.0.0.77".to_owned());
    assert_eq!(ensure(&*provider, &spec).await.as_deref(), Ok("10.0.0.77"));
    let subnets = fake.each("frontendIPConfigurations", "/properties/subnet/id");
    assert_eq!(subnets, json!([format!("{NETWORK}/virtualNetworks/vnet/subnets/other")]));
    delete(&*provider, &spec).await;
    assert_eq!(fake.resources().await, before);
}

#[tokio::test]
async fn disks_take_their_parameters() {
    let fake = Fake::start("azure").await;
    let provider = fake.configured("").await;
    let volumes = provider.volumes().expect("volumes");
    let invalid = [
        (("skuName", "Fast"), "skuName: \"Fast\" is not supported"),
        (("tags", "Skiff-Cluster=other"), "are reserved"),
        (("maxShares", "2"), "StorageClass parameter maxShares: is not supported"),
    ];
    assert_invalid_parameters(&*provider, "westeurope-1", &invalid).await;
    let parameters = [
        ("skuname", "premiumv2_lrs"),
        ("DiskIOPSReadWrite", "4000"),
        ("DiskMBpsReadWrite", "200"),
        ("diskEncryptionSetID", "/set"),
        ("networkAccessPolicy", "DenyAll"),
        ("publicNetworkAccess", "Disabled"),
        ("tags", "team=a"),
    ];
    fake.call("fail_operation", json!([0, "InternalOperationError", "as told"]));
    let spec = volume("pvc-1", "westeurope-2", &parameters);
    assert_fails(volumes.create(&spec).await, "as told");
    assert_fails(volumes.create(&spec).await, "the creation of disk pvc-1 failed");
    assert_eq!(done(volumes.create(&spec).await).zone, "westeurope-2");
    let disk = &fake.each("disks", "")[0];
    assert_eq!(
        json!([disk["sku"]["name"], disk["zones"], disk["tags"]["team"]]),
        json!(["PremiumV2_LRS", ["2"], "a"])
    );
    let expected = json!({
        "creationData": {"createOption": "Empty"}, "diskSizeGB": 10, "diskIOPSReadWrite": 4000, "diskMBpsReadWrite": 200,
        "encryption": {"diskEncryptionSetId": "/set", "type": "EncryptionAtRestWithCustomerKey"},
        "networkAccessPolicy": "DenyAll", "publicNetworkAccess": "Disabled", "provisioningState": "Succeeded",
    });
    assert_eq!(disk["properties"], expected);
    for anywhere in
        [volume("pvc-2", "westeurope-1", &[("skuName", "Premium_ZRS")]), volume("pvc-3", "0", &[])]
    {
        assert_eq!(done(volumes.create(&anywhere).await).zone, "");
    }
}

#[tokio::test]
async fn attaching_keeps_the_other_disks_of_a_machine() {
    let fake = Fake::start("azure").await;
    let provider = fake.configured("").await;
    let volumes = provider.volumes().expect("volumes");
    let single = fake.node(&*provider, json!([])).await;
    let member = fake.node(&*provider, json!(["1", true])).await;
    let handle =
        done(volumes.create(&volume("pvc-1", "westeurope-1", &[("cachingMode", "ReadOnly")])).await).handle;
    let foreign = fake.add_foreign_volume().await;
    // The user attaches a disk between Skiff's read and its write.
    let users = json!([{"lun": 0, "createOption": "Attach", "managedDisk": {"id": foreign}}]);
    let change = json!({"properties": {"storageProfile": {"dataDisks": users}}});
    fake.call("interfere", json!(["PATCH", fake.each("virtualMachines", "/id")[0], change]));
    assert_eq!(volumes.attach(&handle, &single).await, Ok(Progress::Pending));
    fake.call("fail_operation", json!([0, "InternalOperationError", "as told"]));
    assert_fails(volumes.attach(&handle, &single).await, "as told");
    assert_eq!(done(volumes.attach(&handle, &single).await), "/dev/disk/azure/scsi1/lun1");
    let data_disks = |pointer: &str| {
        fake.each("virtualMachines", &format!("/properties/storageProfile/dataDisks{pointer}"))
    };
    assert_eq!(data_disks("/1/caching")[0], "ReadOnly");
    assert_fails(volumes.attach(&handle, &member).await, &format!("is attached to {}", single.name));
    assert_fails(volumes.delete(&handle).await, "is attached to");
    assert_eq!(done(volumes.attach(&foreign, &single).await), "/dev/disk/azure/scsi1/lun0");
    assert_eq!(done(volumes.resize(&foreign, 20).await), 20);
    done(volumes.detach(&handle, &single).await);
    assert_eq!(done(volumes.attach(&handle, &member).await), "/dev/disk/azure/scsi1/lun0");
    done(volumes.detach(&handle, &member).await);
    assert_eq!(data_disks(""), json!([users, []]));
}

#[tokio::test]
async fn a_node_that_is_not_ready_leaves_most_reads_of_its_vm_for_detaching() {
    let fake = Fake::start("azure").await;
    let provider = fake.configured("").await;
    let node = fake.node(&*provider, json!([])).await;
    fake.stop_instance(&node).await;
    fake.call("take", json!(["log"]));

    let started = tokio::time::Instant::now();
    let cluster = Cluster::start(provider).await;
    make(
        &cluster.nodes(),
        json!({"metadata": {"name": node.name}, "spec": {"providerID": node.provider_id}}),
    )
    .await;
    until(&cluster.nodes(), "tainted", |nodes| json!(nodes).to_string().contains("kubernetes.io/shutdown"))
        .await;
    // Ten periods of this cluster's node monitor.
    tokio::time::sleep(Duration::from_secs(2)).await;
    cluster.stop().await;

    let log: Vec<String> = serde_json::from_value(fake.call("take", json!(["log"]))).expect("a list");
    let reads = log.iter().filter(|line| line.contains("/virtualMachines/")).count() as u64;
    // Both node controllers read it for the new Node, and again after a change or a conflict.
    let allowed = 8 + started.elapsed().as_secs() / 5;
    assert!((1..=allowed).contains(&reads), "{log:?}");
}
