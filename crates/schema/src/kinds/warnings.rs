//! Warnings for accepted objects that use deprecated features or are probably mistaken. The texts are upstream's, and are sent in `Warning`
//! headers.

mod addresses;
mod formats;
mod paths;
mod pods;
mod volumes;

use std::collections::HashSet;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use tricorn_meta::json::list;
use tricorn_meta::{FieldPath, names};

use super::pod::legacy_app_armor_annotations;
use super::service::is_headless;
use crate::validation::metadata::is_unqualified;
use crate::validation::{Field, semantic_eq};

/// The warnings collected so far.
type Warnings = Vec<String>;

/// Warnings for a custom resource: one for each newly added finalizer without a domain, which built-in kinds would reject.
pub fn custom_resource_warnings(new: &Value, old: Option<&Value>) -> Vec<String> {
    fn unqualified(object: &Value) -> impl Iterator<Item = &str> {
        list(object, "metadata.finalizers").iter().filter_map(Value::as_str).filter(|name| is_unqualified(name))
    }
    let had: HashSet<&str> = old.into_iter().flat_map(unqualified).collect();
    let message = |name: &str| {
        let path = if name.contains('.') { " including a path (/)" } else { "" };
        format!(
            "metadata.finalizers: {name:?}: prefer a domain-qualified finalizer name{path} to avoid accidental conflicts with other finalizer writers"
        )
    };
    unqualified(new).filter(|name| !had.contains(name)).map(message).collect()
}

/// Warnings for a create (`old` is `None`) or an update of the main resource. The objects are defaulted and prepared.
pub fn warnings(group: &str, kind: &str, new: &Value, old: Option<&Value>) -> Vec<String> {
    let mut warnings = Warnings::new();
    let (object, previous) = (Field::root(new), old.map(Field::root));
    match (group, kind) {
        ("apps", _) | ("batch", _) | ("", "ReplicationController" | "PodTemplate" | "Pod") => {
            warn_workload(kind, &object, previous.as_ref(), &mut warnings)
        }
        ("", "Service") => warn_service(&object, &mut warnings),
        ("", "ServiceAccount") => warn_deprecated_annotations(&object, SERVICE_ACCOUNT_ANNOTATIONS, &mut warnings),
        ("", "Secret") if object.get("type").text() == "kubernetes.io/tls" => {
            let read = |key: &str| STANDARD.decode(object.get("data").get(key).text()).unwrap_or_default();
            warnings.extend(tricorn_pki::key_pair_error(&read("tls.crt"), &read("tls.key")));
        }
        ("", "Node") => warn_node(&object.get("spec"), &mut warnings),
        ("", "PersistentVolume") => volumes::warn_persistent(&object, &mut warnings),
        ("", "PersistentVolumeClaim") => {
            warn_deprecated_annotations(&object, volumes::CLASS_ANNOTATIONS, &mut warnings);
            volumes::warn_claim(&object.get("spec"), &mut warnings);
        }
        ("", "Endpoints") => {
            let subsets = object.get("subsets").items().flat_map(|s| ["addresses", "notReadyAddresses"].map(|key| s.get(key)));
            subsets.flat_map(|list| list.items()).for_each(|item| addresses::warn_ip(&item.get("ip"), &mut warnings));
        }
        ("discovery.k8s.io", "EndpointSlice") if object.get("addressType").text() == "FQDN" && old.is_none() => {
            warnings.push("spec.addressType: FQDN endpoints are deprecated".to_owned());
        }
        ("discovery.k8s.io", "EndpointSlice") if matches!(object.get("addressType").text(), "IPv4" | "IPv6") => {
            let items = object.get("endpoints").items().flat_map(|endpoint| endpoint.get("addresses").items());
            items.for_each(|item| addresses::warn_ip(&item, &mut warnings));
        }
        ("networking.k8s.io", "NetworkPolicy") => warn_policy(&object.get("spec"), &mut warnings),
        ("networking.k8s.io", "Ingress") if old.is_none() => {
            const CLASS: &str = "kubernetes.io/ingress.class";
            if object.at("metadata.annotations").value.get(CLASS).is_some() {
                warnings.push(format!("annotation {CLASS:?} is deprecated, please use 'spec.ingressClassName' instead"));
            }
        }
        ("admissionregistration.k8s.io", _) => {
            object
                .get("webhooks")
                .items()
                .flat_map(|webhook| webhook.get("rules").items())
                .for_each(|rule| warn_reviews(&rule, &mut warnings));
        }
        ("apiextensions.k8s.io", _) => {
            let versions = object.at("spec.versions");
            versions.items().for_each(|version| formats::warn_schema(version.at("schema.openAPIV3Schema").value, &mut warnings));
        }
        // Upstream formats deprecated node labels differently for each of these three kinds.
        ("node.k8s.io", "RuntimeClass") => {
            let labels = object.at("scheduling.nodeSelector");
            labels
                .entries()
                .filter_map(|(key, _)| pods::label_deprecation(key))
                .for_each(|message| add_warning(&labels.path, message, &mut warnings));
        }
        ("resource.k8s.io", "ResourceSlice") if object.at("spec.driver").text().contains(char::is_uppercase) => {
            let driver = object.at("spec.driver");
            let message = format!("driver names should be lowercase; {:?} contains uppercase characters", driver.text());
            add_warning(&driver.path, &message, &mut warnings);
        }
        ("storage.k8s.io", "StorageClass") => {
            let terms = object.get("allowedTopologies").items().flat_map(|term| term.get("matchLabelExpressions").items());
            let keys = terms.map(|term| term.get("key"));
            keys.for_each(|key| {
                pods::label_deprecation(key.text()).into_iter().for_each(|message| add_warning(&key.path, message, &mut warnings))
            });
        }
        ("storage.k8s.io", "CSIStorageCapacity") => {
            object.at("nodeTopology.matchExpressions").items().for_each(|e| pods::warn_node_label(&e.get("key"), &mut warnings));
            let labels = object.at("nodeTopology.matchLabels");
            let old = labels.entries().filter_map(|(key, _)| Some((key, pods::label_deprecation(key)?)));
            old.for_each(|(key, message)| add_warning(&labels.path.child(key), message, &mut warnings));
        }
        _ => {}
    }
    warnings
}

