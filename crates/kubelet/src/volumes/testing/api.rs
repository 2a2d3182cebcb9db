//! An API server that stores objects by their path, such as `namespaces/n/secrets/s`, and checks nothing.

use std::collections::HashMap;

use http::Method;
use http_body_util::BodyExt;
use kube::client::Body;
use serde_json::{Value, json};
use tokio::sync::watch;

#[derive(Clone, Default)]
pub struct FakeApi(watch::Sender<HashMap<String, Value>>);

impl FakeApi {
    pub fn client(&self) -> kube::Client {
        let api = self.clone();
        let server = tower::service_fn(move |request| {
            let api = api.clone();
            async move {
                let missing = || (404, json!({"kind": "Status", "status": "Failure", "code": 404, "reason": "NotFound"}));
                let (code, body) = api.answer(request).await.map_or_else(missing, |body| (200, body));
                http::Response::builder().status(code).body(Body::from(format!("{body}\n").into_bytes()))
            }
        });
        tricorn_client::in_process(server, "default")
    }

    /// `Null` if there is none.
    pub fn get(&self, path: &str) -> Value {
        self.0.borrow().get(path).cloned().unwrap_or_default()
    }

    pub fn put(&self, path: &str, mut object: Value) -> Value {
        object["metadata"]["name"] = path.rsplit('/').next().into();
        object["metadata"]["resourceVersion"] = (version(&self.get(path)) + 1).to_string().into();
        self.0.send_modify(|objects| drop(objects.insert(path.to_owned(), object.clone())));
        object
    }

    pub fn merge(&self, path: &str, patch: &Value) -> Value {
        let mut object = self.get(path);
        merge(&mut object, patch);
        self.put(path, object)
    }

    /// Serves the claim `n/NAME`, owned by the pod `owner`, the volume `pv` that it is bound to, and the Node.
    pub fn serve_claim(&self, name: &str, mut spec: Value) {
        let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "owner", "controller": true});
        let annotations = json!({"pv.kubernetes.io/bind-completed": "yes"});
        let metadata = json!({"namespace": "n", "uid": "c", "ownerReferences": [owner], "annotations": annotations});
        if spec.get("claimRef").is_none() {
            spec["claimRef"] = json!({"namespace": "n", "name": name, "uid": "c"});
        }
        self.put(&format!("namespaces/n/persistentvolumeclaims/{name}"), json!({"metadata": metadata, "spec": {"volumeName": "pv"}}));
        self.put("persistentvolumes/pv", json!({"spec": spec}));
        self.merge("nodes/w1", &json!({"metadata": {"uid": "node", "labels": {"zone": "a"}}}));
    }

    async fn answer(&self, request: http::Request<Body>) -> Option<Value> {
        let (head, body) = request.into_parts();
        let body: Value = serde_json::from_slice(&body.collect().await.unwrap().to_bytes()).unwrap_or_default();
        let path = head.uri.path().split_once("/v1/")?.1.trim_end_matches("/status");
        let query: HashMap<_, _> = url::form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes()).into_owned().collect();
        if let Some(selector) = query.get("fieldSelector") {
            let path = format!("{path}/{}", selector.strip_prefix("metadata.name=")?);
            if !query.contains_key("watch") {
                let object = self.get(&path);
                let items = Vec::from_iter(object.as_object());
                return Some(json!({"metadata": {"resourceVersion": version(&object).to_string()}, "items": items}));
            }
            let seen: u64 = query["resourceVersion"].parse().unwrap();
            drop(self.0.subscribe().wait_for(|objects| objects.get(&path).map_or(0, version) > seen).await);
            return Some(json!({"type": "MODIFIED", "object": self.get(&path)}));
        }
        match head.method {
            Method::POST if !path.ends_with("/token") => Some(self.put(&format!("{path}/{}", body["metadata"]["name"].as_str()?), body)),
            Method::PUT => Some(self.put(path, body)),
            Method::PATCH => Some(self.merge(path, &body)),
            Method::DELETE => {
                self.0.send_modify(|objects| drop(objects.remove(path)));
                Some(json!({"kind": "Status", "status": "Success"}))
            }
            _ => self.0.borrow().get(path).cloned(),
        }
    }
}

fn version(object: &Value) -> u64 {
    object["metadata"]["resourceVersion"].as_str().map_or(0, |text| text.parse().unwrap())
}

fn merge(object: &mut Value, patch: &Value) {
    let Some(fields) = patch.as_object() else { return object.clone_from(patch) };
    fields.iter().for_each(|(name, value)| merge(&mut object[name], value));
    object.as_object_mut().into_iter().for_each(|fields| fields.retain(|_, value| !value.is_null()));
}
