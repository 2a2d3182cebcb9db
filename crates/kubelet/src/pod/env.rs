//! A container's environment: literal values, references to ConfigMaps, Secrets and the pod's own fields, `$(NAME)` expansion, and Service
//! variables. Pure: the caller fetches the referenced objects.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, EnvVar, Pod, Service};

use super::resources;
use super::spec;
use crate::size_limit::SizeLimit;

/// The data of the ConfigMaps and Secrets that an environment refers to. `None` stands for an object that does not exist.
#[derive(Debug, Default, Clone)]
pub struct Sources {
    /// ConfigMaps by name.
    pub config_maps: BTreeMap<String, Option<BTreeMap<String, String>>>,
    /// Secrets by name.
    pub secrets: BTreeMap<String, Option<BTreeMap<String, String>>>,
}

/// The downward API's values that are not in the pod object.
#[derive(Debug, Default, Clone)]
pub struct DownwardValues {
    /// The pod's addresses.
    pub pod_ips: Vec<String>,
    /// The node's addresses.
    pub host_ips: Vec<String>,
    /// Allocatable CPU in millicores.
    pub node_milli_cpu: i64,
    /// Allocatable memory, bytes.
    pub node_memory_bytes: i64,
    /// Allocatable ephemeral storage, bytes.
    pub node_storage_bytes: i64,
}

/// The names of ConfigMaps and Secrets that a container's environment needs.
pub fn references(container: &Container) -> (Vec<String>, Vec<String>) {
    let mut config_maps = Vec::new();
    let mut secrets = Vec::new();
    for from in container.env_from.iter().flatten() {
        config_maps.extend(from.config_map_ref.as_ref().map(|reference| reference.name.clone()));
        secrets.extend(from.secret_ref.as_ref().map(|reference| reference.name.clone()));
    }
    for source in container.env.iter().flatten().filter_map(|variable| variable.value_from.as_ref()) {
        config_maps.extend(source.config_map_key_ref.as_ref().map(|reference| reference.name.clone()));
        secrets.extend(source.secret_key_ref.as_ref().map(|reference| reference.name.clone()));
    }
    (config_maps, secrets)
}

/// Builds the environment. An error is the message of a CreateContainerConfigError.
pub fn environment(
    pod: &Pod,
    container: &Container,
    sources: &Sources,
    downward_values: &DownwardValues,
    services: &[(String, String)],
) -> Result<Vec<(String, String)>, String> {
    let mut known: BTreeMap<String, String> = BTreeMap::new();
    let mut order: Vec<String> = Vec::new();
    let mut size_limit = SizeLimit::ENVIRONMENT;
    let mut set = |known: &mut BTreeMap<String, String>, name: String, value: String| {
        size_limit.take(name.len() + value.len())?;
        if known.insert(name.clone(), value).is_none() {
            order.push(name);
        }
        Ok::<(), String>(())
    };
    for (name, value) in services {
        set(&mut known, name.clone(), value.clone())?;
    }
    for from in container.env_from.iter().flatten() {
        let prefix = from.prefix.clone().unwrap_or_default();
        let (kind, name, optional, data) = if let Some(reference) = &from.config_map_ref {
            ("configmap", &reference.name, reference.optional, sources.config_maps.get(&reference.name))
        } else if let Some(reference) = &from.secret_ref {
            ("secret", &reference.name, reference.optional, sources.secrets.get(&reference.name))
        } else {
            continue;
        };
        match data.and_then(Option::as_ref) {
            Some(data) => data.iter().try_for_each(|(key, value)| set(&mut known, format!("{prefix}{key}"), value.clone()))?,
            None if optional == Some(true) => {}
            None => return Err(format!("{kind} \"{name}\" not found")),
        }
    }
    for variable in container.env.iter().flatten() {
        if let Some(value) = value(pod, container, variable, &known, sources, downward_values)? {
            set(&mut known, variable.name.clone(), value)?;
        }
    }
    Ok(order.into_iter().map(|name| (name.clone(), known.remove(&name).unwrap_or_default())).collect())
}