/// The groups and resources of reviews, for which no admission webhook is called.
const REVIEWS: [(&str, &str); 6] = [
    ("authentication.k8s.io", "selfsubjectreviews"),
    ("authentication.k8s.io", "tokenreviews"),
    ("authorization.k8s.io", "localsubjectaccessreviews"),
    ("authorization.k8s.io", "selfsubjectaccessreviews"),
    ("authorization.k8s.io", "selfsubjectrulesreviews"),
    ("authorization.k8s.io", "subjectaccessreviews"),
];

/// Warns of each review that a webhook's rule names without a wildcard.
fn warn_reviews(rule: &Field<'_>, warnings: &mut Warnings) {
    let has = |key: &str, name: &str| rule.get(key).items().any(|item| item.text() == name);
    if has("apiGroups", "*") || has("resources", "*") {
        return;
    }
    for (group, resource) in REVIEWS.into_iter().filter(|(group, resource)| has("apiGroups", group) && has("resources", resource)) {
        warnings.push(format!("{}: {resource}.{group} is excluded from admission webhooks; this rule will have no effect", rule.path));
    }
}

/// Warnings for a new object that must be computed before preparation, which copies legacy annotations to fields.
pub fn warnings_before_prepare(group: &str, kind: &str, new: &Value) -> Vec<String> {
    let mut warnings = Warnings::new();
    if (group, kind) == ("", "Pod") {
        legacy_app_armor_annotations(new)
            .iter()
            .for_each(|key| add_warning(&FieldPath::new("metadata.annotations").key(key), pods::APP_ARMOR, &mut warnings));
    }
    warnings
}

/// Adds a warning about the field at `path`.
fn add_warning(path: &FieldPath, message: &str, warnings: &mut Warnings) {
    warnings.push(format!("{path}: {message}"));
}

/// Deprecated ServiceAccount annotations and their warnings.
const SERVICE_ACCOUNT_ANNOTATIONS: &[(&str, &str)] =
    &[("kubernetes.io/enforce-mountable-secrets", "deprecated in v1.32+; prefer separate namespaces to isolate access to mounted secrets")];

/// Warns about each of the `known` annotations that the object has.
fn warn_deprecated_annotations(object: &Field<'_>, known: &[(&str, &str)], warnings: &mut Warnings) {
    let annotations = object.at("metadata.annotations");
    for (key, message) in known.iter().filter(|(key, _)| annotations.value.get(key).is_some()) {
        add_warning(&annotations.path.key(key), message, warnings);
    }
}

/// Warnings for pods and workloads. Pods only get them on create, because humans rarely update pods. Workloads get them whenever their spec
/// changes.
fn warn_workload(kind: &str, object: &Field<'_>, old_object: Option<&Field<'_>>, warnings: &mut Warnings) {
    let spec = object.get("spec");
    if kind == "CronJob" && spec.get("schedule").text().contains("TZ") {
        warnings.push(
            "cannot use TZ or CRON_TZ in spec.spec.schedule, use timeZone instead, see \
             https://kubernetes.io/docs/concepts/workloads/controllers/cron-jobs/ for more details"
                .to_owned(),
        );
    }
    let wanted = if kind == "PodTemplate" { "template" } else { "spec" };
    let changed = old_object.is_none_or(|old_object| !semantic_eq(object.get(wanted).value, old_object.get(wanted).value));
    if !changed || (kind == "Pod" && old_object.is_some()) {
        return;
    }
    if old_object.is_none() && !matches!(kind, "PodTemplate" | "StatefulSet" | "ControllerRevision") {
        warn_name(kind, object.at("metadata.name").text(), warnings);
    }
    match kind {
        "Pod" => pods::warn_pod(object, warnings),
        "PodTemplate" => pods::warn_template(&object.get("template"), warnings),
        "Job" => warn_job(&spec, warnings),
        "CronJob" => warn_job(&spec.at("jobTemplate.spec"), warnings),
        "ControllerRevision" => {}
        _ => pods::warn_template(&spec.get("template"), warnings),
    }
    if kind == "StatefulSet" {
        for claim in spec.get("volumeClaimTemplates").items() {
            volumes::warn_claim(&Field { value: claim.get("spec").value, path: claim.path }, warnings);
        }
        if spec.get("revisionHistoryLimit").int().is_some_and(|n| n < 0) {
            let message = "a negative value retains all historical revisions; a value >= 0 is recommended";
            add_warning(&spec.get("revisionHistoryLimit").path, message, warnings);
        }
    }
}

