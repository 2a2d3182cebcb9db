//! The variables by which containers find Services.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Service;

/// The Service environment variables: always those of `default/kubernetes`, and with `links` those of the Services in the pod's namespace.
pub fn service_variables<'a>(services: impl Iterator<Item = &'a Service>, namespace: &str, links: bool) -> Vec<(String, String)> {
    let (mut chosen, mut variables) = (BTreeMap::new(), BTreeMap::new());
    for service in services {
        let (Some(own_namespace), Some(name), Some(spec)) = (&service.metadata.namespace, &service.metadata.name, &service.spec) else {
            continue;
        };
        let Some(address) = spec.cluster_ip.as_deref().filter(|address| !address.is_empty() && *address != "None") else { continue };
        // A Service called `kubernetes` in the pod's namespace replaces the one in `default`.
        if links && own_namespace == namespace {
            chosen.insert(name, (address, spec));
        } else if own_namespace == "default" && name == "kubernetes" {
            chosen.entry(name).or_insert((address, spec));
        }
    }
    for (name, (address, spec)) in chosen {
        let Some(first) = spec.ports.iter().flatten().next() else { continue };
        let name = name.to_ascii_uppercase().replace('-', "_");
        let host = if address.contains(':') { format!("[{address}]") } else { address.to_owned() };
        variables.insert(format!("{name}_SERVICE_HOST"), address.to_owned());
        variables.insert(format!("{name}_SERVICE_PORT"), first.port.to_string());
        for (position, port) in spec.ports.iter().flatten().enumerate() {
            let protocol = port.protocol.clone().unwrap_or_else(|| "TCP".into());
            let url = format!("{}://{host}:{}", protocol.to_ascii_lowercase(), port.port);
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
    use serde_json::json;

    use super::*;

    #[test]
    fn links_add_the_services_of_the_namespace() {
        let services = [("n", "kubernetes", "fd00::1", 80), ("default", "kubernetes", "10.43.0.1", 443), ("n", "headless", "None", 1)];
        let services = services.map(|(namespace, name, address, port)| {
            let spec = json!({"clusterIP": address, "ports": [{"name": "a-b", "port": port}]});
            serde_json::from_value::<Service>(json!({"metadata": {"namespace": namespace, "name": name}, "spec": spec})).unwrap()
        });
        for (links, url, port) in [(false, "tcp://10.43.0.1:443", "443"), (true, "tcp://[fd00::1]:80", "80")] {
            let variables = BTreeMap::from_iter(service_variables(services.iter(), "n", links));
            assert_eq!([&variables["KUBERNETES_PORT"], &variables["KUBERNETES_SERVICE_PORT_A_B"]], [url, port]);
            assert_eq!(variables.len(), 8, "{variables:?}");
        }
    }
}
