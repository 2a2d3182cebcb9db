//! Field ownership (`managedFields`) and server-side apply.

use super::WritePipeline;
use crate::codec::decode::cannot_be_handled;
use crate::handlers::{HandlerTable, ResourceHandler, Target};
use crate::object_meta;
use crate::rest::options::WriteParameters;
use parking_lot::Mutex;
use serde_json::Value;
use std::sync::Arc;
use tricorn_meta::{Status, gvk};
use tricorn_patch::{VersionConverter, VersionedSchema, WriteContext, apply, reset_custom_fields, reset_fields, track_update};
use tricorn_schema::{SchemaNode, catalog};

/// The limit on webhook calls for the field ownership of one write. Each version that has a field manager takes up to five.
const MAX_OWNERSHIP_CONVERSIONS: usize = 64;

/// The versions of a handler's resource. They include unserved ones, whose managers still own their fields.
struct ServedVersions<'a> {
    handler: &'a ResourceHandler,
    all: Arc<HandlerTable>,
    /// The objects that a webhook has converted for this write, each with its result.
    converted: Vec<(Value, Value)>,
    /// The first object that was needed in another version and is not in `converted`, and that version.
    missing: Mutex<Option<(Value, String)>>,
}

impl ServedVersions<'_> {
    /// Runs `work`, which cannot wait for a webhook. If it needed a conversion, calls the webhook and runs `work` again.
    async fn with_conversions<T>(mut self, work: impl Fn(&Self) -> T) -> Result<T, Status> {
        while self.converted.len() <= MAX_OWNERSHIP_CONVERSIONS {
            let result = work(&self);
            let Some((object, api_version)) = self.missing.get_mut().take() else { return Ok(result) };
            let converted = self.handler.convert(object.clone(), &api_version).await?;
            self.converted.push((object, converted));
        }
        Err(Status::internal(format_args!(
            "tracking field ownership takes more than {MAX_OWNERSHIP_CONVERSIONS} conversions; remove entries of old versions from \
             metadata.managedFields"
        )))
    }
}

impl VersionConverter for ServedVersions<'_> {
    fn node(&self, api_version: &str) -> Option<SchemaNode<'_>> {
        match self.handler.custom_kind() {
            Some(kind) => kind.node_in(api_version),
            None => self.all.sibling(self.handler, api_version).map(ResourceHandler::node).or_else(|| {
                let (group, version) = gvk::split_api_version(api_version);
                catalog().resource(group, version, &self.handler.plural).filter(|_| group == self.handler.group)?.schema()
            }),
        }
    }

    fn convert(&self, object: &Value, api_version: &str) -> Value {
        if self.handler.has_conversion_webhook() && object_meta::api_version(object) != api_version {
            match self.converted.iter().find(|(from, to)| object_meta::api_version(to) == api_version && from == object) {
                Some((_, converted)) => return converted.clone(),
                None => drop(self.missing.lock().get_or_insert_with(|| (object.clone(), api_version.to_owned()))),
            }
        }
        let mut object = object.clone();
        self.handler.convert_locally(&mut object, api_version);
        object
    }
}

impl Target<'_> {
    /// Calls `record` with the description of this write's field manager.
    fn as_writer<T>(&self, parameters: &WriteParameters, record: impl FnOnce(&WriteContext<'_>) -> T) -> T {
        let handler = self.handler;
        let reset = match handler.is_builtin() {
            true => reset_fields(&handler.plural, self.subresource, handler.has_status()),
            false => reset_custom_fields(self.subresource, handler.has_status()),
        };
        let time = object_meta::now().rfc3339();
        let api_version = handler.api_version();
        record(&WriteContext {
            manager: &parameters.field_manager,
            api_version: &api_version,
            time: &time,
            subresource: self.subresource,
            builtin: handler.is_builtin(),
            reset: &reset,
        })
    }
}

