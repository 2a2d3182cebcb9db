//! One request on its way through the webhooks and policies of a phase, with its objects in each version that they ask for.

use crate::context::RequestContext;
use crate::handlers::{HandlerTable, ResourceHandler};
use crate::object_meta;
use crate::storage::Storage;
use serde_json::Value;
use std::sync::Arc;
use tricorn_admission::{AdmissionAttributes, ClusterReader, Matched, Matcher};
use tricorn_meta::json::equal;
use tricorn_meta::{GroupVersionKind, Status, gvk, names};
use tricorn_schema::{SchemaNode, definition_name, definitions};

/// A request's objects in one version.
#[derive(Clone, Copy)]
pub(crate) struct Objects<'a> {
    pub object: Option<&'a Value>,
    pub old_object: Option<&'a Value>,
}

/// What webhooks and policies see of a request, and the means to change it.
pub(crate) struct Dispatch<'a, 'r> {
    pub context: &'a RequestContext,
    pub cluster: &'a dyn ClusterReader,
    request: &'a mut AdmissionAttributes<'r>,
    handlers: Arc<HandlerTable>,
    /// The object and the old object in other versions than the request holds them in.
    converted: Vec<Value>,
    converted_old: Vec<Value>,
    /// Set while the request holds a patched object: the kind that [`Self::write_back`] converts it to.
    original_kind: Option<GroupVersionKind>,
}

fn is_in(object: &Value, kind: &GroupVersionKind) -> bool {
    gvk::split_api_version(object_meta::api_version(object)) == (&kind.group, &kind.version)
}

/// The form of `object` in `kind`'s version: itself, or one of its `converted` forms.
fn find<'v>(object: Option<&'v Value>, converted: &'v [Value], kind: &GroupVersionKind) -> Option<&'v Value> {
    object.into_iter().chain(converted).find(|object| is_in(object, kind))
}

impl<'a, 'r> Dispatch<'a, 'r> {
    pub(super) fn new(
        storage: &Storage,
        context: &'a RequestContext,
        request: &'a mut AdmissionAttributes<'r>,
        cluster: &'a dyn ClusterReader,
    ) -> Self {
        let handlers = storage.handlers.load_full();
        Self { context, cluster, request, handlers, converted: Vec::new(), converted_old: Vec::new(), original_kind: None }
    }

