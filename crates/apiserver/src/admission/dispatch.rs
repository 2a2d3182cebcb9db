//! One request on its way through the webhooks and policies of a phase, with its objects in each version that they ask for.

use super::{AdmissionMetrics, DynamicAdmission};
use crate::context::RequestContext;
use crate::handlers::ResourceHandler;
use crate::object_meta;
use crate::storage::Storage;
use serde_json::Value;
use tricorn_admission::{AdmissionAttributes, ClusterReader, Matched, Matcher};
use tricorn_meta::json::equal;
use tricorn_meta::{GroupVersionKind, GroupVersionResource, Status, gvk, names};
use tricorn_schema::{Resource, SchemaNode, definition_name, definitions};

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
    pub metrics: &'a AdmissionMetrics,
    storage: &'a Storage,
    /// The handler of the resource and version in the request's URL.
    handler: &'a ResourceHandler,
    request: &'a mut AdmissionAttributes<'r>,
    /// The object and the old object in other versions than the request holds them in.
    converted: Vec<Value>,
    converted_old: Vec<Value>,
    /// Set while the request holds a patched object: the `apiVersion` that [`Self::write_back`] converts it to.
    internal_version: Option<String>,
    /// Whether the object has the form that Go would serialize.
    is_normalized: bool,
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
        admission: &'a DynamicAdmission,
        context: &'a RequestContext,
        handler: &'a ResourceHandler,
        request: &'a mut AdmissionAttributes<'r>,
        cluster: &'a dyn ClusterReader,
    ) -> Self {
        let (metrics, storage, converted, converted_old) = (&*admission.metrics, &*admission.storage, Vec::new(), Vec::new());
        Self { context, cluster, metrics, storage, handler, request, converted, converted_old, internal_version: None, is_normalized: true }
    }

    /// The request. Its objects may be in any version, so read more than their metadata through [`Self::objects`].
    pub(crate) fn request(&self) -> &AdmissionAttributes<'r> {
        self.request
    }

    /// Returns the version in which the request matches, if it does.
    pub(crate) async fn matches(&self, matcher: &Matcher) -> Result<Option<Matched>, Status> {
        matcher.matches(self.request, || self.equivalents(), self.cluster).await
    }

    /// The request's resource and subresource in all versions that have them. As upstream, that includes a CRD's unserved versions.
    fn equivalents(&self) -> Vec<Matched> {
        let equivalent = |other: &Resource| {
            let kind = match self.request.subresource {
                "" => other.gvk(),
                subresource => other.subresource(subresource)?.kind.clone(),
            };
            Some(Matched { resource: GroupVersionResource::new(&*other.group, &*other.version, &*other.plural), kind })
        };
        if let Some(custom) = self.handler.custom_kind() {
            return custom.versions().filter_map(equivalent).collect();
        }
        let (own, handlers) = (self.handler, self.storage.handlers.load());
        let siblings = handlers.all().iter().filter(|other| other.plural == own.plural && other.stored_group() == own.stored_group());
        siblings.filter_map(|other| equivalent(&other.resource)).collect()
    }

    /// Whether the objects are the resource's own, and not those of a subresource, such as a Scale or PodExecOptions.
    fn has_own_kind(&self) -> bool {
        self.request.kind.kind == self.handler.kind && self.request.kind.group == self.handler.group
    }

    /// Whether the objects are custom resources.
    pub(crate) fn is_custom(&self) -> bool {
        self.has_own_kind() && !self.handler.is_builtin()
    }

    /// The schema of the objects in this version. The options of a CONNECT have none.
    pub(crate) fn schema(&self, matched: &Matched) -> Result<SchemaNode<'a>, Status> {
        let GroupVersionKind { group, version, kind } = &matched.kind;
        let node = match self.handler.custom_kind().filter(|_| self.has_own_kind()) {
            Some(custom) => custom.node_in(&matched.kind.api_version()),
            None => tricorn_schema::catalog()
                .kind(&matched.kind)
                .and_then(Resource::schema)
                .or_else(|| definitions().node(&definition_name(group, version, kind))),
        };
        node.ok_or_else(|| Status::internal(format_args!("no schema is known for {}", matched.kind)))
    }

    /// Notes that a mutating plugin or the defaults may have left the object in a form that Go would not serialize.
    pub(super) fn object_may_have_changed(&mut self) {
        self.is_normalized = false;
    }

    /// Converts the objects for [`Self::objects`], unless that has been done.
    pub(crate) async fn convert(&mut self, matched: &Matched) -> Result<(), Status> {
        if !std::mem::replace(&mut self.is_normalized, true) {
            // Patches rely on fields that Go always serializes, such as a container's `resources`.
            self.request.object.iter_mut().for_each(tricorn_schema::normalize_builtin);
        }
        let kind = &matched.kind;
        if self.request.object.is_some() && self.objects(matched).object.is_none() {
            self.write_back().await?;
            if let Some(object) = self.request.object.as_ref().filter(|object| !is_in(object, kind)) {
                self.converted.push(self.handler.convert(object.clone(), &kind.api_version()).await?);
            }
        }
        if let Some(old) = self.request.old_object.as_deref().filter(|_| self.objects(matched).old_object.is_none()) {
            self.converted_old.push(self.handler.convert(old.clone(), &kind.api_version()).await?);
        }
        Ok(())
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
        self.decode(matched, &mut patched)?;
        let before = self.objects(matched).object.unwrap_or(&Value::Null);
        keep_valid_managed_fields(self.context, before, &mut patched);
        let is_changed = !equal(before, &patched);
        let has_own_kind = self.has_own_kind();
        let internal = self.internal_version.get_or_insert_with(|| object_meta::api_version(self.request.new_object()).to_owned());
        match self.handler.custom_kind() {
            _ if !has_own_kind => {}
            Some(custom) => custom.default_in_own_version(&mut patched),
            // The defaults of a built-in kind are written for its internal version.
            None if object_meta::api_version(&patched) == internal => self.handler.default(&mut patched),
            None => {}
        }
        self.request.object = Some(patched);
        self.converted.clear();
        self.is_normalized = false;
        Ok(is_changed)
    }

    /// Treats a patched object as Go's decoder would: checks its types, and drops the unknown fields of a built-in kind.
    fn decode(&self, matched: &Matched, object: &mut Value) -> Result<(), String> {
        if let Some(why) = tricorn_meta::json::unreadable_reason(object) {
            return Err(format!("the patched object {why}"));
        }
        let fields = object.as_object_mut().ok_or("the patched object is not a JSON object")?;
        for (field, expected) in [("kind", matched.kind.kind.clone()), ("apiVersion", matched.kind.api_version())] {
            let found = fields.entry(field).or_insert_with(|| expected.as_str().into());
            if *found != expected {
                return Err(format!("the patch changed {field} from {expected:?} to {found}"));
            }
        }
        let Ok(node) = self.schema(matched) else { return Ok(()) };
        if self.is_custom() {
            tricorn_schema::find_custom_type_mismatch(node, object).map_or(Ok(()), |wrong| Err(wrong.reason))?;
            tricorn_schema::normalize_custom(object);
        } else {
            tricorn_schema::prune(node, object);
            tricorn_schema::find_type_mismatch(node, object).map_or(Ok(()), |wrong| Err(wrong.reason))?;
            tricorn_schema::normalize(node, object);
        }
        Ok(())
    }

    /// Converts a patched object back to the version that the request held it in. Only now is a custom object pruned, so that webhooks
    /// can pass unknown fields to later ones, as upstream.
    pub(super) async fn write_back(&mut self) -> Result<(), Status> {
        let has_own_kind = self.has_own_kind();
        let (Some(internal), Some(object), true) = (&self.internal_version, &mut self.request.object, has_own_kind) else { return Ok(()) };
        if object_meta::api_version(object) != internal {
            // A policy may ignore a failure here, so the request keeps its object until the conversion has succeeded.
            *object = self.handler.convert(object.clone(), internal).await?;
            self.handler.default(object);
        }
        if !self.handler.is_builtin() {
            self.handler.prune(object);
        }
        self.internal_version = None;
        self.converted.clear();
        Ok(())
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

/// Reverts `managedFields` if a patch has made them unreadable, which would break every later apply.
fn keep_valid_managed_fields(context: &RequestContext, before: &Value, patched: &mut Value) {
    let before = object_meta::get(before, "managedFields");
    let changed = object_meta::get(patched, "managedFields").filter(|after| !before.is_some_and(|before| equal(before, after)));
    if let Some(Err(why)) = changed.map(tricorn_patch::validate_managed_fields) {
        context.warn(format!(
            ".metadata.managedFields was in an invalid state after admission; this could be caused by an outdated mutating admission \
             controller; please fix your requests: {why}"
        ));
        object_meta::metadata(patched).into_iter().for_each(|metadata| object_meta::put_field(metadata, "managedFields", before.cloned()));
    }
}
