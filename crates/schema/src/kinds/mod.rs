//! The rules of kinds: what a create or an update does to an object before it is stored, and what may be wrong with it.
//! One small file a kind or a family; whatever has no file of its own obeys the rules of metadata alone.

mod access;
pub(crate) mod addresses;
mod admission_policy;
mod api_service;
mod autoscaling;
mod certificates;
pub(crate) mod check;
mod conditions;
mod configuration;
mod core;
mod cron_job;
mod definition;
mod deployment;
mod devices;
mod difference;
mod disabled;
mod endpoints;
mod event;
mod flow;
mod job;
pub(crate) mod metadata;
mod network;
mod node;
pub mod pod;
mod quota;
mod service;
mod storage;
mod strategy;
mod structural;
mod trust_bundle;
mod volume;
mod warnings;
mod webhook;
mod workload;

use std::collections::HashSet;

use serde_json::Value;
use tricorn_meta::FieldError;

use check::{At, Errors};

pub use definition::is_guarded;
pub use devices::{ADMIN_ACCESS, admin_access};
pub use metadata::ANNOTATIONS_MAX;
pub use pod::qos_class;
pub use strategy::{count_generation, date, has_generation, has_status, prepare_for_create, prepare_for_update};
pub use warnings::{custom_warnings, early_warnings, warnings};

/// What is wrong with a new object. It has been defaulted and prepared, and has its name and namespace. It is in the form in which it is stored;
/// for an Event, `group` is that of the API it came through, since the newer one asks for more.
pub fn validate_create(group: &str, kind: &str, namespaced: bool, object: &Value) -> Vec<FieldError> {
    let mut errors = Errors::new();
    metadata::create(group, kind, namespaced, object, &mut errors);
    let at = At::root(object);
    match (group, kind) {
        ("", "Pod") => pod::create(&at, &mut errors),
        ("apiextensions.k8s.io", "CustomResourceDefinition") => definition::create(&at, &mut errors),
        _ => object_rules(group, kind, &at, &mut errors),
    }
    match (group, kind) {
        ("networking.k8s.io", "Ingress") => network::ingress_create(&at, &mut errors),
        ("apps", "StatefulSet") => workload::new_stateful_set(&at, &mut errors),
        ("batch", "Job") => job::by_name(&at, &mut errors),
        ("storage.k8s.io", "VolumeAttachment") => storage::new_attachment(&at.get("spec"), &mut errors),
        ("events.k8s.io", "Event") => event::create(&at, &mut errors),
        _ => {}
    }
    errors
}

/// What is wrong with a Scale. Its labels and annotations are checked, and not kept.
pub fn validate_scale(scale: &Value) -> Vec<FieldError> {
    let (metadata, mut errors) = (At::root(scale).get("metadata"), Errors::new());
    metadata::labels(&metadata.get("labels"), &mut errors);
    metadata::annotations(&metadata.get("annotations"), &mut errors);
    At::root(scale).at("spec.replicas").not_negative(&mut errors);
    errors
}

/// What is wrong with a change of an object, through itself (`subresource` is `None`) or through a subresource. What was there before is not held against
/// it: the object may be from when there were fewer rules and defaults, and still has to be labelled, told of and let go.
pub fn validate_update(group: &str, kind: &str, new: &Value, old: &Value, subresource: Option<&str>) -> Vec<FieldError> {
    if update_errors(group, kind, new, old, subresource).is_empty() {
        return Vec::new();
    }
    let mut before = old.clone();
    crate::defaults::default(group, kind, &mut before);
    disabled::drop_fields(group, kind, &mut before);
    // Some pods are neither resized nor debugged, whatever is asked for: that is no complaint about what is there.
    let unchanged = subresource.filter(|part| !matches!(*part, "resize" | "ephemeralcontainers"));
    let known: HashSet<String> = update_errors(group, kind, &before, &before, unchanged).iter().map(ToString::to_string).collect();
    let mut errors = update_errors(group, kind, new, &before, subresource);
    errors.retain(|error| !known.contains(&error.to_string()));
    addresses::forgive(&mut errors, old);
    errors
}

