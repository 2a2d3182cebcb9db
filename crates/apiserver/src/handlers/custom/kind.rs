//! One version of a custom resource: its defaulting, pruning and validation, and the handlers built from a CRD.

use super::schemas::Schema;
use super::{ConversionWebhook, columns};
use crate::handlers::{HandlerTable, ResourceHandler, ScalePaths, preference};
use crate::object_meta;
use serde_json::Value;
use std::sync::Arc;
use tricorn_meta::json::{format_like_go, list};
use tricorn_meta::{FieldError, GroupVersionKind, Timestamp, gvk};
use tricorn_registry::Object;
use tricorn_schema::openapi::CustomResourceVersion;
use tricorn_schema::{Resource, SchemaNode, Subresource, custom, kinds, normalize_custom, normalize_metadata, prune, prune_unknown};

/// Ends the watches of a CRD's handlers when those are replaced. It holds 0 until the CRD's spec changes or the CRD is deleted, and then
/// the last revision that the old handlers may serve.
pub(crate) type RetirementSignal = tokio::sync::watch::Sender<i64>;

/// The verbs of every custom resource.
pub(crate) const VERBS: [&str; 8] = ["delete", "deletecollection", "get", "list", "patch", "create", "update", "watch"];

/// One version of a custom resource.
pub(crate) struct CustomKind {
    pub(in crate::handlers) schema: Arc<Schema>,
    /// The schemas of all versions, served or not.
    schemas: Arc<[Arc<Schema>]>,
    /// With the `Webhook` strategy, what converts between the versions.
    pub webhook: Option<Arc<dyn ConversionWebhook>>,
    /// The CRD's revision. Objects written after it were validated against this schema.
    pub since: i64,
    /// Under which an object caches [`Self::unconverted_version`], for this generation of the CRD.
    unconverted_key: String,
    pub retirement: RetirementSignal,
    pub list_kind: String,
    pub scale: Option<ScalePaths>,
    /// The selectable fields, each with a cache key that is unique to this CRD generation and version, whose defaults may differ from
    /// others'.
    pub selectable: Vec<(String, String)>,
    /// The deprecation warning of this version.
    pub deprecation: Option<String>,
    columns: Vec<columns::Column>,
}

