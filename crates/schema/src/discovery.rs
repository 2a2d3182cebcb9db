//! Discovery documents, in the legacy form (`/api`, `/apis`, `/apis/GROUP/VERSION`) and the aggregated form.

use serde_json::{Value, json};

use crate::catalog::{Resource, Subresource, catalog};
use sha2::{Digest, Sha256};
use tricorn_meta::{GroupVersionKind, gvk};

/// `/api`: the versions of the core group. `address` is where the server is reached, `HOST:PORT`.
pub fn api_versions(address: &str) -> Value {
    json!({"kind": "APIVersions", "versions": ["v1"], "serverAddressByClientCIDRs": [{"clientCIDR": "0.0.0.0/0", "serverAddress": address}]})
}

/// One group, for `/apis/GROUP` and in `/apis`: its versions, the preferred one first.
pub fn api_group(group: &str, versions: &[&str]) -> Value {
    let version = |v: &&str| json!({"groupVersion": gvk::join_api_version(group, v), "version": v});
    json!({"name": group, "versions": versions.iter().map(version).collect::<Vec<_>>(), "preferredVersion": versions.first().map(version)})
}

/// `/apis`: all groups but the core group.
pub fn api_group_list(groups: &[(&str, Vec<&str>)]) -> Value {
    let named = groups.iter().filter(|(group, _)| !group.is_empty());
    json!({"kind": "APIGroupList", "apiVersion": "v1", "groups": named.map(|(group, versions)| api_group(group, versions)).collect::<Vec<_>>()})
}

/// `/apis/GROUP/VERSION`: the resources of one version of a group.
pub fn api_resource_list<'a>(group: &str, version: &str, resources: impl Iterator<Item = &'a Resource>) -> Value {
    let mut listed = Vec::new();
    for resource in resources.filter(|r| r.group == group && r.version == version) {
        listed.push(resource_entry(resource));
        listed.extend(resource.subresources.iter().map(|s| subresource_entry(resource, s)));
    }
    let mut list = json!({"kind": "APIResourceList", "groupVersion": gvk::join_api_version(group, version), "resources": listed});
    if !group.is_empty() {
        // Upstream omits `apiVersion` for the core group, for compatibility.
        list["apiVersion"] = json!("v1");
    }
    list
}

fn resource_entry(resource: &Resource) -> Value {
    let mut entry = json!({
        "name": resource.plural, "singularName": resource.singular, "namespaced": resource.namespaced, "kind": resource.kind, "verbs": resource.verbs,
    });
    if !resource.short_names.is_empty() {
        entry["shortNames"] = json!(resource.short_names);
    }
    if !resource.categories.is_empty() {
        entry["categories"] = json!(resource.categories);
    }
    // Resources that cannot be watched are not stored.
    if resource.has_verb("watch") {
        entry["storageVersionHash"] = json!(storage_version_hash(&resource.group, &resource.storage_version, &resource.kind));
    }
    entry
}

fn subresource_entry(resource: &Resource, sub: &Subresource) -> Value {
    let mut entry = json!({
        "name": format!("{}/{}", resource.plural, sub.name), "singularName": "", "namespaced": resource.namespaced,
        "kind": sub.kind.kind, "verbs": sub.verbs,
    });
    if (sub.kind.group.as_str(), sub.kind.version.as_str()) != (resource.group.as_str(), resource.version.as_str()) {
        entry["group"] = json!(sub.kind.group);
        entry["version"] = json!(sub.kind.version);
    }
    entry
}

/// A hash that changes with the storage version of a resource, computed like upstream's.
pub fn storage_version_hash(group: &str, storage_version: &str, kind: &str) -> String {
    use base64::Engine;
    // Events of both groups are stored as core Events.
    let group = if group == "events.k8s.io" { "" } else { group };
    let hash = Sha256::digest(format!("{group}/{storage_version}/{kind}"));
    base64::engine::general_purpose::STANDARD.encode(&hash[..8])
}

/// The aggregated form: all groups, or the core group alone for `/api`, with all their resources.
pub fn aggregated<'a>(groups: &[(&str, Vec<&str>)], resources: impl Iterator<Item = &'a Resource> + Clone) -> Value {
    let items: Vec<Value> = groups
        .iter()
        .map(|(group, versions)| {
            let versions: Vec<Value> = versions
                .iter()
                .map(|version| {
                    let of = resources.clone().filter(|r| r.group == *group && r.version == *version);
                    json!({"version": version, "freshness": "Current", "resources": of.map(aggregated_resource).collect::<Vec<_>>()})
                })
                .collect();
            let mut metadata = json!({});
            if !group.is_empty() {
                metadata["name"] = json!(group);
            }
            json!({"metadata": metadata, "versions": versions})
        })
        .collect();
    json!({"kind": "APIGroupDiscoveryList", "apiVersion": "apidiscovery.k8s.io/v2", "metadata": {}, "items": items})
}

