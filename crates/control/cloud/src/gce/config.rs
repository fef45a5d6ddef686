//! Reads `gce.conf`, the INI file of Google's own cloud controller manager.

use std::path::PathBuf;

use super::identity::{GoogleIdentity, read_metadata};
use crate::environment::{Environment, SettingError, validate_endpoint};
use crate::request::HttpClient;
use crate::rest::settings::Settings;
use crate::rest::{is_name, last_segment};

/// Keys that do not concern Skiff. It always serves every zone of the region.
const WITHOUT_EFFECT: [&str; 6] = [
    "multizone",
    "regional",
    "node-instance-prefix",
    "secondary-range-name",
    "container-api-endpoint",
    "alpha-features",
];

pub(super) struct Config {
    pub(super) http: HttpClient,
    pub(super) endpoint: String,
    pub(super) identity: GoogleIdentity,
    pub(super) location: Location,
}

/// Where the cluster's resources are.
pub(super) struct Location {
    pub(super) project: String,
    /// The project of the network, its firewall rules and its routes. It differs in a Shared VPC.
    pub(super) network_project: String,
    pub(super) network_name: String,
    pub(super) subnetwork_name: Option<String>,
    pub(super) region: String,
    /// The zone of disks that have no pod yet.
    pub(super) zone: String,
    /// The network tags that firewall rules target; empty for all instances.
    pub(super) node_tags: Vec<String>,
}

impl Location {
    pub(super) fn network(&self) -> String {
        self.in_network_project(&format!("networks/{}", self.network_name))
    }

    pub(super) fn subnetwork(&self, name: &str) -> String {
        format!("projects/{}/regions/{}/subnetworks/{name}", self.network_project, self.region)
    }

    pub(super) fn in_network_project(&self, path: &str) -> String {
        format!("projects/{}/global/{path}", self.network_project)
    }

    /// The list of a kind in all zones.
    pub(super) fn aggregated(&self, kind: &str) -> String {
        format!("projects/{}/aggregated/{kind}", self.project)
    }

    pub(super) fn in_region(&self, path: &str) -> String {
        format!("projects/{}/regions/{}/{path}", self.project, self.region)
    }
}

/// `europe-west1` for `europe-west1-b`.
pub(super) fn region_of(zone: &str) -> &str {
    zone.rsplit_once('-').map_or("", |(region, _)| region)
}

impl Config {
    pub(super) async fn read(file: &str, environment: &Environment) -> Result<Self, SettingError> {
        let mut settings = parse_ini(file)?;
        let http = HttpClient::new(settings.text("ca-bundle").map(PathBuf::from).as_deref())?;

        let api = settings.text("api-endpoint");
        let api =
            validate_endpoint("api-endpoint", api.as_deref(), "https://compute.googleapis.com/compute/v1")?;
        let host = environment.var("GCE_METADATA_HOST").map(|host| format!("http://{host}"));
        let metadata = settings.text("metadata-endpoint").or(host);
        let metadata = validate_endpoint("metadata-endpoint", metadata.as_deref(), "http://169.254.169.254")?;

        // This value selects the application default credentials, which Skiff always uses.
        settings.choice("token-url", &["nil"])?;
        settings.choice("stack-type", &["IPV4"])?;
        let variable = environment.var("GOOGLE_APPLICATION_CREDENTIALS").map(str::to_owned);
        let identity = GoogleIdentity::new(settings.text("credentials-file").or(variable), &metadata)?;

        let project = settings.name("project-id")?;
        let zone = settings.name("local-zone")?;
        let mut network_project = settings.name("network-project-id")?;
        let network = name_or_url(&mut settings, "network-name", &mut network_project)?;
        let subnetwork_name = name_or_url(&mut settings, "subnetwork-name", &mut network_project)?;
        let node_tags = settings.all("node-tags");
        settings.reject_unknown(&WITHOUT_EFFECT)?;

        let project =
            configured_or_discovered(project, "project-id", &http, &metadata, "project/project-id").await?;
        let zone = configured_or_discovered(zone, "local-zone", &http, &metadata, "instance/zone").await?;
        let network_name = configured_or_discovered(
            network,
            "network-name",
            &http,
            &metadata,
            "instance/network-interfaces/0/network",
        )
        .await?;
        let network_project = network_project.unwrap_or_else(|| project.clone());

        for (key, id) in [("project-id", &project), ("network-project-id", &network_project)] {
            // Responses name projects by ID, so resources would never look as requested.
            if id.bytes().all(|byte| byte.is_ascii_digit()) {
                return Err(SettingError::new(key, "must be the project's ID, not its number"));
            }
        }
        let region = region_of(&zone).to_owned();
        if !region.contains('-') {
            return Err(SettingError::new("local-zone", "must be a zone, such as europe-west1-b"));
        }

        let location =
            Location { project, network_project, network_name, subnetwork_name, region, zone, node_tags };
        Ok(Self { http, endpoint: api, identity, location })
    }
}

/// The name in a setting that may be a URL. A URL also gives the project.
fn name_or_url(
    settings: &mut Settings,
    key: &str,
    project: &mut Option<String>,
) -> Result<Option<String>, SettingError> {
    let Some(value) = settings.text(key) else { return Ok(None) };
    let in_url = value.split('/').skip_while(|segment| *segment != "projects").nth(1);
    if !is_name(last_segment(&value)) || !in_url.is_none_or(is_name) {
        return Err(SettingError::new(key, format!("{value:?} is not a valid name or URL")));
    }

    if project.is_none() {
        *project = in_url.map(str::to_owned);
    }
    Ok(Some(last_segment(&value).to_owned()))
}

async fn configured_or_discovered(
    configured: Option<String>,
    key: &str,
    http: &HttpClient,
    metadata: &str,
    path: &str,
) -> Result<String, SettingError> {
    if let Some(value) = configured {
        return Ok(value);
    }

    let cause = match read_metadata(http, metadata, path).await {
        Ok(value) if is_name(last_segment(value.trim())) => return Ok(last_segment(value.trim()).to_owned()),
        Ok(_) => "the response is not a name".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(SettingError::new(key, format!("is not set, and the metadata server does not provide it: {cause}")))
}

fn parse_ini(file: &str) -> Result<Settings, SettingError> {
    let mut settings = Settings::default();
    for (index, line) in file.trim_start_matches('\u{feff}').lines().enumerate() {
        let mut is_quoted = false;
        let mut text = String::new();
        for letter in line.chars() {
            match letter {
                '"' => is_quoted = !is_quoted,
                '#' | ';' if !is_quoted => break,
                letter => text.push(letter),
            }
        }

        let text = text.trim();
        if text.is_empty() || text.eq_ignore_ascii_case("[global]") {
            continue;
        }

        let (key, value) = text.split_once('=').unwrap_or((text, "true"));
        if is_quoted || !key.trim().chars().all(|letter| letter.is_ascii_alphanumeric() || letter == '-') {
            // The line is not repeated, because it may hold a secret.
            return Err(SettingError::new(&format!("line {}", index + 1), "must be [global] or KEY = VALUE"));
        }
        settings.add(key.trim(), value.trim());
    }
    Ok(settings)
}
