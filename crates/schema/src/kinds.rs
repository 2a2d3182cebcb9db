//! Validation, write preparation and warnings for the built-in kinds, like upstream's registry strategies.
//!
//! There is one file per kind or family. A kind without one only has its metadata validated. Error messages and field paths match upstream
//! byte for byte, including its quirks.

mod admission_policy;
mod api_service;
mod autoscaling;
mod certificates;
mod conditions;
mod configuration;
mod core;
mod crd;
mod crd_rules;
mod cron_job;
mod deployment;
mod devices;
mod diff;
mod disabled_fields;
mod endpoints;
mod event;
mod flow_control;
mod job;
mod network;
mod node;
pub mod pod;
mod pod_certificate;
mod quota;
mod rbac;
mod service;
mod storage;
mod storage_migration;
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

use crate::validation::{ErrorList, Field, addresses, metadata};

pub use crate::validation::metadata::MAX_ANNOTATIONS_BYTES;
pub use crd::{crd_rule_errors, is_protected_group};
pub use devices::{ADMIN_ACCESS_LABEL, admin_access_error};
pub use pod::qos_class;
pub use pod_certificate::{changes_pod_certificate_status, pod_certificate_skew_error};
pub use service::validate_service_addresses;
pub use strategy::{
    has_generation, has_status, prepare_for_create, prepare_for_update, set_timestamps, translate_input, update_generation,
};
pub use warnings::{custom_resource_warnings, warnings, warnings_before_prepare};

/// Validates a new object, which is defaulted, prepared, named and in its storage version. For an Event, `group` is the API group of the
/// request, because `events.k8s.io` is stricter.
pub fn validate_create(group: &str, kind: &str, namespaced: bool, object: &Value) -> Vec<FieldError> {
    let mut errors = ErrorList::new();
    metadata::validate_create(group, kind, namespaced, object, &mut errors);
    let field = Field::root(object);
    match (group, kind) {
        ("", "Pod") => pod::validate_create(&field, &mut errors),
        ("apiextensions.k8s.io", "CustomResourceDefinition") => crd::validate_create(&field, &mut errors),
        _ => validate_object(group, kind, &field, &mut errors),
    }
    match (group, kind) {
        ("networking.k8s.io", "Ingress") => network::validate_ingress_create(&field, &mut errors),
        ("apps", "StatefulSet") => workload::validate_new_stateful_set(&field, &mut errors),
        ("batch", "Job") => job::validate_name_constraints(&field, &mut errors),
        ("storage.k8s.io", "VolumeAttachment") => storage::validate_new_attachment(&field.get("spec"), &mut errors),
        ("certificates.k8s.io", "PodCertificateRequest") => pod_certificate::validate_spec(&field.get("spec"), &mut errors),
        ("events.k8s.io", "Event") => event::validate_create(&field, &mut errors),
        _ => {}
    }
    errors
}

/// Validates a Scale. Its metadata is not stored, and so is not checked.
pub fn validate_scale(scale: &Value) -> Vec<FieldError> {
    let mut errors = ErrorList::new();
    Field::root(scale).at("spec.replicas").check_non_negative(&mut errors);
    errors
}

/// Validates an update through `subresource`, or of the main resource if that is `None`.
///
/// Errors that the old object already had are dropped (ratcheting). It can predate a rule or default, and must still accept new labels,
/// status updates and finalizer removal.
pub fn validate_update(group: &str, kind: &str, new: &Value, old: &Value, subresource: Option<&str>) -> Vec<FieldError> {
    if update_errors(group, kind, new, old, subresource).is_empty() {
        return Vec::new();
    }
    let mut previous = old.clone();
    crate::defaults::apply_defaults(group, kind, &mut previous);
    disabled_fields::drop_fields(group, kind, &mut previous);
    // Some pods reject every resize or ephemeral container. That error concerns the request, so it must not count as pre-existing.
    let unchanged = subresource.filter(|subresource_name| !matches!(*subresource_name, "resize" | "ephemeralcontainers"));
    let known: HashSet<String> = update_errors(group, kind, &previous, &previous, unchanged).iter().map(ToString::to_string).collect();
    let mut errors = update_errors(group, kind, new, &previous, subresource);
    errors.retain(|error| !known.contains(&error.to_string()));
    addresses::allow_existing_legacy_addresses(&mut errors, old);
    errors
}