fn update_errors(group: &str, kind: &str, new: &Value, old: &Value, subresource: Option<&str>) -> Errors {
    let mut errors = Errors::new();
    metadata::update(group, kind, new, old, &mut errors);
    let (at, before) = (At::root(new), At::root(old));
    match (group, kind, subresource) {
        ("", "Pod", Some("ephemeralcontainers")) => pod::update_ephemeral(&at, &before, &mut errors),
        ("", "Pod", Some("resize")) => pod::resize(&at, &before, &mut errors),
        (_, _, Some(subresource)) => part_rules(group, kind, subresource, &at, &before, &mut errors),
        ("", "Pod", None) => pod::update(&at, &before, &mut errors),
        ("discovery.k8s.io", "EndpointSlice", None) => endpoints::slice_update(&at, &before, &mut errors),
        // Hardly anything of these may change, and what does is not looked at any further.
        ("scheduling.k8s.io", "PriorityClass", None) | ("networking.k8s.io", "ServiceCIDR", None) => {
            change_rules(group, kind, &at, &before, &mut errors);
        }
        _ => {
            object_rules(group, kind, &at, &mut errors);
            change_rules(group, kind, &at, &before, &mut errors);
        }
    }
    errors
}

/// The rules for a change that came through a subresource.
fn part_rules(group: &str, kind: &str, part: &str, at: &At<'_>, before: &At<'_>, errors: &mut Errors) {
    match (group, kind, part) {
        ("", "Pod", "status") => pod::status(at, before, errors),
        ("", "Node", "status") => node::status(at, errors),
        ("", "ResourceQuota", "status") => quota::status(at, errors),
        ("", "Namespace", "status") => core::namespace_status(at, errors),
        ("", "Namespace", "finalize") => core::namespace_finalize(at, errors),
        ("", "Service", "status") => service::status(at, errors),
        ("networking.k8s.io", "Ingress", "status") => service::balancer(&at.at("status.loadBalancer"), errors),
        ("apps", _, "status") | ("", "ReplicationController", "status") => {
            workload::status(kind, &at.get("status"), &before.get("status"), errors);
        }
        ("certificates.k8s.io", "CertificateSigningRequest", _) => certificates::change(at, before, Some(part), errors),
        ("resource.k8s.io", "ResourceClaim", "status") => devices::status(at, before, errors),
        ("batch", "Job", "status") => job::status(at, before, errors),
        ("flowcontrol.apiserver.k8s.io", _, "status") => flow::status(at, errors),
        ("autoscaling" | "policy", _, "status") => {
            for key in ["currentReplicas", "desiredReplicas", "disruptionsAllowed", "currentHealthy", "desiredHealthy", "expectedPods"] {
                at.get("status").get(key).not_negative(errors);
            }
            if group == "policy" {
                conditions::rules(&at.at("status.conditions"), errors);
            }
        }
        ("admissionregistration.k8s.io", _, "status") => {
            conditions::rules(&at.at("status.conditions"), errors);
            at.at("status.typeChecking.expressionWarnings").items().for_each(|one| one.needs(&["fieldRef", "warning"], errors));
        }
        ("apiextensions.k8s.io", _, "status") => definition::words(&at.at("status.acceptedNames"), errors),
        ("apiregistration.k8s.io", _, "status") => {
            at.at("status.conditions").items().for_each(|one| one.get("status").always_one_of(&["True", "False", "Unknown"], errors));
        }
        ("", "PersistentVolumeClaim", "status") => volume::claim::status(at, errors),
        ("storage.k8s.io", "VolumeAttachment", "status") => storage::status(&at.get("status"), errors),
        _ => {}
    }
}

