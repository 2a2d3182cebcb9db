//! The schemas of all versions of a definition. Some operators bring hundreds of kinds, most of which never have an object: nothing is made of a
//! schema until somebody needs it.

use serde_json::{Map, Value, json};
use sha2::{Digest, Sha256};
use std::sync::{Arc, LazyLock, OnceLock};
use tricorn_meta::{FieldError, gvk};
use tricorn_schema::{Definitions, Node, Resource, Rooted, custom, openapi};

const OBJECT_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";

/// The types that metadata is made of; every custom kind refers to them.
static METADATA_TYPES: LazyLock<Map<String, Value>> = LazyLock::new(|| {
    let wanted = |name: &String| name.starts_with("io.k8s.apimachinery.pkg.apis.meta.v1.");
    openapi::described_definitions().into_iter().filter(|(name, _)| wanted(name)).collect()
});

/// The same, read.
static METADATA: LazyLock<Definitions> = LazyLock::new(|| Definitions::from_openapi(&json!({"definitions": *METADATA_TYPES})));

/// What is said of a field of metadata.
pub(super) fn metadata_description(field: &str) -> &'static str {
    METADATA_TYPES.get(OBJECT_META).and_then(|definition| definition["properties"][field]["description"].as_str()).unwrap_or_default()
}

/// The schema of one version.
pub(super) struct Schema {
    /// The definition, which the cache holds as well, and the place of this version in it.
    crd: Arc<Value>,
    index: usize,
    pub resource: Resource,
    has_defaults: OnceLock<bool>,
    has_large_patterns: OnceLock<bool>,
    types: OnceLock<Rooted>,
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
            types: OnceLock::new(),
            hash: OnceLock::new(),
        }
    }

    /// All that the definition says of this version.
    pub fn version(&self) -> &Value {
        &self.crd["spec"]["versions"][self.index]
    }

    /// The schema as the definition has it.
    pub fn written(&self) -> &Value {
        &self.version()["schema"]["openAPIV3Schema"]
    }

    /// Whether objects with this `apiVersion` are of this version.
    pub fn is_of(&self, api_version: &str) -> bool {
        gvk::split_api_version(api_version).1 == self.resource.version
    }

    pub fn has_defaults(&self) -> bool {
        *self.has_defaults.get_or_init(|| custom::has_defaults(self.written()))
    }

    /// Not known before the first check.
    pub fn is_without_large_patterns(&self) -> bool {
        self.has_large_patterns.get() == Some(&false)
    }

    /// Adds what the schema refuses of an object that was `old` before, if it was anything.
    pub fn check(&self, new: &Value, old: Option<&Value>, errors: &mut Vec<FieldError>) {
        self.has_large_patterns.get_or_init(|| custom::has_large_patterns(self.written()));
        custom::Rules::new(self.written()).check_object(new, old, errors);
    }

    /// The type of objects, for pruning and merging.
    pub fn node(&self) -> Node<'_> {
        self.types.get_or_init(|| METADATA.clone().with(&self.resource.definition, &custom::closed(self.definition()))).node()
    }

    /// The whole type, with the fields that every object has.
    fn definition(&self) -> Value {
        let schema = self.written();
        let mut definition =
            if schema.is_object() { schema.clone() } else { json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true}) };
        custom::with_own_fields(&mut definition, &json!({"$ref": format!("#/definitions/{OBJECT_META}")}));
        definition
    }

    /// Changes when the type does.
    pub fn hash(&self) -> &str {
        self.hash.get_or_init(|| {
            data_encoding::HEXUPPER.encode(&Sha256::digest(format!("{}{}", self.written(), self.version()["selectableFields"])))
        })
    }
}