impl CustomKind {
    pub(crate) fn node(&self) -> SchemaNode<'_> {
        self.schema.node()
    }

    /// The resource in all its versions, served or not.
    pub(crate) fn versions(&self) -> impl Iterator<Item = &Resource> {
        self.schemas.iter().map(|schema| &schema.resource)
    }

    /// Applies the defaults of the version that `value` is in, which may be any.
    pub(crate) fn default_in_own_version(&self, value: &mut Value) {
        normalize_metadata(value);
        if let Some(schema) = self.schema_of(object_meta::api_version(value)).filter(|schema| schema.has_defaults()) {
            custom::apply_defaults(schema.written(), value);
        }
    }

    /// The schema of another version, served or not.
    pub(crate) fn node_in(&self, api_version: &str) -> Option<SchemaNode<'_>> {
        let is_of_group = gvk::split_api_version(api_version).0 == self.schema.resource.group;
        self.schema_of(api_version).filter(|_| is_of_group).map(|schema| schema.node())
    }

    /// The `specReplicasPath` of a version, served or not.
    pub(crate) fn replicas_path(&self, api_version: &str) -> Option<Vec<&str>> {
        let path = self.schema_of(api_version)?.version()["subresources"]["scale"]["specReplicasPath"].as_str()?;
        Some(split_scale_path(path).collect())
    }

    /// The input for this version's OpenAPI documents.
    pub(crate) fn published(&self) -> CustomResourceVersion<'_> {
        CustomResourceVersion { resource: &self.schema.resource, list_kind: &self.list_kind, version: self.schema.version() }
    }

    /// A hash that changes with the schema and the selectable fields.
    pub(crate) fn hash(&self) -> &str {
        self.schema.hash()
    }

    pub(crate) fn api_version(&self) -> String {
        gvk::join_api_version(&self.schema.resource.group, &self.schema.resource.version)
    }

    /// Applies the current defaults and pruning to an object that may have been stored under an older schema or another version, and
    /// normalizes its numbers. Its `apiVersion` stays.
    ///
    /// Defaults come from the version that it was stored in. It is pruned by this version's schema, unless a webhook has yet to convert it.
    pub(crate) fn apply_current_schema(&self, value: &mut Value) {
        let stored = self.schema_of(object_meta::api_version(value));
        if let Some(schema) = stored.filter(|schema| schema.has_defaults()) {
            custom::apply_defaults(schema.written(), value);
        }
        let pruned_by = if self.webhook.is_some() { stored } else { Some(&self.schema) };
        let is_recent = object_meta::text(value, "resourceVersion").parse::<i64>().is_ok_and(|revision| revision > self.since);
        if let Some(schema) = pruned_by.filter(|schema| !(is_recent && schema.is_of(object_meta::api_version(value)))) {
            prune(schema.node(), value);
        }
        normalize_custom(value);
    }

    /// Parses a stored object and applies [`Self::apply_current_schema`].
    pub(crate) fn read_stored(&self, object: &Object) -> Value {
        let mut value = Arc::unwrap_or_clone(object.parse_uncached());
        self.apply_current_schema(&mut value);
        value
    }

    /// Prunes the result of an apply. The merge accepts any field in an object whose schema lists no properties.
    pub(crate) fn prune_applied(&self, value: &mut Value) {
        prune_unknown(self.node(), value);
    }

    /// Prunes an object by the storage version's schema.
    pub(crate) fn prune_for_storage(&self, value: &mut Value) {
        if let Some(stored) = self.schemas.iter().find(|schema| schema.version()["storage"] == true) {
            prune(stored.node(), value);
        }
    }

    /// Whether a stored object of this version needs no defaulting or pruning.
    pub(crate) fn is_current(&self, object: &Object) -> bool {
        !(self.has_unknown(object) || self.lacks_defaults(object))
    }

    /// Whether a stored object of this version has fields that the current schema would prune.
    fn has_unknown(&self, object: &Object) -> bool {
        object.revision() <= self.since && !self.schema.knows_all_fields(object.value())
    }

    /// The true `apiVersion` of an object that 0.1.0 stored. It called no webhook, and gave every object the storage version's name.
    ///
    /// Such an object has fields that this version lacks, and fits a version that one of its field managers wrote.
    pub(crate) fn unconverted_version<'o>(&self, object: &'o Object) -> Option<&'o str> {
        let find = || {
            let (value, labelled) = (object.parse_uncached(), self.schema_of(object.api_version()));
            let fits = |version: &&str| self.schema_of(version).is_some_and(|schema| schema.knows_all_fields(&value));
            let written = list(&value, "metadata.managedFields").iter().rev().map(object_meta::api_version);
            let is_misfit = labelled.is_some_and(|schema| !schema.knows_all_fields(&value));
            written.filter(|_| is_misfit).find(fits).unwrap_or_default().to_owned()
        };
        Some(object.field(&self.unconverted_key, find)).filter(|version| !version.is_empty())
    }

    pub(crate) fn default(&self, value: &mut Value) {
        normalize_metadata(value);
        custom::apply_defaults(self.schema.written(), value);
    }

    /// Whether a stored object of this version lacks defaults that the current schema has.
    fn lacks_defaults(&self, object: &Object) -> bool {
        // Most schemas have no defaults, and their objects are served without being parsed.
        self.schema.has_defaults() && !custom::is_defaulted(self.schema.written(), object.value())
    }

    fn schema_of(&self, api_version: &str) -> Option<&Arc<Schema>> {
        self.schemas.iter().find(|schema| schema.is_of(api_version))
    }

    /// Whether [`Self::validate`] is known to compile no large regular expressions.
    pub(crate) fn is_without_large_patterns(&self) -> bool {
        self.schema.is_without_large_patterns()
    }

    /// Validates a new object, or an update of `old`.
    pub(crate) fn validate(&self, new: &Value, old: Option<&Value>) -> Vec<FieldError> {
        let Resource { group, kind, namespaced, .. } = &self.schema.resource;
        let mut errors = match old {
            None => kinds::validate_create(group, kind, *namespaced, new),
            Some(old) => kinds::validate_update(group, kind, new, old, None),
        };
        self.schema.check(new, old, &mut errors);
        // The fields behind the scale subresource must fit a Scale's types.
        let at = |path: &Vec<String>| (format!(".{}", path.join(".")), path.iter().fold(new, |at, field| &at[field]));
        for (path, replicas) in self.scale.iter().flat_map(|scale| [&scale.spec_replicas, &scale.status_replicas]).map(at) {
            let words = match replicas.as_i64() {
                Some(..0) => "should be a non-negative integer".to_owned(),
                Some(0x8000_0000..) => "should be less than or equal to 2147483647".to_owned(),
                None if !replicas.is_null() => format!("{path} accessor error: {}, expected int64", describe_type(replicas)),
                _ => continue,
            };
            errors.push(FieldError::invalid(&path.as_str().into(), replicas.as_i64().unwrap_or(0), words));
        }
        if let Some((path, selector)) = self.scale.as_ref().and_then(|scale| scale.selector.as_ref()).map(at)
            && !matches!(selector, Value::Null | Value::String(_))
        {
            errors.push(FieldError::invalid(
                &path.as_str().into(),
                "",
                format!("{path} accessor error: {}, expected string", describe_type(selector)),
            ));
        }
        errors
    }

    pub(crate) fn table(&self, objects: &[&Value], now: Timestamp) -> Value {
        columns::table(&self.columns, objects, now)
    }
}

