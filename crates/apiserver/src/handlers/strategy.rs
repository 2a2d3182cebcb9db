//! The write strategy of a resource: pruning, defaulting, preparation and validation, and which kinds of update it allows.

use super::{ResourceHandler, Source, pod_subresources};
use crate::blocking;
use crate::context::RequestContext;
use crate::object_meta;
use serde_json::{Value, json};
use tricorn_meta::{FieldError, Timestamp};
use tricorn_schema::TypeMismatch;
use tricorn_schema::custom::skipped_rules_error;

impl ResourceHandler {
    /// Removes unknown fields and returns their paths.
    pub(crate) fn prune(&self, value: &mut Value) -> Vec<String> {
        tricorn_schema::prune(self.node(), value)
    }

    /// Finds a value of the wrong JSON type. For custom resources only the metadata is checked; schema validation covers the rest.
    pub(crate) fn mismatch(&self, value: &Value) -> Option<TypeMismatch> {
        match self.source {
            Source::Builtin(_) => tricorn_schema::find_type_mismatch(self.node(), value),
            Source::Custom(_) => tricorn_schema::find_custom_type_mismatch(self.node(), value),
        }
    }

    pub(crate) fn default(&self, value: &mut Value) {
        match &self.source {
            Source::Builtin(_) => tricorn_schema::defaults::apply_defaults(self.stored_group(), &self.kind, value),
            Source::Custom(kind) => kind.default(value),
        }
    }

    pub(crate) fn prepare_for_create(&self, value: &mut Value) {
        // A namespace's label depends on a name that may just have been generated, and a pod's own resources on what a LimitRange gave its
        // containers.
        if self.is("", "namespaces") || (self.is("", "pods") && value.pointer("/spec/resources").is_some()) {
            self.default(value);
        }
        match &self.source {
            Source::Builtin(_) => tricorn_schema::kinds::prepare_for_create(self.stored_group(), &self.kind, value),
            Source::Custom(_) => {
                if self.has_status()
                    && let Some(object) = value.as_object_mut()
                {
                    object.shift_remove("status");
                }
                value["metadata"]["generation"] = json!(1);
            }
        }
    }

    /// Translates shorthand in what the client sent, before field ownership is recorded.
    pub(crate) fn translate_input(&self, value: &mut Value, subresource: &str, is_new: bool) {
        if self.is_builtin() {
            tricorn_schema::kinds::translate_input(self.stored_group(), &self.kind, value, subresource, is_new);
        }
    }

    /// Normalizes the object, including the fields that the server has added.
    pub(crate) fn normalize(&self, value: &mut Value) {
        if self.is_builtin() {
            tricorn_schema::normalize_builtin(value);
        } else {
            // Go holds custom objects as maps and serializes them with sorted keys.
            value.sort_all_objects();
        }
    }

    /// Restores the parts of `old` that an update through `subresource` may not change. `old` comes from [`Self::stored_to_internal`].
    pub(crate) fn prepare_for_update(&self, new: &mut Value, old: &Value, subresource: &str) {
        if let Some(confined) = pod_subresources::restrict_update(subresource, new, old) {
            *new = confined;
        }
        match &self.source {
            Source::Builtin(_) => {
                let subresource = Some(subresource).filter(|name| !name.is_empty());
                tricorn_schema::kinds::prepare_for_update(self.stored_group(), &self.kind, new, old, subresource);
                tricorn_schema::kinds::update_generation(self.stored_group(), &self.kind, new, old, subresource.is_none());
            }
            Source::Custom(_) => self.prepare_custom(new, old, subresource),
        }
    }

    /// Fills in timestamps that the writer left out, such as those of conditions and phase transitions.
    pub(crate) fn set_transition_times(&self, new: &mut Value, old: &Value, subresource: &str, now: Timestamp) {
        if self.is_builtin() {
            tricorn_schema::kinds::set_timestamps(&self.group, &self.kind, new, old, subresource, now);
        }
    }

    fn prepare_custom(&self, new: &mut Value, old: &Value, subresource: &str) {
        let take = |into: &mut Value, from: &Value, field: &str| {
            if let Some(object) = into.as_object_mut() {
                object_meta::put_field(object, field, from.get(field).cloned());
            }
        };
        if subresource == "status" {
            let mut result = old.clone();
            take(&mut result, new, "apiVersion");
            take(&mut result, new, "status");
            if let Some(managed) = new["metadata"].get("managedFields") {
                result["metadata"]["managedFields"] = managed.clone();
            }
            *new = result;
            return;
        }
        if self.has_status() {
            take(new, old, "status");
        }
        // With a status subresource, the status is already the old one here. A different `apiVersion` alone is not a change.
        let lacks = |one: &Value, other: &Value| {
            other
                .as_object()
                .into_iter()
                .flatten()
                .any(|(name, value)| !matches!(name.as_str(), "metadata" | "apiVersion") && one.get(name) != Some(value))
        };
        if lacks(new, old) || lacks(old, new) {
            let generation = old["metadata"]["generation"].as_i64().unwrap_or(0);
            new["metadata"]["generation"] = json!(generation + 1);
        }
    }