/// Warns about a name that is not a DNS label, because it becomes part of pod hostnames.
fn warn_name(kind: &str, name: &str, warnings: &mut Warnings) {
    let problems = names::dns1123_label(name);
    if !problems.is_empty() {
        let usage = if kind == "Pod" { "the Pod's hostname" } else { "Pod names and hostnames" };
        warnings.push(format!(
            "metadata.name: this is used in {usage}, which can result in surprising behavior; a DNS label is recommended: [{}]",
            problems.join(" ")
        ));
    }
}

fn warn_job(spec: &Field<'_>, warnings: &mut Warnings) {
    let above = |key: &str, limit: i64| spec.get(key).int().is_some_and(|n| n > limit);
    if spec.get("completionMode").text() == "Indexed" && above("completions", 100_000) && above("parallelism", 10_000) {
        let message = "In Indexed Jobs with a number of completions higher than 10^5 and a parallelism higher than 10^4, Kubernetes might not be able to track completedIndexes when a big number of indexes fail";
        add_warning(&spec.path, message, warnings);
    }
    pods::warn_template(&spec.get("template"), warnings);
}

fn warn_node(spec: &Field<'_>, warnings: &mut Warnings) {
    if !spec.get("externalID").is_empty() {
        add_warning(&spec.get("externalID").path, "this field is deprecated, and is unused by Kubernetes", warnings);
    }
    spec.get("podCIDRs").items().for_each(|block| addresses::warn_cidr(&block, warnings));
}

fn warn_service(object: &Field<'_>, warnings: &mut Warnings) {
    const HINTS: &str = "service.kubernetes.io/topology-aware-hints";
    let (spec, external_ips) = (object.get("spec"), object.at("spec.externalIPs"));
    let external_name = spec.get("type").text() == "ExternalName";
    if object.at("metadata.annotations").value.get(HINTS).is_some() {
        warnings.push(format!("annotation {HINTS} is deprecated, please use service.kubernetes.io/topology-mode instead"));
    }
    if !is_headless(&spec) {
        spec.get("clusterIPs").items().for_each(|ip| addresses::warn_ip(&ip, warnings));
    } else if spec.get("type").text() == "ClusterIP" {
        let affinity = !matches!(spec.get("sessionAffinity").text(), "" | "None");
        let ignored = [
            ("loadBalancerIP", !spec.get("loadBalancerIP").is_empty()),
            ("externalIPs", !external_ips.is_empty()),
            ("SessionAffinity", affinity),
        ];
        for (field, _) in ignored.iter().filter(|(_, given)| *given) {
            warnings.push(format!("spec.{field} is ignored for headless services"));
        }
    }
    external_ips.items().for_each(|ip| addresses::warn_ip(&ip, warnings));
    if !external_ips.is_empty() && !is_headless(&spec) && !external_name {
        warnings.push("spec.externalIPs is deprecated and may no longer be implemented in some clusters".to_owned());
    }
    addresses::warn_ip(&spec.get("loadBalancerIP"), warnings);
    spec.get("loadBalancerSourceRanges").items().for_each(|block| addresses::warn_cidr(&block, warnings));
    if external_name && !external_ips.is_empty() {
        warnings.push("spec.externalIPs is ignored when spec.type is \"ExternalName\"".to_owned());
    }
    if !external_name && !spec.get("externalName").is_empty() {
        warnings.push("spec.externalName is ignored when spec.type is not \"ExternalName\"".to_owned());
    }
    if spec.get("trafficDistribution").text() == "PreferClose" {
        add_warning(&spec.get("trafficDistribution").path, "\"PreferClose\" is deprecated; use \"PreferSameZone\"", warnings);
    }
}

fn warn_policy(spec: &Field<'_>, warnings: &mut Warnings) {
    for (rules, peers) in [("ingress", "from"), ("egress", "to")] {
        for block in spec.get(rules).items().flat_map(|rule| rule.get(peers).items()).map(|peer| peer.get("ipBlock")) {
            addresses::warn_cidr(&block.get("cidr"), warnings);
            block.get("except").items().for_each(|part| addresses::warn_cidr(&part, warnings));
        }
    }
}

#[cfg(test)]
mod tests;