fn update_errors(group: &str, kind: &str, new: &Value, old: &Value, subresource: Option<&str>) -> ErrorList {
    let mut errors = ErrorList::new();
    metadata::validate_update(group, kind, new, old, &mut errors);
    let (field, previous) = (Field::root(new), Field::root(old));
    match (group, kind, subresource) {
        ("", "Pod", Some("ephemeralcontainers")) => pod::validate_update_ephemeral(&field, &previous, &mut errors),
        ("", "Pod", Some("resize")) => pod::validate_resize(&field, &previous, &mut errors),
        (_, _, Some(subresource)) => validate_subresource(group, kind, subresource, &field, &previous, &mut errors),
        ("", "Pod", None) => pod::validate_update(&field, &previous, &mut errors),
        ("discovery.k8s.io", "EndpointSlice", None) => endpoints::validate_slice_update(&field, &previous, &mut errors),
        // These kinds are almost immutable, and their mutable fields need no validation.
        ("scheduling.k8s.io", "PriorityClass", None)
        | ("networking.k8s.io", "ServiceCIDR", None)
        | ("resource.k8s.io", "ResourceClaim", None) => {
            validate_transition(group, kind, &field, &previous, &mut errors);
        }
        _ => {
            validate_object(group, kind, &field, &mut errors);
            validate_transition(group, kind, &field, &previous, &mut errors);
        }
    }
    errors
}

/// Validates an update through a subresource.
fn validate_subresource(
    group: &str,
    kind: &str,
    subresource_name: &str,
    object: &Field<'_>,
    old_object: &Field<'_>,
    errors: &mut ErrorList,
) {
    match (group, kind, subresource_name) {
        ("", "Pod", "status") => pod::validate_status(object, old_object, errors),
        ("", "Node", "status") => node::validate_status(object, errors),
        ("", "ResourceQuota", "status") => quota::validate_status(object, errors),
        ("", "Namespace", "status") => core::validate_namespace_status(object, errors),
        ("", "Namespace", "finalize") => core::validate_namespace_finalize(object, errors),
        ("", "Service", "status") => service::validate_status(object, errors),
        ("networking.k8s.io", "Ingress", "status") => service::validate_load_balancer_status(&object.at("status.loadBalancer"), errors),
        ("apps", _, "status") | ("", "ReplicationController", "status") => {
            workload::validate_status(kind, &object.get("status"), &old_object.get("status"), errors);
        }
        ("certificates.k8s.io", "CertificateSigningRequest", _) => {
            certificates::validate_update(object, old_object, Some(subresource_name), errors)
        }
        ("certificates.k8s.io", "PodCertificateRequest", "status") => pod_certificate::validate_status(object, old_object, errors),
        ("resource.k8s.io", "ResourceClaim", "status") => devices::validate_status(object, old_object, errors),
        ("resource.k8s.io", "DeviceTaintRule", "status") => devices::validate_rule_status(object, errors),
        ("batch", "Job", "status") => job::validate_status(object, old_object, errors),
        ("flowcontrol.apiserver.k8s.io", _, "status") => flow_control::validate_status(object, errors),
        ("autoscaling" | "policy", _, "status") => {
            for key in ["currentReplicas", "desiredReplicas", "disruptionsAllowed", "currentHealthy", "desiredHealthy", "expectedPods"] {
                object.get("status").get(key).check_non_negative(errors);
            }
            if group == "policy" {
                conditions::validate(&object.at("status.conditions"), errors);
            } else {
                object.at("status.conditions").items().for_each(|one| one.get("observedGeneration").check_non_negative(errors));
            }
        }
        ("admissionregistration.k8s.io", _, "status") => {
            conditions::validate(&object.at("status.conditions"), errors);
            object
                .at("status.typeChecking.expressionWarnings")
                .items()
                .for_each(|one| one.require_fields(&["fieldRef", "warning"], errors));
        }
        ("apiextensions.k8s.io", _, "status") => crd::validate_names(&object.at("status.acceptedNames"), errors),
        ("apiregistration.k8s.io", _, "status") => {
            object.at("status.conditions").items().for_each(|one| one.get("status").check_one_of(&["True", "False", "Unknown"], errors));
        }
        ("", "PersistentVolumeClaim", "status") => volume::claim::validate_status(object, errors),
        ("storagemigration.k8s.io", _, "status") => {
            storage_migration::validate_status(&object.get("status"), &old_object.get("status"), errors)
        }
        ("storage.k8s.io", "VolumeAttachment", "status") => storage::validate_status(&object.get("status"), errors),
        _ => {}
    }
}

