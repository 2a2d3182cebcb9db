//! [`ResourceHandler`]: the schema, strategy and storage location of one resource in one version.
//!
//! Handlers do no I/O, except through a CRD's conversion webhook. Built-in and custom resources differ only in where their data comes from.

mod conversion;
pub(crate) mod custom;
mod fields;
mod pod_subresources;
mod runtime_config;
mod strategy;
mod table;
mod target;
mod versions;
pub(crate) mod warnings;

pub use runtime_config::RuntimeConfig;
pub(crate) use table::{HandlerTable, preference};
pub(crate) use target::Target;

use custom::{CustomKind, VERBS};
use serde_json::Value;
use std::sync::Arc;
use tricorn_meta::{GroupVersionKind, GroupVersionResource, Timestamp, gvk};
use tricorn_registry::StoredResource;
use tricorn_schema::{Resource, SchemaNode};

/// The field paths behind the scale subresource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ScalePaths {
    pub spec_replicas: Vec<String>,
    pub status_replicas: Vec<String>,
    pub selector: Option<Vec<String>>,
}

/// Where the schema comes from.
enum Source {
    Builtin(SchemaNode<'static>),
    Custom(Arc<CustomKind>),
}

/// Describes one served version of a resource.
pub(crate) struct ResourceHandler {
    pub group: String,
    pub version: String,
    pub kind: String,
    pub plural: String,
    pub namespaced: bool,
    pub resource: Resource,
    pub stored: StoredResource,
    source: Source,
}

impl ResourceHandler {
    fn builtin(resource: &Resource) -> Option<Self> {
        let stored = StoredResource::builtin(&resource.group, &resource.plural, resource.namespaced);
        Some(Self::new(resource.clone(), stored, Source::Builtin(resource.schema()?)))
    }

    /// A version of a custom resource.
    pub(crate) fn custom(resource: Resource, kind: Arc<CustomKind>) -> Self {
        let stored = StoredResource::custom(&resource.group, &resource.plural, resource.namespaced);
        Self::new(resource, stored, Source::Custom(kind))
    }

    fn new(resource: Resource, stored: StoredResource, source: Source) -> Self {
        Self {
            group: resource.group.clone(),
            version: resource.version.clone(),
            kind: resource.kind.clone(),
            plural: resource.plural.clone(),
            namespaced: resource.namespaced,
            resource,
            stored,
            source,
        }
    }

    pub(crate) fn api_version(&self) -> String {
        gvk::join_api_version(&self.group, &self.version)
    }

    pub(crate) fn gvk(&self) -> GroupVersionKind {
        self.resource.gvk()
    }

    pub(crate) fn gvr(&self) -> GroupVersionResource {
        GroupVersionResource::new(&*self.group, &*self.version, &*self.plural)
    }

    pub(crate) fn list_kind(&self) -> String {
        match &self.source {
            Source::Builtin(_) => format!("{}List", self.kind),
            Source::Custom(kind) => kind.list_kind.clone(),
        }
    }

    pub(crate) fn is_builtin(&self) -> bool {
        matches!(self.source, Source::Builtin(_))
    }

    /// Whether this is the given resource, in any version.
    pub(crate) fn is(&self, group: &str, plural: &str) -> bool {
        self.group == group && self.plural == plural
    }

    /// The custom resource's details, or `None` for a built-in one.
    pub(crate) fn custom_kind(&self) -> Option<&CustomKind> {
        match &self.source {
            Source::Builtin(_) => None,
            Source::Custom(kind) => Some(kind),
        }
    }

    /// Whether the verb is served. For a terminating CRD this includes verbs that discovery omits.
    pub(crate) fn has_verb(&self, verb: &str) -> bool {
        if self.is_builtin() { self.resource.has_verb(verb) } else { VERBS.contains(&verb) }
    }

    pub(crate) fn has_subresource(&self, name: &str) -> bool {
        self.resource.subresource(name).is_some()
    }

    pub(crate) fn has_status(&self) -> bool {
        self.has_subresource("status")
    }

    /// The schema of the objects.
    pub(crate) fn node(&self) -> SchemaNode<'_> {
        match &self.source {
            Source::Builtin(node) => *node,
            Source::Custom(kind) => kind.node(),
        }
    }

    /// The input for a custom resource's OpenAPI documents.
    pub(crate) fn published(&self) -> Option<tricorn_schema::openapi::CustomResourceVersion<'_>> {
        self.custom_kind().map(CustomKind::published)
    }

    /// The objects as a meta.k8s.io/v1 Table, without the objects in its rows.
    pub(crate) fn table(&self, objects: &[&Value], now: Timestamp) -> Value {
        match &self.source {
            Source::Builtin(_) => tricorn_schema::columns::table(&self.group, &self.kind, objects, now),
            Source::Custom(kind) => kind.table(objects, now),
        }
    }

    /// The field behind a Scale's `spec.replicas` in any version of this resource, if that version has a Scale.
    pub(crate) fn replicas_path(&self, api_version: &str) -> Option<Vec<&str>> {
        self.custom_kind().map_or_else(|| Some(vec!["spec", "replicas"]), |kind| kind.replicas_path(api_version))
    }

    pub(crate) fn scale_paths(&self) -> Option<ScalePaths> {
        match &self.source {
            Source::Custom(kind) => kind.scale.clone(),
            Source::Builtin(_) if self.has_subresource("scale") => {
                let path = |text: &str| text.split('.').map(str::to_owned).collect::<Vec<_>>();
                Some(ScalePaths {
                    spec_replicas: path("spec.replicas"),
                    status_replicas: path("status.replicas"),
                    selector: Some(path("spec.selector")),
                })
            }
            Source::Builtin(_) => None,
        }
    }
}
