//! The `Available` condition of an APIService, computed from its Service, its endpoints and the result of a probe.
//! Pure.

use api_machinery::value_ext::ValueExt;
use serde_json::{Value, json};

/// Whether an APIService is available, with reason and message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Availability {
    pub available: bool,
    pub reason: &'static str,
    pub message: String,
}

impl Availability {
    fn unavailable(reason: &'static str, message: String) -> Availability {
        Availability { available: false, reason, message }
    }

    pub fn from_probe(response: anyhow::Result<()>) -> Availability {
        match response {
            Ok(()) => {
                Availability { available: true, reason: "Passed", message: "all checks passed".to_owned() }
            }
            Err(error) => Availability::unavailable("FailedDiscoveryCheck", error.to_string()),
        }
    }

    /// The status of a local APIService.
    pub fn local() -> Availability {
        let message = "Local APIServices are always available".to_owned();
        Availability { available: true, reason: "Local", message }
    }

    /// The conditions of an APIService with this availability; `None` if they are unchanged.
    pub fn updated_conditions(&self, api_service: &Value, now: &str) -> Option<Value> {
        let status = if self.available { "True" } else { "False" };
        let mut conditions: Vec<Value> = api_service.array_at("/status/conditions").to_vec();
        match conditions.iter_mut().find(|condition| condition["type"] == "Available") {
            Some(condition) => {
                let is_unchanged = condition["status"] == status
                    && condition["reason"] == self.reason
                    && condition["message"] == self.message.as_str();
                if is_unchanged {
                    return None;
                }
                update_condition(condition, status, self, now);
            }
            None => {
                let mut condition = json!({"type": "Available"});
                update_condition(&mut condition, status, self, now);
                conditions.push(condition);
            }
        }
        Some(conditions.into())
    }
}

/// Whether an APIService's `Available` condition is true.
pub fn is_available(api_service: &Value) -> bool {
    let mut conditions = api_service.array_at("/status/conditions").iter();
    conditions.any(|condition| condition["type"] == "Available" && condition["status"] == "True")
}

fn update_condition(condition: &mut Value, status: &str, availability: &Availability, now: &str) {
    if condition["status"] != status {
        condition["lastTransitionTime"] = now.into();
    }
    condition["status"] = status.into();
    condition["reason"] = availability.reason.into();
    condition["message"] = availability.message.as_str().into();
}

/// The reason why an APIService is unavailable, based on its Service and EndpointSlices.
pub fn of_service<'a>(
    spec: &Value,
    service: Option<&Value>,
    slices: impl Iterator<Item = &'a Value>,
) -> Option<Availability> {
    let namespace = spec.str_at("/service/namespace");
    let name = spec.str_at("/service/name");
    let port = spec["service"]["port"].as_u64().unwrap_or(443);

    let Some(service) = service else {
        let message = format!("service/{name} in {namespace:?} is not present");
        return Some(Availability::unavailable("ServiceNotFound", message));
    };
    if !matches!(service.str_at("/spec/type"), "ClusterIP" | "") {
        return None;
    }

    let mut ports = service.array_at("/spec/ports").iter();
    let Some(service_port) = ports.find(|service_port| service_port["port"] == port) else {
        let message = format!("service/{name} in {namespace:?} is not listening on port {port}");
        return Some(Availability::unavailable("ServicePortError", message));
    };

    let mut slices = slices.peekable();
    if slices.peek().is_none() {
        let message = format!("cannot find endpointslices for service/{name} in {namespace:?}");
        return Some(Availability::unavailable("EndpointsNotFound", message));
    }

    let port_name = service_port.str_field("name");
    if slices.any(|slice| has_ready_endpoint(slice, port_name)) {
        return None;
    }
    let message = format!(
        "endpointslices for service/{name} in {namespace:?} have no addresses with port name {port_name:?}"
    );
    Some(Availability::unavailable("MissingEndpoints", message))
}

fn has_ready_endpoint(slice: &Value, port_name: &str) -> bool {
    // The API defines a missing `ready` as true.
    slice.array_field("endpoints").iter().any(|endpoint| endpoint["conditions"]["ready"] != false)
        && slice
            .array_field("ports")
            .iter()
            .any(|port| port.str_field("name") == port_name && port["port"].is_u64())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reason(service: Option<Value>, slices: &[Value]) -> (&'static str, String) {
        let spec = json!({"service": {"namespace": "kube-system", "name": "metrics", "port": 443}});
        let availability = of_service(&spec, service.as_ref(), slices.iter());
        availability.map(|availability| (availability.reason, availability.message)).unwrap_or_default()
    }

    #[test]
    fn availability_follows_services_and_endpoints() {
        let service = |port: u16| {
            Some(json!({"spec": {"type": "ClusterIP", "ports": [{"name": "https", "port": port}]}}))
        };
        let slice = |port: &str, endpoints: Value| json!({"ports": [{"name": port, "port": 4443}], "endpoints": endpoints});
        let ready = json!([{"addresses": ["10.0.0.1"]}]);
        let unready = json!([{"conditions": {"ready": false}}]);
        let in_namespace = "service/metrics in \"kube-system\"";
        let table = [
            (None, vec![], "ServiceNotFound", format!("{in_namespace} is not present")),
            (service(80), vec![], "ServicePortError", format!("{in_namespace} is not listening on port 443")),
            (
                service(443),
                vec![],
                "EndpointsNotFound",
                format!("cannot find endpointslices for {in_namespace}"),
            ),
            (
                service(443),
                vec![slice("https", unready.clone()), slice("http", ready.clone())],
                "MissingEndpoints",
                format!("endpointslices for {in_namespace} have no addresses with port name \"https\""),
            ),
            (service(443), vec![slice("https", unready), slice("https", ready)], "", String::new()),
            (Some(json!({"spec": {"type": "ExternalName"}})), vec![], "", String::new()),
        ];
        for (service, slices, wanted, message) in table {
            assert_eq!(reason(service, &slices), (wanted, message));
        }
    }

    #[test]
    fn conditions_are_written_when_they_change() {
        let mut api_service = json!({"status": {"conditions": [{"type": "Other", "status": "True"}]}});
        let failed = |why: &str| Availability::from_probe(Err(anyhow::anyhow!("{why}")));
        let first = failed("no").updated_conditions(&api_service, "1").expect("new");
        assert_eq!(first[1]["lastTransitionTime"], "1");
        api_service["status"]["conditions"] = first;
        assert_eq!(failed("no").updated_conditions(&api_service, "2"), None);
        let second = failed("still no").updated_conditions(&api_service, "2").expect("another message");
        assert_eq!(
            (&second[1]["lastTransitionTime"], &second[1]["message"]),
            (&json!("1"), &json!("still no"))
        );
        let third = Availability::from_probe(Ok(())).updated_conditions(&api_service, "3").expect("better");
        let passed = json!({"type": "Available", "status": "True", "lastTransitionTime": "3", "reason": "Passed",
            "message": "all checks passed"});
        assert_eq!(third, json!([{"type": "Other", "status": "True"}, passed]));
    }
}