/// Describes a value with the name of its Go type.
fn describe_type(value: &Value) -> String {
    format!("{} is of the type {}", format_like_go(value), go_type(value))
}

/// The Go type that a JSON value is decoded to, for upstream's error messages.
pub(crate) fn go_type(value: &Value) -> &'static str {
    match value {
        Value::Null => "<nil>",
        Value::String(_) => "string",
        Value::Bool(_) => "bool",
        Value::Array(_) => "[]interface {}",
        Value::Object(_) => "map[string]interface {}",
        Value::Number(number) if number.is_i64() => "int64",
        Value::Number(_) => "float64",
    }
}

/// Builds one handler for each served version of a CRD.
pub(crate) fn handlers(
    crd: &Arc<Value>,
    retirement: &RetirementSignal,
    webhook: Option<&Arc<dyn ConversionWebhook>>,
) -> Vec<Arc<ResourceHandler>> {
    versions(crd, retirement, webhook, |version| version["served"] == true)
}

/// Builds the handler of the storage version, whether it is served or not. Returns `None` if a built-in resource has the same name.
///
/// It is for finding and deleting objects, and has no conversion webhook.
pub(crate) fn stored_handler(served: &HandlerTable, crd: &Object) -> Option<Arc<ResourceHandler>> {
    let stored = versions(&crd.shared_value(), &RetirementSignal::default(), None, |version| version["storage"] == true).pop();
    stored.filter(|handler| !served.any_version(&handler.group, &handler.plural).is_some_and(|served| served.is_builtin()))
}

fn words(value: &Value) -> Vec<String> {
    value.as_array().into_iter().flatten().filter_map(|word| word.as_str().map(str::to_owned)).collect()
}

/// The CRD's accepted names, or its requested names until the controller has accepted any.
fn names(crd: &Value) -> &Value {
    let accepted = &crd["status"]["acceptedNames"];
    let has = |name: &str| accepted[name].as_str().is_some_and(|name| !name.is_empty());
    if has("plural") && has("kind") { accepted } else { &crd["spec"]["names"] }
}

/// Builds the handlers of the versions that `is_wanted` selects. Each has the schemas of all versions.
fn versions(
    crd: &Arc<Value>,
    retirement: &RetirementSignal,
    webhook: Option<&Arc<dyn ConversionWebhook>>,
    is_requested: fn(&Value) -> bool,
) -> Vec<Arc<ResourceHandler>> {
    let all = crd["spec"]["versions"].as_array().into_iter().flatten().enumerate();
    let schemas: Arc<[_]> =
        all.filter_map(|(index, version)| Some(Arc::new(Schema::new(crd.clone(), index, resource(crd, version)?)))).collect();
    let handler = |schema: &Arc<Schema>| {
        let kind = custom_kind(crd, schema, &schemas, retirement, webhook.cloned());
        Arc::new(ResourceHandler::custom(schema.resource.clone(), Arc::new(kind)))
    };
    schemas.iter().filter(|schema| is_requested(schema.version())).map(handler).collect()
}