    pub(crate) fn validate_create(&self, value: &Value) -> Vec<FieldError> {
        match &self.source {
            Source::Builtin(_) => tricorn_schema::kinds::validate_create(&self.group, &self.kind, self.namespaced, value),
            Source::Custom(kind) => kind.validate(value, None),
        }
    }

    pub(crate) fn validate_update(&self, new: &Value, old: &Value, subresource: &str) -> Vec<FieldError> {
        match &self.source {
            Source::Builtin(_) => {
                let subresource = Some(subresource).filter(|name| !name.is_empty());
                tricorn_schema::kinds::validate_update(&self.group, &self.kind, new, old, subresource)
            }
            Source::Custom(kind) => kind.validate(new, Some(old)),
        }
    }

    /// Runs `validate`, one at a time and off the worker thread if it may compile CEL or large regular expressions.
    pub(crate) async fn run_validation<T>(&self, validate: impl FnOnce() -> T) -> T {
        let is_cheap = match &self.source {
            Source::Builtin(_) => !matches!(self.group.as_str(), "apiextensions.k8s.io" | "admissionregistration.k8s.io"),
            Source::Custom(kind) => kind.is_without_large_patterns(),
        };
        if is_cheap { validate() } else { blocking::run_exclusive(validate).await }
    }

    /// Evaluates the CEL rules of a custom resource, and adds their errors to those of the other validation.
    pub(crate) async fn check_rules(&self, context: &RequestContext, new: &Value, old: Option<&Value>, errors: &mut Vec<FieldError>) {
        let Some((rules, schema)) = self.custom_kind().and_then(|kind| Some((kind.schema.rules()?, kind.schema.written()))) else { return };
        if let Some(skipped) = skipped_rules_error(errors) {
            return errors.push(skipped);
        }
        let outcome = match rules.validate_if_quick(schema, new, old) {
            Some(outcome) => outcome,
            None => Box::pin(blocking::run_limited(|| rules.validate(schema, new, old))).await,
        };
        outcome.ratcheted.iter().for_each(|error| context.warn(error.to_string()));
        errors.extend(outcome.errors);
    }

    /// Takes over the compiled CEL rules of the handler that served this version of the same CRD generation.
    pub(crate) fn reuse_rules(&self, previous: &Self) {
        if let Some((kind, previous)) = self.custom_kind().zip(previous.custom_kind()) {
            kind.schema.reuse_rules(&previous.schema);
        }
    }

    /// Whether an update may omit `resourceVersion`.
    pub(crate) fn allows_unconditional_update(&self) -> bool {
        self.is_builtin()
            && match self.group.as_str() {
                "admissionregistration.k8s.io" | "apiextensions.k8s.io" | "apiregistration.k8s.io" => false,
                "coordination.k8s.io" | "node.k8s.io" | "policy" | "storagemigration.k8s.io" => false,
                "certificates.k8s.io" => self.plural == "certificatesigningrequests",
                "resource.k8s.io" => self.plural != "devicetaintrules",
                "storage.k8s.io" => matches!(self.plural.as_str(), "storageclasses" | "volumeattributesclasses"),
                _ => true,
            }
    }

    /// Whether an update of a missing object creates it.
    pub(crate) fn allows_create_on_update(&self) -> bool {
        matches!(
            (self.stored_group(), self.plural.as_str()),
            ("", "limitranges" | "events" | "endpoints" | "services")
                | ("coordination.k8s.io", "leases")
                | ("rbac.authorization.k8s.io", _)
                | ("node.k8s.io", "runtimeclasses")
        )
    }
}

#[cfg(test)]
mod tests {

    use crate::handlers::runtime_config::RuntimeConfig;
    use crate::handlers::table::HandlerTable;

    #[test]
    fn some_resources_require_a_resource_version_on_update() {
        let builtin = HandlerTable::builtin(&RuntimeConfig::default());
        for (group, plural, expected) in [
            ("", "services", true),
            ("admissionregistration.k8s.io", "validatingwebhookconfigurations", false),
            ("coordination.k8s.io", "leases", false),
            ("policy", "poddisruptionbudgets", false),
            ("resource.k8s.io", "resourceclaims", true),
            ("storage.k8s.io", "csistoragecapacities", false),
            ("storage.k8s.io", "storageclasses", true),
        ] {
            let handler = builtin.get(group, "v1", plural).unwrap();
            assert_eq!(handler.allows_unconditional_update(), expected, "{plural}");
        }
    }
}