    /// The request. Its objects may be in any version, so read more than their metadata through [`Self::objects`].
    pub(crate) fn request(&self) -> &AdmissionAttributes<'r> {
        self.request
    }

    /// Returns the version in which the request matches, if it does.
    pub(crate) async fn matches(&self, matcher: &Matcher) -> Result<Option<Matched>, Status> {
        matcher.matches(self.request, || self.equivalents(), self.cluster).await
    }

    /// The request's resource and subresource in all versions that have them.
    fn equivalents(&self) -> Vec<Matched> {
        let Some(own) = self.handler(&Matched::requested(self.request)) else { return Vec::new() };
        let siblings = self.handlers.all().iter().filter(|other| other.plural == own.plural && other.stored_group() == own.stored_group());
        let equivalent = |other: &Arc<ResourceHandler>| {
            let kind = match self.request.subresource {
                "" => other.gvk(),
                subresource => other.resource.subresource(subresource)?.kind.clone(),
            };
            Some(Matched { resource: other.gvr(), kind })
        };
        siblings.filter_map(equivalent).collect()
    }

    fn handler(&self, matched: &Matched) -> Option<Arc<ResourceHandler>> {
        self.handlers.get(&matched.resource.group, &matched.resource.version, &matched.resource.resource)
    }

    /// The schema of the objects in this version.
    pub(crate) fn schema(&self, matched: &Matched) -> Result<ObjectSchema, Status> {
        let GroupVersionKind { group, version, kind } = &matched.kind;
        match self.handler(matched).filter(|handler| handler.gvk() == matched.kind) {
            Some(handler) => Ok(ObjectSchema::Resource(handler)),
            None => definitions()
                .node(&definition_name(group, version, kind))
                .map(ObjectSchema::Subresource)
                .ok_or_else(|| Status::internal(format_args!("no schema is known for {}", matched.kind))),
        }
    }

    /// Converts the objects for [`Self::objects`], unless that has been done.
    pub(crate) async fn convert(&mut self, matched: &Matched) -> Result<(), Status> {
        let kind = &matched.kind;
        if self.request.object.is_some() && self.objects(matched).object.is_none() {
            self.write_back().await?;
            if let Some(object) = self.request.object.as_ref().filter(|object| !is_in(object, kind)) {
                self.converted.push(self.to_version(object.clone(), kind).await?);
            }
        }
        if let Some(old) = self.request.old_object.as_deref().filter(|_| self.objects(matched).old_object.is_none()) {
            self.converted_old.push(self.to_version(old.clone(), kind).await?);
        }
        Ok(())
    }

    async fn to_version(&self, object: Value, kind: &GroupVersionKind) -> Result<Value, Status> {
        let handler = self.handler(&Matched::requested(self.request)).ok_or_else(Status::path_not_found)?;
        handler.convert(object, &kind.api_version()).await
    }

    /// The objects in this version. Call [`Self::convert`] first, and again after [`Self::set_object`].
    pub(crate) fn objects(&self, matched: &Matched) -> Objects<'_> {
        Objects {
            object: find(self.request.object.as_ref(), &self.converted, &matched.kind),
            old_object: find(self.request.old_object.as_deref(), &self.converted_old, &matched.kind),
        }
    }

    /// Replaces the object with `patched`, which is in this version, and applies its defaults. Returns whether the patch changed it, or
    /// why the result is no object of its kind.
    pub(crate) fn set_object(&mut self, matched: &Matched, mut patched: Value) -> Result<bool, String> {
        let schema = self.schema(matched).map_err(|err| err.to_string())?;
        schema.decode(&matched.kind, &mut patched)?;
        let is_changed = !self.objects(matched).object.is_some_and(|before| equal(before, &patched));
        if let ObjectSchema::Resource(handler) = &schema {
            handler.default(&mut patched);
        }
        self.original_kind.get_or_insert_with(|| GroupVersionKind::of(self.request.new_object()));
        self.request.object = Some(patched);
        self.converted.clear();
        Ok(is_changed)
    }

    /// Converts a patched object back to the version that the request held it in. Only now is a custom object pruned, so that webhooks
    /// can pass unknown fields to later ones, as upstream.
    pub(super) async fn write_back(&mut self) -> Result<(), Status> {
        let Some(kind) = self.original_kind.take() else { return Ok(()) };
        let Some(mut object) = self.request.object.take() else { return Ok(()) };
        if !is_in(&object, &kind) {
            object = self.to_version(object, &kind).await?;
        }
        if let Some(handler) = self.handlers.get(&kind.group, &kind.version, &self.request.resource.resource) {
            handler.prune(&mut object);
        }
        self.request.object = Some(object);
        self.converted.clear();
        Ok(())
    }

    /// Gives the object the form that Go would serialize. Patches rely on fields that are always present, such as a container's
    /// `resources`.
    pub(super) fn normalize(&mut self) {
        self.request.object.iter_mut().for_each(tricorn_schema::normalize_builtin);
    }

    /// Adds an audit annotation, if the request is audited and `key` is a qualified name with a prefix. The first value of a key wins.
    pub(crate) fn annotate(&self, key: impl std::fmt::Display, value: impl FnOnce() -> String) {
        self.context.with_audit(|record| {
            let key = key.to_string();
            if key.contains('/') && names::qualified_name(&key).is_empty() {
                record.annotate(key, &value());
            } else {
                tracing::warn!(key, "dropped an audit annotation with an invalid key");
            }
        });
    }
}

/// The schema of a request's objects.
pub(crate) enum ObjectSchema {
    Resource(Arc<ResourceHandler>),
    /// A kind that is not stored, such as Scale or PodExecOptions.
    Subresource(SchemaNode<'static>),
}

impl ObjectSchema {
    pub(crate) fn node(&self) -> SchemaNode<'_> {
        match self {
            Self::Resource(handler) => handler.node(),
            Self::Subresource(node) => *node,
        }
    }

    /// Treats a patched object as Go's decoder would: checks its types, and drops the unknown fields of a built-in kind.
    fn decode(&self, kind: &GroupVersionKind, object: &mut Value) -> Result<(), String> {
        if let Some(why) = tricorn_meta::json::unreadable_reason(object) {
            return Err(why);
        }
        let fields = object.as_object_mut().ok_or("the patched object is not a JSON object")?;
        for (field, expected) in [("kind", kind.kind.clone()), ("apiVersion", kind.api_version())] {
            let found = fields.entry(field).or_insert_with(|| expected.as_str().into());
            if *found != expected {
                return Err(format!("the patch changed {field} from {expected:?} to {found}"));
            }
        }
        match self {
            Self::Resource(handler) if !handler.is_builtin() => {
                handler.mismatch(object).map_or(Ok(()), |wrong| Err(wrong.reason))?;
                tricorn_schema::normalize_custom(object);
            }
            _ => {
                tricorn_schema::prune(self.node(), object);
                tricorn_schema::find_type_mismatch(self.node(), object).map_or(Ok(()), |wrong| Err(wrong.reason))?;
                tricorn_schema::normalize(self.node(), object);
            }
        }
        Ok(())
    }
}