fn value(
    pod: &Pod,
    container: &Container,
    variable: &EnvVar,
    known: &BTreeMap<String, String>,
    sources: &Sources,
    downward_values: &DownwardValues,
) -> Result<Option<String>, String> {
    let Some(from) = &variable.value_from else {
        return expand(variable.value.as_deref().unwrap_or_default(), known, &mut { SizeLimit::ENVIRONMENT }).map(Some);
    };
    if let Some(reference) = &from.field_ref {
        return field(pod, &reference.field_path, downward_values).map(Some);
    }
    if let Some(reference) = &from.resource_field_ref {
        let target = match &reference.container_name {
            Some(name) => {
                spec::all_containers(pod).into_iter().map(|pod_container| pod_container.container).find(|other| other.name == *name)
            }
            None => Some(container.clone()),
        };
        let target = target.ok_or_else(|| "container not found".to_owned())?;
        return resource(&target, &reference.resource, reference.divisor.as_ref().map(resources::milli), downward_values).map(Some);
    }
    let (kind, name, key, optional, data) = if let Some(reference) = &from.config_map_key_ref {
        ("configmap", &reference.name, &reference.key, reference.optional, sources.config_maps.get(&reference.name))
    } else if let Some(reference) = &from.secret_key_ref {
        ("secret", &reference.name, &reference.key, reference.optional, sources.secrets.get(&reference.name))
    } else {
        return Err(format!("environment variable {}: this kind of source is not implemented", variable.name));
    };
    let found = data.and_then(Option::as_ref);
    match (found.map(|data| data.get(key)), optional) {
        (Some(Some(value)), _) => Ok(Some(value.clone())),
        (_, Some(true)) => Ok(None),
        (Some(None), _) => {
            let kind = if kind == "configmap" { "ConfigMap" } else { "Secret" };
            Err(format!("couldn't find key {key} in {kind} {}/{name}", spec::namespace(pod)))
        }
        (None, _) => Err(format!("{kind} \"{name}\" not found")),
    }
}

/// The value of a downward API `fieldPath`.
pub fn field(pod: &Pod, path: &str, downward_values: &DownwardValues) -> Result<String, String> {
    let lines = |map: &Option<BTreeMap<String, String>>| {
        map.iter().flatten().map(|(key, value)| format!("{key}={}", serde_json::Value::from(value.as_str()))).collect::<Vec<_>>().join("\n")
    };
    let entry = |map: &Option<BTreeMap<String, String>>, key: &str| {
        map.as_ref().and_then(|map| map.get(key.trim_end_matches(']').trim_matches('\'').trim_matches('"'))).cloned().unwrap_or_default()
    };
    let metadata = &pod.metadata;
    let pod_spec = pod.spec.as_ref();
    Ok(match path {
        "metadata.name" => spec::name(pod).to_owned(),
        "metadata.namespace" => spec::namespace(pod).to_owned(),
        "metadata.uid" => spec::uid(pod).to_owned(),
        "metadata.labels" => lines(&metadata.labels),
        "metadata.annotations" => lines(&metadata.annotations),
        "spec.nodeName" => pod_spec.and_then(|spec| spec.node_name.clone()).unwrap_or_default(),
        "spec.serviceAccountName" => pod_spec.and_then(|spec| spec.service_account_name.clone()).unwrap_or_default(),
        "status.hostIP" => downward_values.host_ips.first().cloned().unwrap_or_default(),
        "status.hostIPs" => downward_values.host_ips.join(","),
        "status.podIP" => downward_values.pod_ips.first().cloned().unwrap_or_default(),
        "status.podIPs" => downward_values.pod_ips.join(","),
        _ => {
            if let Some(key) = path.strip_prefix("metadata.labels[") {
                entry(&metadata.labels, key)
            } else if let Some(key) = path.strip_prefix("metadata.annotations[") {
                entry(&metadata.annotations, key)
            } else {
                return Err(format!("unsupported fieldPath: {path}"));
            }
        }
    })
}

/// A container's request or limit, divided by the divisor and rounded up. The divisor is in thousandths, and defaults to one unit.
pub fn resource(container: &Container, path: &str, divisor_milli: Option<i64>, downward_values: &DownwardValues) -> Result<String, String> {
    let (kind, name) = path.split_once('.').ok_or_else(|| format!("unsupported container resource: {path}"))?;
    let default = match name {
        "cpu" => downward_values.node_milli_cpu,
        "memory" => downward_values.node_memory_bytes.saturating_mul(1000),
        "ephemeral-storage" => downward_values.node_storage_bytes.saturating_mul(1000),
        _ => 0,
    };
    let value = match kind {
        "limits" => resources::limit(container, name).map(resources::milli).filter(|value| *value > 0).unwrap_or(default),
        "requests" => resources::request(container, name).map(resources::milli).unwrap_or_default(),
        _ => return Err(format!("unsupported container resource: {path}")),
    };
    let divisor = divisor_milli.filter(|divisor| *divisor > 0).unwrap_or(1000);
    Ok((value / divisor + i64::from(value % divisor > 0)).to_string())
}