/// The validation that applies on both create and update.
fn validate_object(group: &str, kind: &str, object: &Field<'_>, errors: &mut ErrorList) {
    match (group, kind) {
        ("apps", "Deployment") => deployment::validate(object, errors),
        ("apps", "ReplicaSet") => workload::validate_replica_set(object, errors),
        ("apps", "StatefulSet") => workload::validate_stateful_set(object, errors),
        ("apps", "DaemonSet") => workload::validate_daemon_set(object, errors),
        ("apps", "ControllerRevision") => workload::validate_controller_revision(object, errors),
        ("", "ReplicationController") => workload::validate_replication_controller(object, errors),
        ("", "PodTemplate") => pod::validate_template(&object.get("template"), errors),
        ("batch", "Job") => job::validate_spec(&object.get("spec"), errors),
        ("batch", "CronJob") => cron_job::validate(object, errors),
        ("", "Service") => service::validate(object, errors),
        ("", "ConfigMap" | "Secret" | "Namespace" | "Binding") => core::validate(kind, object, errors),
        ("" | "events.k8s.io", "Event") => event::validate(group, object, errors),
        ("", "Node") => node::validate(object, errors),
        ("", "LimitRange") => quota::validate_limit_range(object, errors),
        ("", "ResourceQuota") => quota::validate_quota(object, errors),
        ("", "Endpoints") => endpoints::validate_endpoints(object, errors),
        ("discovery.k8s.io", "EndpointSlice") => endpoints::validate_slice(object, errors),
        ("", "PersistentVolume") => volume::persistent::validate(object, errors),
        ("", "PersistentVolumeClaim") => volume::claim::validate_spec(&object.get("spec"), errors),
        ("storage.k8s.io", _) => storage::validate(kind, object, errors),
        ("storagemigration.k8s.io", _) => storage_migration::validate(object, errors),
        ("networking.k8s.io", _) => network::validate(kind, object, errors),
        ("rbac.authorization.k8s.io", _) => rbac::validate(kind, object, errors),
        ("autoscaling", "HorizontalPodAutoscaler") => autoscaling::validate_autoscaler(&object.get("spec"), errors),
        ("policy", "PodDisruptionBudget") => autoscaling::validate_disruption_budget(&object.get("spec"), errors),
        ("admissionregistration.k8s.io", "ValidatingWebhookConfiguration" | "MutatingWebhookConfiguration") => {
            webhook::validate(object, errors)
        }
        ("admissionregistration.k8s.io", _) => admission_policy::validate(kind, object, errors),
        ("apiregistration.k8s.io", _) => api_service::validate(object, errors),
        ("apiextensions.k8s.io", _) => crd::validate(object, errors),
        ("flowcontrol.apiserver.k8s.io", "FlowSchema") => flow_control::validate_flow_schema(object, errors),
        ("flowcontrol.apiserver.k8s.io", _) => flow_control::validate_priority_level(object, errors),
        ("certificates.k8s.io", "CertificateSigningRequest") => certificates::validate(object, errors),
        ("certificates.k8s.io", "ClusterTrustBundle") => trust_bundle::validate(object, errors),
        ("coordination.k8s.io" | "scheduling.k8s.io" | "node.k8s.io", _) => configuration::validate(kind, object, errors),
        ("resource.k8s.io", _) => devices::validate(kind, object, errors),
        _ => {}
    }
}

/// The validation that compares the new object with the old one.
fn validate_transition(group: &str, kind: &str, object: &Field<'_>, old_object: &Field<'_>, errors: &mut ErrorList) {
    match (group, kind) {
        ("apps", _) => workload::validate_update(kind, object, old_object, errors),
        ("batch", "Job") => job::validate_update(object, old_object, errors),
        ("", "Service") => service::validate_update(object, old_object, errors),
        ("", "ConfigMap" | "Secret") => core::validate_update(kind, object, old_object, errors),
        ("events.k8s.io", "Event") => event::validate_update(object, old_object, errors),
        ("", "Node") => node::validate_update(object, old_object, errors),
        ("", "ResourceQuota") => quota::validate_update(object, old_object, errors),
        ("", "PersistentVolume") => volume::persistent::validate_update(object, old_object, errors),
        ("", "PersistentVolumeClaim") => volume::claim::validate_update(object, old_object, errors),
        ("storage.k8s.io", _) => storage::validate_update(kind, object, old_object, errors),
        ("storagemigration.k8s.io", _) => object.get("spec").check_immutable(&old_object.get("spec"), errors),
        ("rbac.authorization.k8s.io", "RoleBinding" | "ClusterRoleBinding") => rbac::validate_update(object, old_object, errors),
        ("networking.k8s.io", _) => network::validate_update(kind, object, old_object, errors),
        ("scheduling.k8s.io" | "node.k8s.io", _) => configuration::validate_update(kind, object, old_object, errors),
        ("certificates.k8s.io", "CertificateSigningRequest") => certificates::validate_update(object, old_object, None, errors),
        ("certificates.k8s.io", "ClusterTrustBundle") => {
            object.at("spec.signerName").check_immutable_text(&old_object.at("spec.signerName"), errors)
        }
        ("certificates.k8s.io", "PodCertificateRequest") => object.get("spec").check_immutable(&old_object.get("spec"), errors),
        ("apiextensions.k8s.io", _) => crd::validate_update(object, old_object, errors),
        ("resource.k8s.io", _) => devices::validate_update(kind, object, old_object, errors),
        _ => {}
    }
}

#[cfg(test)]
mod tests;