fn resource(crd: &Value, version: &Value) -> Option<Resource> {
    let (spec, names) = (&crd["spec"], names(crd));
    let (group, plural, kind, name) =
        (spec["group"].as_str()?, names["plural"].as_str()?, names["kind"].as_str()?, version["name"].as_str()?);
    let stored = spec["versions"].as_array()?.iter().find(|version| version["storage"] == true)?;
    // Discovery lists only the read and delete verbs for a terminating CRD.
    let is_advertised = |verb: &&str| !(object_meta::is_terminating(crd) && matches!(*verb, "patch" | "create" | "update"));
    Some(Resource {
        group: group.to_owned(),
        version: name.to_owned(),
        plural: plural.to_owned(),
        singular: names["singular"].as_str().map_or_else(|| kind.to_lowercase(), str::to_owned),
        kind: kind.to_owned(),
        namespaced: spec["scope"] == "Namespaced",
        verbs: VERBS.into_iter().filter(is_advertised).map(str::to_owned).collect(),
        short_names: words(&names["shortNames"]),
        categories: words(&names["categories"]),
        subresources: subresources(version, GroupVersionKind::new(group, name, kind)),
        storage_version: stored["name"].as_str()?.to_owned(),
        definition: type_name(group, name, kind),
    })
}

/// The name of a version's OpenAPI definition.
fn type_name(group: &str, version: &str, kind: &str) -> String {
    let reversed: Vec<&str> = group.split('.').rev().collect();
    format!("{}.{version}.{kind}", reversed.join("."))
}

fn subresources(version: &Value, kind: GroupVersionKind) -> Vec<Subresource> {
    let verbs = || ["get", "patch", "update"].map(str::to_owned).to_vec();
    let mut all = Vec::new();
    if version["subresources"].get("status").is_some() {
        all.push(Subresource { name: "status".to_owned(), kind, verbs: verbs() });
    }
    if version["subresources"].get("scale").is_some() {
        all.push(Subresource { name: "scale".to_owned(), kind: GroupVersionKind::new("autoscaling", "v1", "Scale"), verbs: verbs() });
    }
    all
}

/// The warning for a deprecated version: the CRD's own text, or a default that names a newer version.
fn deprecation(spec: &Value, version: &Value) -> Option<String> {
    if version["deprecated"] != true {
        return None;
    }
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    if version["deprecationWarning"].is_string() {
        return Some(text(&version["deprecationWarning"]));
    }
    let (group, kind, old) = (text(&spec["group"]), text(&spec["names"]["kind"]), text(&version["name"]));
    let others = spec["versions"].as_array().into_iter().flatten().filter(|other| other["served"] == true && other["deprecated"] != true);
    let newer = others.filter_map(|other| other["name"].as_str()).filter(|name| preference(name) < preference(&old));
    let instead = newer.min_by_key(|name| preference(name)).map(|name| format!("; use {group}/{name} {kind}"));
    Some(format!("{group}/{old} {kind} is deprecated{}", instead.unwrap_or_default()))
}

/// The paths of the scale subresource are called JSONPaths, but upstream only splits them at dots.
fn split_scale_path(path: &str) -> impl Iterator<Item = &str> {
    path.strip_prefix('.').unwrap_or(path).split('.')
}

