//! An API server for tests: it stores objects as JSON, and serves gets, lists, watches, creates, deletes and tokens.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use http::Method;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::watch;

/// The resource, the type of the event, and the object.
type Change = (String, &'static str, Value);

#[derive(Clone, Default)]
pub struct FakeApi {
    /// An object's resource version is its position here, counted from one.
    history: watch::Sender<Vec<Change>>,
    /// If set, the code with which all requests fail.
    failure: Arc<Mutex<Option<u16>>>,
    /// One reference for each open watch.
    watches: Arc<()>,
}

impl FakeApi {
    pub fn fail_with(&self, code: Option<u16>) {
        *self.failure.lock() = code;
    }

    pub fn put(&self, resource: &str, object: Value) {
        self.record(resource, "MODIFIED", object);
    }

    pub fn delete(&self, resource: &str, name: &str) -> Option<Value> {
        self.get(resource, name).inspect(|object| self.record(resource, "DELETED", object.clone()))
    }

    pub fn get(&self, resource: &str, name: &str) -> Option<Value> {
        self.objects(resource).remove(name)
    }

    pub fn open_watches(&self) -> usize {
        Arc::weak_count(&self.watches)
    }

    pub fn client(&self) -> kube::Client {
        let api = self.clone();
        let serve = move |request: http::Request<kube::client::Body>| {
            let api = api.clone();
            async move {
                let (head, body) = request.into_parts();
                let body = serde_json::from_slice(&body.collect().await.unwrap().to_bytes()).unwrap_or_default();
                let (code, values) = api.respond(&head, body);
                let frames = values.map(|value| Ok::<_, Infallible>(Frame::data(Bytes::from(format!("{value}\n")))));
                http::Response::builder().status(code).body(StreamBody::new(frames))
            }
        };
        tricorn_client::in_process(tower::service_fn(serve), "default")
    }

    fn record(&self, resource: &str, event: &'static str, mut object: Value) {
        self.history.send_modify(|history| {
            object["metadata"]["resourceVersion"] = (history.len() + 1).to_string().into();
            history.push((resource.to_owned(), event, object));
        });
    }

    pub fn objects(&self, resource: &str) -> BTreeMap<String, Value> {
        let mut objects = BTreeMap::new();
        for (_, event, object) in self.history.borrow().iter().filter(|(own, ..)| own == resource) {
            let name = object["metadata"]["name"].as_str().unwrap().to_owned();
            let _ = if *event == "DELETED" { objects.remove(&name) } else { objects.insert(name, object.clone()) };
        }
        objects
    }

    fn respond(&self, head: &http::request::Parts, mut body: Value) -> (u16, stream::BoxStream<'static, Value>) {
        let failed = |code: u16, reason: &str| {
            (code, stream::iter([json!({"kind": "Status", "status": "Failure", "code": code, "reason": reason})]).boxed())
        };
        if let Some(code) = *self.failure.lock() {
            return failed(code, "");
        }
        let query: BTreeMap<_, _> = url::form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes()).into_owned().collect();
        let only = query.get("fieldSelector").and_then(|selector| selector.strip_prefix("metadata.name=")).map(str::to_owned);
        let is_selected = move |object: &Value| only.as_ref().is_none_or(|name| object["metadata"]["name"] == *name);
        let path: Vec<&str> = head.uri.path().split('/').skip_while(|part| *part != "v1").skip(1).collect();
        if let Some(prefix) = body["metadata"]["generateName"].as_str().filter(|_| body["metadata"]["name"].is_null()) {
            body["metadata"]["name"] = format!("{prefix}{}", self.history.borrow().len()).into();
        }
        let response = match (&head.method, if let ["namespaces", _, rest @ ..] = &path[..] { rest } else { &path[..] }) {
            (&Method::GET, [resource]) if query.contains_key("watch") => {
                let start = (self.history.subscribe(), query["resourceVersion"].parse::<usize>().unwrap(), Arc::downgrade(&self.watches));
                let changes = stream::unfold(start, |(mut history, next, open)| async move {
                    let change = history.wait_for(|history| history.len() > next).await.ok()?[next].clone();
                    Some((change, (history, next + 1, open)))
                });
                let resource = (*resource).to_owned();
                let changes = changes.filter(move |(own, _, object)| std::future::ready(*own == resource && is_selected(object)));
                return (200, changes.map(|(_, event, object)| json!({"type": event, "object": object})).boxed());
            }
            (&Method::GET, [resource]) => {
                let items: Vec<Value> = self.objects(resource).into_values().filter(is_selected).collect();
                Some(json!({"metadata": {"resourceVersion": self.history.borrow().len().to_string()}, "items": items}))
            }
            (&Method::POST, [_, _, "token"]) => Some(json!({"spec": {"expirationSeconds": 3600}, "status": {"token": "t"}})),
            (&Method::POST, [resource]) if self.get(resource, body["metadata"]["name"].as_str().unwrap()).is_some() => {
                return failed(409, "AlreadyExists");
            }
            (&Method::POST, [resource]) => {
                body["metadata"]["uid"] = format!("created-{}", self.history.borrow().len()).into();
                self.put(resource, body.clone());
                Some(body)
            }
            (&Method::DELETE, [resource, name]) => self.delete(resource, name),
            (&Method::PATCH, [resource, name, "status"]) => self.get(resource, name).inspect(|object| {
                let mut object = object.clone();
                for (key, value) in body["status"].as_object().unwrap().iter().filter(|(key, _)| !key.starts_with('$')) {
                    object["status"][key] = value.clone();
                }
                self.put(resource, object);
            }),
            (_, [resource, name, ..]) => self.get(resource, name),
            _ => None,
        };
        response.map_or_else(|| failed(404, "NotFound"), |value| (200, stream::iter([value]).boxed()))
    }
}

/// Waits until `condition` holds.
pub async fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = tokio::time::Instant::now() + Duration::from_secs(20);
    while !condition() {
        assert!(tokio::time::Instant::now() < deadline, "timed out waiting until {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
