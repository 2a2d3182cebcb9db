//! Whose the fields of an object are.

use super::Target;
use crate::endpoint::{Endpoint, Endpoints};
use crate::options::WriteParameters;
use crate::server::Server;
use crate::stamp;
use serde_json::Value;
use std::sync::Arc;
use tricorn_meta::{Status, gvk};
use tricorn_patch::{Versioned, Versions, Writer, apply, reset_custom_fields, reset_fields, track_update};
use tricorn_schema::Node;

/// The versions that the kind of an endpoint has. Who wrote in one that is no longer served still owns their fields.
struct Served<'a> {
    endpoint: &'a Endpoint,
    all: Arc<Endpoints>,
}

impl Versions for Served<'_> {
    fn node(&self, api_version: &str) -> Option<Node<'_>> {
        match self.endpoint.custom_kind() {
            Some(kind) => kind.node_in(api_version),
            None => self.all.sibling(self.endpoint, api_version).map(Endpoint::node),
        }
    }

    fn convert(&self, object: &Value, api_version: &str) -> Value {
        let mut object = object.clone();
        if stamp::api_version(&object) != api_version {
            let (group, version) = gvk::split_api_version(api_version);
            crate::convert::convert(&mut object, group, version);
        }
        object
    }
}

impl Target<'_> {
    /// Has `record` note whose fields these are now: it is told who writes here, and how.
    fn as_writer<T>(&self, parameters: &WriteParameters, record: impl FnOnce(&Writer<'_>) -> T) -> T {
        let endpoint = self.endpoint;
        let reset = match endpoint.is_builtin() {
            true => reset_fields(&endpoint.plural, self.subresource, endpoint.has_status()),
            false => reset_custom_fields(self.subresource, endpoint.has_status()),
        };
        let time = stamp::now().rfc3339();
        let api_version = endpoint.api_version();
        record(&Writer {
            manager: &parameters.field_manager,
            api_version: &api_version,
            time: &time,
            subresource: self.subresource,
            builtin: endpoint.is_builtin(),
            reset: &reset,
        })
    }
}