/// Replaces `$(NAME)` by its value and `$$` by `$`. Unknown names are left as they are. The inserted values count against `size_limit`.
pub fn expand(text: &str, known: &BTreeMap<String, String>, size_limit: &mut SizeLimit) -> Result<String, String> {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find('$') {
        out.push_str(&rest[..at]);
        rest = &rest[at + 1..];
        if let Some(after) = rest.strip_prefix('$') {
            out.push('$');
            rest = after;
        } else if let Some((name, after)) = rest.strip_prefix('(').and_then(|inner| inner.split_once(')')) {
            match known.get(name) {
                Some(value) => size_limit.take(value.len()).map(|()| out.push_str(value))?,
                None => {
                    out.push_str("$(");
                    out.push_str(name);
                    out.push(')');
                }
            }
            rest = after;
        } else {
            out.push('$');
        }
    }
    out.push_str(rest);
    Ok(out)
}

/// The Service environment variables: always those of `default/kubernetes`, and with `links` those of the Services in the pod's namespace.
pub fn service_variables<'a>(services: impl Iterator<Item = &'a Service>, namespace: &str, links: bool) -> Vec<(String, String)> {
    let mut variables = BTreeMap::new();
    let mut chosen: Vec<&Service> = services
        .filter(|service| {
            let own = service.metadata.namespace.as_deref().unwrap_or_default();
            let is_api_server = own == "default" && service.metadata.name.as_deref() == Some("kubernetes");
            is_api_server || (links && own == namespace)
        })
        .collect();
    // A Service called `kubernetes` in the pod's namespace overrides the one in `default`.
    chosen.sort_by_key(|service| service.metadata.namespace.as_deref() == Some(namespace));
    for service in chosen {
        let Some(spec) = &service.spec else { continue };
        let Some(address) = spec.cluster_ip.as_deref().filter(|address| !address.is_empty() && *address != "None") else { continue };
        let Some(first) = spec.ports.iter().flatten().next() else { continue };
        let name = service.metadata.name.as_deref().unwrap_or_default().to_ascii_uppercase().replace('-', "_");
        variables.insert(format!("{name}_SERVICE_HOST"), address.to_owned());
        variables.insert(format!("{name}_SERVICE_PORT"), first.port.to_string());
        for (position, port) in spec.ports.iter().flatten().enumerate() {
            let protocol = port.protocol.clone().unwrap_or_else(|| "TCP".into());
            let url = format!("{}://{address}:{}", protocol.to_ascii_lowercase(), port.port);
            let prefix = format!("{name}_PORT_{}_{}", port.port, protocol.to_ascii_uppercase());
            if let Some(port_name) = port.name.as_deref().filter(|name| !name.is_empty()) {
                variables
                    .insert(format!("{name}_SERVICE_PORT_{}", port_name.to_ascii_uppercase().replace('-', "_")), port.port.to_string());
            }
            if position == 0 {
                variables.insert(format!("{name}_PORT"), url.clone());
            }
            variables.insert(prefix.clone(), url);
            variables.insert(format!("{prefix}_PROTO"), protocol.to_ascii_lowercase());
            variables.insert(format!("{prefix}_PORT"), port.port.to_string());
            variables.insert(format!("{prefix}_ADDR"), address.to_owned());
        }
    }
    variables.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_expand_and_doubled_dollars_do_not() {
        let known = BTreeMap::from([("A".to_owned(), "1".to_owned())]);
        for (text, expanded) in [("$(A)-$(B)", "1-$(B)"), ("$$(A)", "$(A)"), ("a$", "a$"), ("$(A", "$(A"), ("x$(A)$(A)", "x11")] {
            assert_eq!(expand(text, &known, &mut { SizeLimit::COMMAND }).as_deref(), Ok(expanded));
        }
    }

    #[test]
    fn an_environment_that_doubles_or_repeats_a_value_hits_the_size_limit() {
        let variable = |n: usize, value: String| EnvVar { name: format!("A{n}"), value: Some(value), ..Default::default() };
        let doubling = (1..28).map(|n| variable(n, format!("$(A{})", n - 1).repeat(2)));
        let repeating = (1..1000).map(|n| variable(n, "$(A0)".into()));
        for (first, rest) in [(1, doubling.collect::<Vec<_>>()), (100_000, repeating.collect())] {
            let container = Container { env: Some([vec![variable(0, "x".repeat(first))], rest].concat()), ..Default::default() };
            let made = environment(&Pod::default(), &container, &Sources::default(), &DownwardValues::default(), &[]);
            assert_eq!(made.err().as_deref(), Some("the environment exceeds the limit of 6 MiB"));
        }
    }
}