impl WritePipeline {
    fn served<'a>(&self, handler: &'a ResourceHandler) -> ServedVersions<'a> {
        ServedVersions { handler, all: self.storage.handlers.load_full(), converted: Vec::new(), missing: Mutex::default() }
    }

    /// Updates `managedFields` of `new` for a write that is not an apply. It calls no webhook.
    pub(crate) fn track_managed_fields(&self, target: Target<'_>, old: Option<&Value>, new: &mut Value, parameters: &WriteParameters) {
        track(&self.served(target.handler), target, old, new, parameters);
    }

    /// Like [`Self::track_managed_fields`], for a resource with a conversion webhook.
    ///
    /// As upstream, the write does not fail with the webhook. Managers of other versions then lose only the fields that changed under the
    /// same path.
    pub(super) async fn track_through_webhook(
        &self,
        target: Target<'_>,
        old: Option<&Value>,
        new: &mut Value,
        parameters: &WriteParameters,
    ) {
        let sent = &*new;
        let tracked = self.served(target.handler).with_conversions(|served| {
            let mut tracked = sent.clone();
            track(served, target, old, &mut tracked, parameters);
            tracked
        });
        match tracked.await {
            Ok(tracked) => *new = tracked,
            Err(_) => self.track_managed_fields(target, old, new, parameters),
        }
    }

    /// Applies `configuration` to `live` and returns the result with its `managedFields`. All three are in the request's version.
    pub(crate) async fn applied(
        &self,
        target: Target<'_>,
        live: Option<&Value>,
        configuration: &Value,
        parameters: &WriteParameters,
    ) -> Result<Value, Status> {
        let merged = self.served(target.handler).with_conversions(|served| {
            let kind = VersionedSchema::new(target.handler.node(), served);
            target.as_writer(parameters, |writer| apply(kind, live, configuration, writer, parameters.force))
        });
        let mut new = merged.await??;
        if let Some(kind) = target.handler.custom_kind() {
            kind.prune_applied(&mut new);
        }
        // The merge does not check number ranges or string formats.
        match target.handler.mismatch(&new) {
            Some(wrong) => Err(cannot_be_handled(&target.handler.kind, &target.handler.version, &wrong.reason)),
            None => Ok(new),
        }
    }
}

fn track(served: &ServedVersions<'_>, target: Target<'_>, old: Option<&Value>, new: &mut Value, parameters: &WriteParameters) {
    let kind = VersionedSchema::new(target.handler.node(), served);
    target.as_writer(parameters, |writer| {
        let is_request_version = |value: &Value| object_meta::api_version(value) == writer.api_version;
        if is_request_version(new) && old.is_none_or(is_request_version) {
            return track_update(kind, old, new, writer);
        }
        // A manager owns fields in the version that it wrote in, whatever the internal version is.
        let old = old.map(|old| served.convert(old, writer.api_version));
        let mut served_form = served.convert(new, writer.api_version);
        track_update(kind, old.as_ref(), &mut served_form, writer);
        let managed = object_meta::metadata(&mut served_form).and_then(|metadata| metadata.shift_remove("managedFields"));
        if let Some(metadata) = object_meta::metadata(new) {
            object_meta::put_field(metadata, "managedFields", managed);
        }
    });
}

#[cfg(test)]
mod tests {
    use crate::testing::TestApi;
    use http::Method;
    use serde_json::{Value, json};