fn custom_kind(
    crd: &Value,
    schema: &Arc<Schema>,
    schemas: &Arc<[Arc<Schema>]>,
    retirement: &RetirementSignal,
    webhook: Option<Arc<dyn ConversionWebhook>>,
) -> CustomKind {
    let (spec, version, resource) = (&crd["spec"], schema.version(), &schema.resource);
    let path = |text: &str| split_scale_path(text).map(str::to_owned).collect::<Vec<_>>();
    let scale = version["subresources"].get("scale").map(|scale| ScalePaths {
        spec_replicas: path(scale["specReplicasPath"].as_str().unwrap_or_default()),
        status_replicas: path(scale["statusReplicasPath"].as_str().unwrap_or_default()),
        selector: scale["labelSelectorPath"].as_str().filter(|text| !text.is_empty()).map(path),
    });
    let selectable = version["selectableFields"].as_array().into_iter().flatten();
    let named = |field: &str| (field.to_owned(), format!("{} {} {field}", crd["metadata"]["generation"], resource.version));
    CustomKind {
        schema: schema.clone(),
        schemas: schemas.clone(),
        webhook,
        since: object_meta::text(crd, "resourceVersion").parse().unwrap_or(0),
        unconverted_key: format!("unconverted@{}", crd["metadata"]["generation"]),
        retirement: retirement.clone(),
        list_kind: names(crd)["listKind"].as_str().map_or_else(|| format!("{}List", resource.kind), str::to_owned),
        scale,
        selectable: selectable.filter_map(|one| Some(named(one["jsonPath"].as_str()?.trim_start_matches('.')))).collect(),
        deprecation: deprecation(spec, version),
        columns: columns::read(&version["additionalPrinterColumns"]),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::blocking;
    use crate::handlers::runtime_config::RuntimeConfig;
    use serde_json::json;

    fn served(crd: Value) -> Vec<Arc<ResourceHandler>> {
        handlers(&Arc::new(crd), &RetirementSignal::default(), None)
    }

    #[test]
    fn tables_use_the_crds_printer_columns() {
        let crd = json!({"spec": {
            "group": "sea.example", "scope": "Namespaced", "names": {"plural": "crowns", "kind": "Crown"},
            "versions": [
                {"name": "v1", "served": true, "storage": true, "additionalPrinterColumns": [
                    {"name": "Pearls", "type": "integer", "jsonPath": ".spec.pearls"},
                    {"name": "Owner", "type": "string", "jsonPath": ".spec.owner", "priority": 1},
                ]},
                {"name": "v2", "served": true, "storage": false},
            ],
        }});
        let crown = json!({"metadata": {"name": "a"}, "spec": {"pearls": 3, "owner": "x"}});
        let expected = [
            (json!([["Name", 0], ["Pearls", 0], ["Owner", 1]]), json!(["a", 3, "x"])),
            (json!([["Name", 0], ["Age", 0]]), json!(["a", null])),
        ];
        for (handler, (columns, cells)) in served(crd).iter().zip(expected) {
            let table = handler.table(&[&crown], Timestamp::from_seconds(0));
            let found: Vec<_> =
                table["columnDefinitions"].as_array().unwrap().iter().map(|column| json!([column["name"], column["priority"]])).collect();
            assert_eq!((json!(found), &table["rows"][0]["cells"]), (columns, &cells), "{}", handler.version);
        }
    }

    #[tokio::test]
    async fn only_schemas_with_large_patterns_validate_exclusively() {
        for (pattern, is_checked) in [("^[a-z]+$", true), (r"^\pL{1,256}$", false)] {
            let schema = json!({"openAPIV3Schema": {"properties": {"a": {"pattern": pattern}}}});
            let version = json!({"name": "v1", "served": true, "storage": true, "schema": schema});
            let kinds =
                served(json!({"spec": {"group": "sea.example", "names": {"plural": "crowns", "kind": "Crown"}, "versions": [version]}}));
            let object = json!({"metadata": {"name": "a"}, "a": "1"});
            let wrong = || kinds[0].run_validation(|| kinds[0].validate_create(&object).len());
            assert_eq!(wrong().await, 1);
            let meanwhile = blocking::run_exclusive(|| futures::FutureExt::now_or_never(wrong())).await;
            assert_eq!(meanwhile.is_some(), is_checked, "{pattern}");
        }
    }

    #[test]
    fn a_scale_without_a_path_to_its_selector_has_none() {
        let scale = |selector: &str| {
            let paths =
                json!({"specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas", "labelSelectorPath": selector});
            let version = json!({"name": "v1", "served": true, "storage": true, "subresources": {"scale": paths}});
            let crd = json!({"spec": {"group": "sea.example", "names": {"plural": "crowns", "kind": "Crown"}, "versions": [version]}});
            served(crd)[0].scale_paths().unwrap()
        };
        assert_eq!((scale("").spec_replicas, scale("").selector), (vec!["spec".to_owned(), "replicas".to_owned()], None));
        assert_eq!(scale(".status.selector").selector, Some(vec!["status".to_owned(), "selector".to_owned()]));
    }

    #[test]
    fn the_openapi_hash_changes_with_the_schema() {
        let hash = |plural: &str, more: Value| {
            let mut version = json!({"name": "v1", "served": true, "storage": true});
            version.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
            let crd = json!({"spec": {"group": "sea.example", "names": {"plural": plural, "kind": "Crown"}, "versions": [version]}});
            let all = HandlerTable::builtin(&RuntimeConfig::default()).with_custom(served(crd));
            crate::discovery::openapi::document_hash(&all, "apis/sea.example/v1")
        };
        let plain = hash("crowns", json!({}));
        assert_eq!(plain, hash("crowns", json!({"additionalPrinterColumns": []})));
        assert_ne!(plain, hash("crowns", json!({"selectableFields": [{"jsonPath": ".a"}]})));
        assert_ne!(plain, hash("crownlets", json!({})));
        assert_ne!(plain, hash("crowns", json!({"subresources": {"status": {}}})));
        assert_ne!(plain, hash("crowns", json!({"schema": {"openAPIV3Schema": {"type": "object"}}})));
    }

    #[test]
    fn custom_groups_are_sorted_after_built_in_groups() {
        let crd = |group: &str| {
            let names = json!({"plural": "crowns", "kind": "Crown"});
            let version = json!({"name": "v1", "served": true, "storage": true});
            json!({"spec": {"group": group, "scope": "Cluster", "names": names, "versions": [version]}})
        };
        let custom: Vec<_> = ["sea.example", "air.example"].into_iter().flat_map(|group| served(crd(group))).collect();
        // A cluster-scoped resource has no namespace to select by.
        assert_eq!(["metadata.name", "metadata.namespace"].map(|field| custom[0].selects_by(field)), [true, false]);
        let all = HandlerTable::builtin(&RuntimeConfig::default()).with_custom(custom);
        let groups: Vec<_> = all.groups().into_iter().map(|(group, _)| group).collect();
        assert!(groups.ends_with(&["storagemigration.k8s.io", "air.example", "sea.example"]), "{groups:?}");
    }

    #[test]
    fn deprecated_versions_have_warnings() {
        let version = |name: &str, more: Value| {
            let mut version = json!({"name": name, "served": true, "storage": name == "v1"});
            version.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
            version
        };
        let crd = json!({"spec": {"group": "sea.example", "names": {"plural": "crowns", "kind": "Crown"}, "versions": [
            version("v1", json!({})),
            version("v1beta1", json!({"deprecated": true})),
            version("v2", json!({"deprecated": true})),
            version("v1alpha1", json!({"deprecated": true, "deprecationWarning": "use pearls"})),
        ]}});
        let messages: Vec<_> = served(crd).iter().map(|handler| handler.deprecation().unwrap_or_default()).collect();
        let expected =
            ["", "sea.example/v1beta1 Crown is deprecated; use sea.example/v1 Crown", "sea.example/v2 Crown is deprecated", "use pearls"];
        assert_eq!(messages, expected);
    }

    /// The handler of a custom resource whose `spec` has this schema.
    fn of_spec(spec: &Value) -> Arc<ResourceHandler> {
        let schema = json!({"type": "object", "properties": {"spec": spec}});
        let version = json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}});
        let names = json!({"plural": "crowns", "kind": "Crown"});
        let crd = json!({"spec": {"group": "sea.example", "scope": "Namespaced", "names": names, "versions": [version]}});
        served(crd).remove(0)
    }

    fn crown(spec: &Value) -> Value {
        let metadata = json!({"name": "a", "namespace": "n", "uid": "u", "generation": 1});
        json!({"apiVersion": "sea.example/v1", "kind": "Crown", "metadata": metadata, "spec": spec})
    }

    #[test]
    fn stored_objects_are_served_with_current_defaults() {
        let handler =
            of_spec(&json!({"type": "object", "properties": {"pearls": {"type": "integer", "default": 3}, "name": {"type": "string"}}}));
        let (old, whole) = (crown(&json!({"name": "x"})), crown(&json!({"name": "x", "pearls": 3})));
        let served = |value: &Value| handler.serves_as_stored(&Object::unstored(value.clone()).unwrap());
        assert!(!served(&old) && served(&whole));
        assert_eq!(handler.to_served_version(&old), whole);
        // Writing back the served defaults is not a change of the spec.
        let mut new = whole.clone();
        handler.prepare_for_update(&mut new, &handler.with_current_schema(&old), "");
        assert_eq!(new["metadata"]["generation"], 1);
    }

    #[test]
    fn changing_the_stored_version_keeps_the_generation() {
        let handler = of_spec(&json!({"type": "object"}));
        let (mut old, mut new) = (crown(&json!({})), crown(&json!({})));
        old["apiVersion"] = json!("sea.example/v1alpha1");
        handler.prepare_for_update(&mut new, &handler.with_current_schema(&old), "");
        assert_eq!(new["metadata"]["generation"], 1);
    }

    #[test]
    fn fields_removed_from_the_schema_are_not_served() {
        let handler = of_spec(&json!({"type": "object", "properties": {"name": {"type": "string"}}}));
        let (now, then) = (crown(&json!({"name": "x"})), crown(&json!({"name": "x", "pearls": 3})));
        let served = |value: &Value| handler.serves_as_stored(&Object::unstored(value.clone()).unwrap());
        assert!(served(&now) && !served(&then));
        assert_eq!(handler.to_served_version(&then), now);
    }

    #[test]
    fn each_version_has_its_own_fields() {
        let version = |name: &str, own: &str| {
            let fields = json!({"both": {"type": "string"}, (own): {"type": "string"}});
            let schema = json!({"type": "object", "properties": {"spec": {"type": "object", "properties": fields}}});
            json!({"name": name, "served": true, "storage": name == "v1", "schema": {"openAPIV3Schema": schema}})
        };
        let crd = json!({"spec": {
            "group": "sea.example", "scope": "Namespaced", "names": {"plural": "crowns", "kind": "Crown"},
            "versions": [version("v1", "old"), version("v2", "new")],
        }});
        let newer = served(crd).remove(1);
        assert_eq!(newer.to_served_version(&crown(&json!({"both": "a", "old": "b"})))["spec"], json!({"both": "a"}));
        let mut written = crown(&json!({"both": "a", "new": "c"}));
        newer.custom_kind().unwrap().prune_for_storage(&mut written);
        assert_eq!(written["spec"], json!({"both": "a"}));
    }

    #[test]
    fn validation_ratchets_on_unchanged_fields() {
        let handler =
            of_spec(&json!({"type": "object", "properties": {"pearls": {"type": "integer", "maximum": 5}, "name": {"type": "string"}}}));
        let messages = |new: &Value, old: &Value| {
            let errors = handler.validate_update(new, old, "");
            errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("|")
        };
        let old = crown(&json!({"pearls": 9}));
        assert_eq!(messages(&crown(&json!({"pearls": 9, "name": "x"})), &old), "");
        assert_eq!(
            messages(&crown(&json!({"pearls": 8})), &old),
            "spec.pearls: Invalid value: 8: spec.pearls in body should be less than or equal to 5"
        );
        let mut other = old.clone();
        other["metadata"]["uid"] = json!("v");
        assert_eq!(messages(&other, &old), "metadata.uid: Invalid value: \"v\": field is immutable");
        // Decoding checks only the metadata's types. Schema validation checks the rest.
        assert_eq!(handler.mismatch(&crown(&json!({"pearls": "many"}))), None);
        let text = handler.mismatch(&json!({"metadata": {"labels": {"a": 1}}})).unwrap();
        assert!(text.reason.contains("json: cannot unmarshal number into Go struct field"), "{text:?}");
    }
}
