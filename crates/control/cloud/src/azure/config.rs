//! Reads `azure.json`, the configuration file of Azure's own cloud controller manager and disk driver.

use std::path::PathBuf;

use api_machinery::decode::yaml;
use api_machinery::value_ext::ValueExt;
use serde_json::{Map, Value};

use super::identity::{AzureIdentity, METADATA_HEADER};
use crate::environment::{Environment, SettingError, validate_endpoint};
use crate::request::HttpClient;
use crate::rest::settings::Settings;
use crate::rest::token::fetch;

struct Cloud {
    name: &'static str,
    resource_manager: &'static str,
    /// The endpoint that issues tokens.
    authority: &'static str,
}

/// The first one is the default.
const CLOUDS: [Cloud; 3] = [
    Cloud {
        name: "AzurePublicCloud",
        resource_manager: "https://management.azure.com",
        authority: "https://login.microsoftonline.com",
    },
    Cloud {
        name: "AzureChinaCloud",
        resource_manager: "https://management.chinacloudapi.cn",
        authority: "https://login.chinacloudapi.cn",
    },
    Cloud {
        name: "AzureUSGovernmentCloud",
        resource_manager: "https://management.usgovcloudapi.net",
        authority: "https://login.microsoftonline.us",
    },
];
/// Parts of the keys that only tune Azure's own manager.
const WITHOUT_EFFECT: [&str; 16] = [
    "backoff",
    "ratelimit",
    "cachettl",
    "intervalinseconds",
    "batchsize",
    "useragent",
    "useinstancemetadata",
    "cloudconfigtype",
    "primaryavailabilitysetname",
    "primaryscalesetname",
    "availabilitysetnodes",
    "vmssflexnodes",
    "excludemasterfromstandardlb",
    "maximumloadbalancerrulecount",
    "loadbalancerbackendpoolconfigurationtype",
    "healthprobemode",
];
/// The longest name that leaves room for `-internal`.
const MAX_LOAD_BALANCER_NAME: usize = 71;

pub(super) struct Config {
    pub(super) http: HttpClient,
    pub(super) endpoint: String,
    pub(super) identity: AzureIdentity,
    pub(super) layout: Layout,
}

/// Where the cluster's resources are. All but the first two are resource IDs.
pub(super) struct Layout {
    pub(super) subscription: String,
    pub(super) location: String,
    pub(super) group: String,
    pub(super) network: String,
    pub(super) subnet: Option<String>,
    pub(super) security_group: Option<String>,
    pub(super) route_table: Option<String>,
    /// The public load balancer. The internal one's name adds `-internal`.
    pub(super) load_balancer: String,
    /// Whether the user has named the load balancers, which may then be the user's own.
    pub(super) is_load_balancer_named: bool,
    pub(super) has_scale_sets: bool,
    pub(super) disable_outbound_snat: bool,
    /// The user's tags for new resources.
    pub(super) tags: Map<String, Value>,
}

pub(super) fn group_id(subscription: &str, group: &str) -> String {
    format!("/subscriptions/{subscription}/resourceGroups/{group}")
}

impl Config {
    pub(super) async fn read(
        file: &str,
        cluster: &str,
        environment: &Environment,
    ) -> Result<Self, SettingError> {
        let (mut settings, tags) = parse(file)?;
        let http = HttpClient::new(settings.text("caBundle").map(PathBuf::from).as_deref())?;

        let cloud_name = settings.choice("cloud", &CLOUDS.map(|cloud| cloud.name))?;
        let cloud = CLOUDS.iter().find(|cloud| Some(cloud.name) == cloud_name).unwrap_or(&CLOUDS[0]);
        let audience = cloud.resource_manager;
        let default_authority = environment.var("AZURE_AUTHORITY_HOST").unwrap_or(cloud.authority);

        let mut url = |key, default| validate_endpoint(key, settings.text(key).as_deref(), default);
        let api = url("resourceManagerEndpoint", audience)?;
        let authority = url("activeDirectoryEndpoint", default_authority)?;
        let metadata = url("instanceMetadataEndpoint", "http://169.254.169.254")?;
        let identity = AzureIdentity::read(&mut settings, environment, audience, &authority, &metadata)?;

        let mut instance = Value::Null;
        for (key, field) in [
            ("subscriptionId", "/subscriptionId"),
            ("resourceGroup", "/resourceGroupName"),
            ("location", "/location"),
        ] {
            let configured = settings.text(key);
            if configured.is_none() && instance.is_null() {
                instance = read_instance(&http, &metadata, key).await?;
            }
            settings.add(key, configured.as_deref().unwrap_or(instance.str_at(field)));
        }

        let layout = Layout::read(&mut settings, cluster, tags)?;
        settings.reject_unknown(&WITHOUT_EFFECT)?;
        Ok(Self { http, endpoint: api, identity, layout })
    }
}