/// The rules that an object keeps all its life.
fn object_rules(group: &str, kind: &str, at: &At<'_>, errors: &mut Errors) {
    match (group, kind) {
        ("apps", "Deployment") => deployment::rules(at, errors),
        ("apps", "ReplicaSet") => workload::replica_set(at, errors),
        ("apps", "StatefulSet") => workload::stateful_set(at, errors),
        ("apps", "DaemonSet") => workload::daemon_set(at, errors),
        ("apps", "ControllerRevision") => workload::controller_revision(at, errors),
        ("", "ReplicationController") => workload::replication_controller(at, errors),
        ("", "PodTemplate") => pod::template(&at.get("template"), errors),
        ("batch", "Job") => job::rules(&at.get("spec"), errors),
        ("batch", "CronJob") => cron_job::rules(at, errors),
        ("", "Service") => service::rules(at, errors),
        ("", "ConfigMap" | "Secret" | "Namespace" | "Binding") => core::rules(kind, at, errors),
        ("" | "events.k8s.io", "Event") => event::rules(group, at, errors),
        ("", "Node") => node::rules(at, errors),
        ("", "LimitRange") => quota::limit_range(at, errors),
        ("", "ResourceQuota") => quota::quota(at, errors),
        ("", "Endpoints") => endpoints::endpoints(at, errors),
        ("discovery.k8s.io", "EndpointSlice") => endpoints::slice(at, errors),
        ("", "PersistentVolume") => volume::persistent::rules(at, errors),
        ("", "PersistentVolumeClaim") => volume::claim::spec(&at.get("spec"), errors),
        ("storage.k8s.io", _) => storage::rules(kind, at, errors),
        ("networking.k8s.io", _) => network::rules(kind, at, errors),
        ("rbac.authorization.k8s.io", _) => access::rules(kind, at, errors),
        ("autoscaling", "HorizontalPodAutoscaler") => autoscaling::autoscaler(&at.get("spec"), errors),
        ("policy", "PodDisruptionBudget") => autoscaling::budget(&at.get("spec"), errors),
        ("admissionregistration.k8s.io", "ValidatingWebhookConfiguration" | "MutatingWebhookConfiguration") => webhook::rules(at, errors),
        ("admissionregistration.k8s.io", _) => admission_policy::rules(kind, at, errors),
        ("apiregistration.k8s.io", _) => api_service::rules(at, errors),
        ("apiextensions.k8s.io", _) => definition::rules(at, errors),
        ("flowcontrol.apiserver.k8s.io", "FlowSchema") => flow::schema(at, errors),
        ("flowcontrol.apiserver.k8s.io", _) => flow::level(at, errors),
        ("certificates.k8s.io", "CertificateSigningRequest") => certificates::rules(at, errors),
        ("certificates.k8s.io", "ClusterTrustBundle") => trust_bundle::rules(at, errors),
        ("coordination.k8s.io" | "scheduling.k8s.io" | "node.k8s.io", _) => configuration::rules(kind, at, errors),
        ("resource.k8s.io", _) => devices::rules(kind, at, errors),
        _ => {}
    }
}

/// The rules that compare an object with what it was.
fn change_rules(group: &str, kind: &str, at: &At<'_>, before: &At<'_>, errors: &mut Errors) {
    match (group, kind) {
        ("apps", _) => workload::change(kind, at, before, errors),
        ("batch", "Job") => job::change(at, before, errors),
        ("", "Service") => service::change(at, before, errors),
        ("", "ConfigMap" | "Secret") => core::change(kind, at, before, errors),
        ("events.k8s.io", "Event") => event::change(at, before, errors),
        ("", "Node") => node::change(at, before, errors),
        ("", "ResourceQuota") => quota::change(at, before, errors),
        ("", "PersistentVolume") => volume::persistent::change(at, before, errors),
        ("", "PersistentVolumeClaim") => volume::claim::change(at, before, errors),
        ("storage.k8s.io", _) => storage::change(kind, at, before, errors),
        ("rbac.authorization.k8s.io", "RoleBinding" | "ClusterRoleBinding") => access::change(at, before, errors),
        ("networking.k8s.io", _) => network::change(kind, at, before, errors),
        ("scheduling.k8s.io" | "node.k8s.io", _) => configuration::change(kind, at, before, errors),
        ("certificates.k8s.io", "CertificateSigningRequest") => certificates::change(at, before, None, errors),
        ("certificates.k8s.io", "ClusterTrustBundle") => at.at("spec.signerName").text_unchanged(&before.at("spec.signerName"), errors),
        ("apiextensions.k8s.io", _) => definition::change(at, before, errors),
        ("resource.k8s.io", _) => devices::change(kind, at, before, errors),
        _ => {}
    }
}

#[cfg(test)]
mod tests;