impl Server {
    fn served<'a>(&self, endpoint: &'a Endpoint) -> Served<'a> {
        Served { endpoint, all: self.endpoints.load_full() }
    }

    /// Records whose fields these are now.
    pub(crate) fn track(&self, target: Target<'_>, old: Option<&Value>, new: &mut Value, parameters: &WriteParameters) {
        let served = self.served(target.endpoint);
        let kind = Versioned::new(target.endpoint.node(), &served);
        target.as_writer(parameters, |writer| {
            let is_shown = |value: &Value| stamp::api_version(value) == writer.api_version;
            if is_shown(new) && old.is_none_or(is_shown) {
                return track_update(kind, old, new, writer);
            }
            // Who writes in a version owns fields of that version, whatever the object is stored in.
            let old = old.map(|old| served.convert(old, writer.api_version));
            let mut shown = served.convert(new, writer.api_version);
            track_update(kind, old.as_ref(), &mut shown, writer);
            let managed = stamp::metadata(&mut shown).and_then(|metadata| metadata.shift_remove("managedFields"));
            if let Some(metadata) = stamp::metadata(new) {
                stamp::put_field(metadata, "managedFields", managed);
            }
        });
    }

    /// What an apply of a configuration makes of `live`, with its owners. All are in the version of the request.
    pub(crate) fn applied(
        &self,
        target: Target<'_>,
        live: Option<&Value>,
        configuration: &Value,
        parameters: &WriteParameters,
    ) -> Result<Value, Status> {
        let served = self.served(target.endpoint);
        let kind = Versioned::new(target.endpoint.node(), &served);
        let mut new = target.as_writer(parameters, |writer| apply(kind, live, configuration, writer, parameters.force))?;
        if let Some(kind) = target.endpoint.custom_kind() {
            kind.prune_applied(&mut new);
        }
        // To the merge every number is as good as another, and every text.
        match target.endpoint.mismatch(&new) {
            Some(wrong) => Err(super::cannot_be_handled(&target.endpoint.kind, &target.endpoint.version, &wrong.reason)),
            None => Ok(new),
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::World;
    use http::Method;
    use serde_json::{Value, json};

    /// The entry of a manager in an object.
    fn entry<'a>(object: &'a Value, manager: &str) -> &'a Value {
        let mut entries = object["metadata"]["managedFields"].as_array().into_iter().flatten();
        entries.find(|entry| entry["manager"] == manager).unwrap_or(&Value::Null)
    }

    #[tokio::test]
    async fn fields_are_owned_in_the_version_of_their_owner() {
        let world = World::start().await;
        let all = |version: &str| format!("/apis/autoscaling/{version}/namespaces/default/horizontalpodautoscalers");
        let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "d"});
        let spec = json!({"minReplicas": 1, "maxReplicas": 3, "targetCPUUtilizationPercentage": 50, "scaleTargetRef": target});
        let made = world.create(&format!("{}?fieldManager=one", all("v1")), &json!({"metadata": {"name": "a"}, "spec": spec})).await;
        let owned = json!({"f:maxReplicas": {}, "f:minReplicas": {}, "f:scaleTargetRef": {}, "f:targetCPUUtilizationPercentage": {}});
        assert_eq!(entry(&made, "one")["fieldsV1"], json!({"f:spec": owned}), "{made}");

        // What was not touched in the owner's version stays the owner's.
        let utilization = |share: u32| {
            let target = json!({"type": "Utilization", "averageUtilization": share});
            json!({"spec": {"metrics": [{"type": "Resource", "resource": {"name": "cpu", "target": target}}]}})
        };
        let one = format!("{}/a?fieldManager=two", all("v2"));
        for (patch, is_owner) in [(json!({"spec": {"maxReplicas": 4}}), true), (utilization(60), false)] {
            let (code, patched) = world.patch(&one, &patch).await;
            assert_eq!(code, 200, "{patched}");
            let fields = &entry(&patched, "one")["fieldsV1"]["f:spec"];
            assert_eq!(fields.get("f:targetCPUUtilizationPercentage").is_some(), is_owner, "{patched}");
            assert_eq!((fields.get("f:minReplicas"), fields.get("f:maxReplicas")), (Some(&json!({})), None), "{patched}");
        }
        let applied = json!({"apiVersion": "autoscaling/v1", "kind": "HorizontalPodAutoscaler", "metadata": {"name": "a"},
            "spec": {"targetCPUUtilizationPercentage": 70}});
        let path = format!("{}/a?fieldManager=three", all("v1"));
        let (code, refusal) = world.whole(Method::PATCH, &path, "", Some(("application/apply-patch+yaml", &applied))).await;
        let why = "Apply failed with 1 conflict: conflict with \"two\" using autoscaling/v2: .spec.metrics";
        assert_eq!((code, refusal["message"].as_str()), (409, Some(why)));
        world.stop().await;
    }

    /// Whoever applies later may set what nobody owns.
    #[tokio::test]
    async fn what_the_server_fills_in_is_nobodys() {
        let world = World::start().await;
        let namespace = world.create("/api/v1/namespaces?fieldManager=m", &json!({"metadata": {"name": "n"}})).await;
        let labels = json!({".": {}, "f:kubernetes.io/metadata.name": {}});
        assert_eq!(entry(&namespace, "m")["fieldsV1"], json!({"f:metadata": {"f:labels": labels}}));

        let services = "/api/v1/namespaces/default/services";
        let wanted = json!({"metadata": {"name": "s"}, "spec": {"ports": [{"port": 80}]}});
        let mut service = world.create(&format!("{services}?fieldManager=m"), &wanted).await;
        let port = json!({".": {}, "f:port": {}, "f:protocol": {}, "f:targetPort": {}});
        let owned = json!({"f:spec": {
            "f:internalTrafficPolicy": {}, "f:ports": {".": {}, "k:{\"port\":80,\"protocol\":\"TCP\"}": port}, "f:sessionAffinity": {}, "f:type": {}}});
        assert_eq!(entry(&service, "m")["fieldsV1"], owned);
        // Whoever leaves out the address changes nothing.
        if let Some(spec) = service["spec"].as_object_mut() {
            spec.retain(|field, _| !matches!(field.as_str(), "clusterIP" | "clusterIPs"));
        }
        let (code, same) = world.put(&format!("{services}/s?fieldManager=other"), &service).await;
        assert_eq!((code, &same["metadata"]), (200, &service["metadata"]));

        let template = json!({"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]}});
        let job = json!({"metadata": {"name": "j"}, "spec": {"template": template}});
        let job = world.create("/apis/batch/v1/namespaces/default/jobs?fieldManager=m", &job).await;
        let owned = &entry(&job, "m")["fieldsV1"]["f:spec"];
        assert_eq!((owned.get("f:selector"), owned["f:template"].get("f:metadata")), (None, None), "{job}");
        world.stop().await;
    }

    #[tokio::test]
    async fn who_wrote_in_a_version_that_is_not_served_is_forgotten() {
        let world = World::start().await;
        let maps = "/api/v1/namespaces/default/configmaps";
        let entry_in = |version: &str| {
            let fields = json!({"f:data": {"f:a": {}}});
            json!({"manager": version, "operation": "Update", "apiVersion": version, "fieldsType": "FieldsV1", "fieldsV1": fields})
        };
        let mut map = world.create(maps, &json!({"metadata": {"name": "a"}, "data": {"a": "b"}})).await;
        map["metadata"]["managedFields"] = json!([entry_in("v0"), entry_in("v1")]);
        let (code, written) = world.put(&format!("{maps}/a"), &map).await;
        assert_eq!((code, written["metadata"]["managedFields"].as_array().map(Vec::len)), (200, Some(1)), "{written}");
        assert_eq!(entry(&written, "v1")["fieldsV1"], json!({"f:data": {"f:a": {}}}));
        world.stop().await;
    }
}