impl Layout {
    fn read(
        settings: &mut Settings,
        cluster: &str,
        mut tags: Map<String, Value>,
    ) -> Result<Self, SettingError> {
        let subscription = settings.required_name("subscriptionId")?;
        let group = settings.required_name("resourceGroup")?;
        let location =
            settings.text("location").ok_or_else(|| SettingError::new("location", "is required"))?;

        let named = settings.name("loadBalancerName")?;
        let name = named.clone().unwrap_or_else(|| format!("skiff-{cluster}"));
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        if name.len() > MAX_LOAD_BALANCER_NAME || !name.bytes().all(is_allowed) {
            return Err(SettingError::new(
                "loadBalancerName",
                format!("{name:?} is not valid: set it, or --cluster-name"),
            ));
        }
        settings.add("loadBalancerName", &name);

        let mut resource = |key: &str, kind: &str| -> Result<Option<String>, SettingError> {
            let own_group = settings.name(&format!("{key}ResourceGroup"))?;
            let group = group_id(&subscription, own_group.as_deref().unwrap_or(&group));
            let name = settings.name(&format!("{key}Name"))?;
            Ok(name.map(|name| format!("{group}/providers/Microsoft.Network/{kind}/{name}")))
        };
        let network = resource("vnet", "virtualNetworks")?
            .ok_or_else(|| SettingError::new("vnetName", "is required"))?;
        let security_group = resource("securityGroup", "networkSecurityGroups")?;
        let route_table = resource("routeTable", "routeTables")?;
        let load_balancer = resource("loadBalancer", "loadBalancers")?.unwrap_or_default();

        settings.choice("loadBalancerSku", &["standard"])?;
        for (key, value) in settings.pairs("tags")? {
            tags.entry(key).or_insert(value);
        }

        Ok(Self {
            location: location.to_ascii_lowercase().replace(' ', ""),
            group: group_id(&subscription, &group),
            subnet: settings.name("subnetName")?.map(|name| format!("{network}/subnets/{name}")),
            is_load_balancer_named: named.is_some(),
            has_scale_sets: settings.choice("vmType", &["standard", "vmss", "vmssflex"])? != Some("standard"),
            disable_outbound_snat: settings.flag("disableOutboundSNAT")?,
            subscription,
            network,
            security_group,
            route_table,
            load_balancer,
            tags,
        })
    }
}

/// The settings, and `tagsMap`. Generated files list many keys that are false, zero or empty, which count as unset.
fn parse(file: &str) -> Result<(Settings, Map<String, Value>), SettingError> {
    // JSON may be indented with tabs, which YAML forbids.
    let document = serde_json::from_str::<Value>(file).or_else(|_| yaml::from_str(file));
    let fields = match document.map_err(|error| SettingError::new("azure.json", error))? {
        Value::Object(fields) => fields,
        Value::Null => Map::new(),
        _ => return Err(SettingError::new("azure.json", "must be an object")),
    };

    let mut settings = Settings::default();
    let mut tags = Map::new();
    for (key, value) in fields {
        match value {
            Value::Object(map) if key.eq_ignore_ascii_case("tagsMap") => tags = map,
            Value::String(text) => settings.add(&key, &text),
            other if ["null", "false", "0", "[]", "{}"].contains(&other.to_string().as_str()) => {}
            other => settings.add(&key, &other.to_string()),
        }
    }
    Ok((settings, tags))
}

/// The metadata of the instance that the manager runs on.
async fn read_instance(http: &HttpClient, metadata: &str, key: &str) -> Result<Value, SettingError> {
    let url = format!("{metadata}/metadata/instance/compute?api-version=2021-02-01");
    let unavailable = |cause: &dyn std::fmt::Display| {
        SettingError::new(
            key,
            format!("is not set, and the instance metadata service does not provide it: {cause}"),
        )
    };

    let text = fetch(http, &url, &[METADATA_HEADER], None).await.map_err(|error| unavailable(&error))?;
    serde_json::from_str(&text).map_err(|error| unavailable(&error))
}