fn aggregated_resource(resource: &Resource) -> Value {
    // Built-in resources omit their own group and version, and custom resources include them.
    let builtin = catalog().kind(&resource.gvk()).is_some();
    let response = |kind: &GroupVersionKind| {
        let own = builtin && (&kind.group, &kind.version) == (&resource.group, &resource.version);
        let (group, version) = if own { ("", "") } else { (kind.group.as_str(), kind.version.as_str()) };
        json!({"group": group, "version": version, "kind": kind.kind})
    };
    let below = resource.subresources.iter();
    let subresources: Vec<Value> =
        below.map(|s| json!({"subresource": s.name, "responseKind": response(&s.kind), "verbs": s.verbs})).collect();
    let mut entry = json!({
        "resource": resource.plural,
        "responseKind": response(&resource.gvk()),
        "scope": if resource.namespaced { "Namespaced" } else { "Cluster" },
        "singularResource": resource.singular,
        "verbs": resource.verbs,
    });
    for (key, words) in [("shortNames", &resource.short_names), ("categories", &resource.categories)] {
        if !words.is_empty() {
            entry[key] = json!(words);
        }
    }
    if !subresources.is_empty() {
        entry["subresources"] = json!(subresources);
    }
    entry
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn legacy_and_aggregated_discovery_agree() {
        let groups = catalog().groups();
        let all = aggregated(&groups, catalog().resources());
        let counted: usize = all["items"]
            .as_array()
            .into_iter()
            .flatten()
            .flat_map(|group| group["versions"].as_array().into_iter().flatten())
            .map(|version| version["resources"].as_array().map_or(0, Vec::len))
            .sum();
        assert_eq!(counted, catalog().resources().count());
        let apps = api_resource_list("apps", "v1", catalog().resources());
        let names: Vec<&str> = apps["resources"].as_array().into_iter().flatten().filter_map(|r| r["name"].as_str()).collect();
        assert!(names.contains(&"deployments/scale"), "{names:?}");
        assert_eq!(api_group_list(&groups)["groups"][0]["preferredVersion"]["version"], "v1");
    }

    #[test]
    fn groups_come_in_the_order_of_upstream() {
        let groups = api_group_list(&catalog().groups());
        let names: Vec<&str> = groups["groups"].as_array().into_iter().flatten().filter_map(|group| group["name"].as_str()).collect();
        let first =
            ["apiregistration.k8s.io", "apps", "events.k8s.io", "authentication.k8s.io", "authorization.k8s.io", "autoscaling", "batch"];
        let last = ["discovery.k8s.io", "flowcontrol.apiserver.k8s.io", "resource.k8s.io", "storagemigration.k8s.io"];
        assert!(names.starts_with(&first) && names.ends_with(&last), "{names:?}");
        let scaling = groups["groups"].as_array().into_iter().flatten().find(|group| group["name"] == "autoscaling");
        assert_eq!(scaling.map(|group| &group["preferredVersion"]["version"]), Some(&json!("v2")));
    }

    #[test]
    fn storage_version_hashes_match_upstream() {
        let hash = |group: &str, version: &str, name: &str| {
            let list = api_resource_list(group, version, catalog().resources());
            let found = list["resources"].as_array().into_iter().flatten().find(|resource| resource["name"] == name);
            found.and_then(|resource| resource["storageVersionHash"].as_str()).unwrap_or_default().to_owned()
        };
        assert_eq!(hash("", "v1", "pods"), "xPOwRZ+Yhw8=");
        assert_eq!(hash("events.k8s.io", "v1", "events"), "r2yiGXH7wu8=");
        assert_eq!(hash("autoscaling", "v1", "horizontalpodautoscalers"), "qwQve8ut294=");
        assert_eq!(hash("", "v1", "componentstatuses"), "");
    }

    #[test]
    fn own_groups_are_left_out_of_aggregated_kinds() {
        let of = |name: &str| catalog().resource("apps", "v1", name).map(aggregated_resource).unwrap_or_default();
        let deployments = of("deployments");
        assert_eq!(deployments["responseKind"], json!({"group": "", "version": "", "kind": "Deployment"}));
        assert_eq!(deployments["subresources"][0]["responseKind"], json!({"group": "autoscaling", "version": "v1", "kind": "Scale"}));
        assert_eq!(deployments["subresources"][1]["responseKind"], json!({"group": "", "version": "", "kind": "Deployment"}));
    }
}