    /// The entry of a manager in an object.
    fn entry<'a>(object: &'a Value, manager: &str) -> &'a Value {
        let mut entries = object["metadata"]["managedFields"].as_array().into_iter().flatten();
        entries.find(|entry| entry["manager"] == manager).unwrap_or(&Value::Null)
    }

    #[tokio::test]
    async fn fields_are_owned_in_the_version_of_their_owner() {
        let api = TestApi::start().await;
        let all = |version: &str| format!("/apis/autoscaling/{version}/namespaces/default/horizontalpodautoscalers");
        let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "d"});
        let spec = json!({"minReplicas": 1, "maxReplicas": 3, "targetCPUUtilizationPercentage": 50, "scaleTargetRef": target});
        let made = api.create(&format!("{}?fieldManager=one", all("v1")), &json!({"metadata": {"name": "a"}, "spec": spec})).await;
        let owned = json!({"f:maxReplicas": {}, "f:minReplicas": {}, "f:scaleTargetRef": {}, "f:targetCPUUtilizationPercentage": {}});
        assert_eq!(entry(&made, "one")["fieldsV1"], json!({"f:spec": owned}), "{made}");

        // A field that is unchanged in its owner's version keeps that owner.
        let utilization = |share: u32| {
            let target = json!({"type": "Utilization", "averageUtilization": share});
            json!({"spec": {"metrics": [{"type": "Resource", "resource": {"name": "cpu", "target": target}}]}})
        };
        let one = format!("{}/a?fieldManager=two", all("v2"));
        for (patch, is_owner) in [(json!({"spec": {"maxReplicas": 4}}), true), (utilization(60), false)] {
            let (code, patched) = api.patch(&one, &patch).await;
            assert_eq!(code, 200, "{patched}");
            let fields = &entry(&patched, "one")["fieldsV1"]["f:spec"];
            assert_eq!(fields.get("f:targetCPUUtilizationPercentage").is_some(), is_owner, "{patched}");
            assert_eq!((fields.get("f:minReplicas"), fields.get("f:maxReplicas")), (Some(&json!({})), None), "{patched}");
        }
        let applied = json!({"apiVersion": "autoscaling/v1", "kind": "HorizontalPodAutoscaler", "metadata": {"name": "a"},
            "spec": {"targetCPUUtilizationPercentage": 70}});
        let path = format!("{}/a?fieldManager=three", all("v1"));
        let (code, err) = api.send_json(Method::PATCH, &path, "", Some(("application/apply-patch+yaml", &applied))).await;
        let why = "Apply failed with 1 conflict: conflict with \"two\" using autoscaling/v2: .spec.metrics";
        assert_eq!((code, err["message"].as_str()), (409, Some(why)));
        api.stop().await;
    }

    /// A later apply can set unowned fields without a conflict.
    #[tokio::test]
    async fn server_set_fields_have_no_owner() {
        let api = TestApi::start().await;
        let namespace = api.create("/api/v1/namespaces?fieldManager=m", &json!({"metadata": {"name": "n"}})).await;
        let labels = json!({".": {}, "f:kubernetes.io/metadata.name": {}});
        assert_eq!(entry(&namespace, "m")["fieldsV1"], json!({"f:metadata": {"f:labels": labels}}));

        let services = "/api/v1/namespaces/default/services";
        let wanted = json!({"metadata": {"name": "s"}, "spec": {"ports": [{"port": 80}]}});
        let mut service = api.create(&format!("{services}?fieldManager=m"), &wanted).await;
        let port = json!({".": {}, "f:port": {}, "f:protocol": {}, "f:targetPort": {}});
        let owned = json!({"f:spec": {
            "f:internalTrafficPolicy": {}, "f:ports": {".": {}, "k:{\"port\":80,\"protocol\":\"TCP\"}": port}, "f:sessionAffinity": {}, "f:type": {}}});
        assert_eq!(entry(&service, "m")["fieldsV1"], owned);
        // Omitting the cluster IP is not a change.
        if let Some(spec) = service["spec"].as_object_mut() {
            spec.retain(|field, _| !matches!(field.as_str(), "clusterIP" | "clusterIPs"));
        }
        let (code, is_unchanged) = api.put(&format!("{services}/s?fieldManager=other"), &service).await;
        assert_eq!((code, &is_unchanged["metadata"]), (200, &service["metadata"]));

        let template = json!({"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]}});
        let job = json!({"metadata": {"name": "j"}, "spec": {"template": template}});
        let job = api.create("/apis/batch/v1/namespaces/default/jobs?fieldManager=m", &job).await;
        let owned = &entry(&job, "m")["fieldsV1"]["f:spec"];
        assert_eq!((owned.get("f:selector"), owned["f:template"].get("f:metadata")), (None, None), "{job}");
        api.stop().await;
    }

    #[tokio::test]
    async fn managers_of_unserved_versions_are_dropped() {
        let api = TestApi::start().await;
        let maps = "/api/v1/namespaces/default/configmaps";
        let entry_in = |version: &str| {
            let fields = json!({"f:data": {"f:a": {}}});
            json!({"manager": version, "operation": "Update", "apiVersion": version, "fieldsType": "FieldsV1", "fieldsV1": fields})
        };
        let mut map = api.create(maps, &json!({"metadata": {"name": "a"}, "data": {"a": "b"}})).await;
        map["metadata"]["managedFields"] = json!([entry_in("v0"), entry_in("v1")]);
        let (code, written) = api.put(&format!("{maps}/a"), &map).await;
        assert_eq!((code, written["metadata"]["managedFields"].as_array().map(Vec::len)), (200, Some(1)), "{written}");
        assert_eq!(entry(&written, "v1")["fieldsV1"], json!({"f:data": {"f:a": {}}}));
        api.stop().await;
    }
}
