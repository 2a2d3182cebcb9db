//! The schemas of a CRD's versions. They are compiled lazily, because some operators install hundreds of CRDs that never have an object.

use serde_json::{Map, Value, json};
use sha2::{Digest, Sha256};
use std::sync::{Arc, LazyLock, OnceLock};
use tricorn_meta::{FieldError, gvk};
use tricorn_schema::custom::Rules;
use tricorn_schema::{Definitions, Resource, RootSchema, SchemaNode, custom, openapi};

const OBJECT_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";

/// The OpenAPI definitions behind ObjectMeta, which every custom resource refers to.
static METADATA_TYPES: LazyLock<Map<String, Value>> = LazyLock::new(|| {
    let wanted = |name: &String| name.starts_with("io.k8s.apimachinery.pkg.apis.meta.v1.");
    openapi::definitions_with_descriptions().into_iter().filter(|(name, _)| wanted(name)).collect()
});

/// [`METADATA_TYPES`], compiled.
static METADATA: LazyLock<Definitions> = LazyLock::new(|| Definitions::from_openapi(&json!({"definitions": *METADATA_TYPES})));

/// The description of a field of ObjectMeta.
pub(super) fn metadata_description(field: &str) -> &'static str {
    METADATA_TYPES.get(OBJECT_META).and_then(|definition| definition["properties"][field]["description"].as_str()).unwrap_or_default()
}

/// The schema of one version.
pub(in crate::handlers) struct Schema {
    /// The CRD, shared with the watch cache. `index` is this version's position in `spec.versions`.
    crd: Arc<Value>,
    index: usize,
    pub resource: Resource,
    has_defaults: OnceLock<bool>,
    has_large_patterns: OnceLock<bool>,
    rules: OnceLock<Option<Arc<Rules>>>,
    types: OnceLock<RootSchema>,
    hash: OnceLock<String>,
}

impl Schema {
    pub fn new(crd: Arc<Value>, index: usize, resource: Resource) -> Self {
        Self {
            crd,
            index,
            resource,
            has_defaults: OnceLock::new(),
            has_large_patterns: OnceLock::new(),
            rules: OnceLock::new(),
            types: OnceLock::new(),
            hash: OnceLock::new(),
        }
    }

    /// This version's entry in `spec.versions`.
    pub fn version(&self) -> &Value {
        &self.crd["spec"]["versions"][self.index]
    }

    /// The `openAPIV3Schema` as the CRD has it.
    pub fn written(&self) -> &Value {
        &self.version()["schema"]["openAPIV3Schema"]
    }

    /// Whether objects with this `apiVersion` are of this version.
    pub fn is_of(&self, api_version: &str) -> bool {
        gvk::split_api_version(api_version).1 == self.resource.version
    }

    /// Whether pruning would leave an object as it is.
    pub fn knows_all_fields(&self, object: &Value) -> bool {
        let schema = self.written();
        let keeps = schema.is_null() || schema["x-kubernetes-preserve-unknown-fields"] == true;
        object.as_object().into_iter().flatten().all(|(name, field)| {
            let own = matches!(name.as_str(), "apiVersion" | "kind" | "metadata");
            own || schema["properties"].get(name).map_or(keeps, |property| custom::is_pruned(property, field))
        })
    }

    pub fn has_defaults(&self) -> bool {
        *self.has_defaults.get_or_init(|| custom::has_defaults(self.written()))
    }

    /// Returns `false` until the first validation has inspected the patterns and compiled the rules.
    pub fn is_without_large_patterns(&self) -> bool {
        self.has_large_patterns.get() == Some(&false)
    }

    /// Appends the schema violations of a new object, or of an update of `old`.
    pub fn check(&self, new: &Value, old: Option<&Value>, errors: &mut Vec<FieldError>) {
        self.has_large_patterns.get_or_init(|| {
            self.rules();
            custom::has_large_patterns(self.written())
        });
        custom::SchemaValidator::new(self.written()).check_object(new, old, errors);
    }

    /// The CEL rules, if the schema has any. The first call compiles them.
    pub fn rules(&self) -> Option<&Rules> {
        self.rules.get_or_init(|| Rules::compile(self.written()).map(Arc::new)).as_deref()
    }

    /// Takes over the compiled rules of an equal schema.
    pub fn reuse_rules(&self, equal: &Self) {
        if let Some(rules) = equal.rules.get() {
            self.rules.get_or_init(|| rules.clone());
        }
    }

    /// The type of objects, for pruning and merging.
    pub fn node(&self) -> SchemaNode<'_> {
        self.types.get_or_init(|| METADATA.clone().with_root(&self.resource.definition, &custom::close_objects(self.definition()))).node()
    }

    /// The schema with `apiVersion`, `kind` and `metadata` added.
    fn definition(&self) -> Value {
        let schema = self.written();
        let mut definition =
            if schema.is_object() { schema.clone() } else { json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true}) };
        custom::add_type_and_object_meta(&mut definition, &json!({"$ref": format!("#/definitions/{OBJECT_META}")}));
        definition
    }

    /// A hash that changes with the schema and the selectable fields.
    pub fn hash(&self) -> &str {
        self.hash.get_or_init(|| {
            data_encoding::HEXUPPER.encode(&Sha256::digest(format!("{}{}", self.written(), self.version()["selectableFields"])))
        })
    }
}
