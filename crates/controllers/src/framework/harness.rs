//! Runs controllers against a real API server in this process: memory store, RBAC and admission, but no scheduler or kubelet.
//!
//! A name is `"a"` (in the namespace `default`, if the kind is namespaced) or `"namespace/a"`.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::any::TypeId;
use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::BodyExt;
use ipnet::IpNet;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::{Event, Pod, ServiceAccount};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::Client;
use kube::api::ListParams;
use kube::client::Body;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;
use tricorn_apiserver::{ApiServer, ApiServerConfig};
use tricorn_client::{Clock, Deletion, Informers, Kind, Objects, Recorder, in_process};
use tricorn_meta::UserInfo;
use tricorn_pki::ServiceAccountKey;
use tricorn_registry::{Encryption, Registry};
use tricorn_store::{MemoryDisk, Store, StoreConfig};

use super::builder::Activity;
use super::{Manager, manager_user};
use crate::{Config, Environment};

/// A condition that does not hold after this long fails the test.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// How often a condition is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The controllers of one term of leadership.
struct Term {
    informers: Informers,
    activity: Activity,
    shutdown: CancellationToken,
    tasks: JoinSet<()>,
}

/// An API server and the controllers under test. A request of theirs that RBAC denies fails the test.
pub(crate) struct Harness {
    /// Acts as an administrator.
    pub(crate) client: Client,
    /// Typed requests through that client.
    pub(crate) objects: Objects,
    /// The controllers' clock. The API server keeps real time.
    pub(crate) clock: Clock,
    api: ApiServer,
    config: Arc<Config>,
    register: Box<dyn Fn(&mut Manager) + Send + Sync>,
    term: Option<Term>,
    denials: Arc<Mutex<Vec<String>>>,
    requests: Arc<Mutex<Vec<String>>>,
}

impl Harness {
    /// Runs the controllers that are registered under `names`.
    pub(crate) async fn start(names: &[&'static str]) -> Self {
        Self::with_config(names, Config::default()).await
    }

    /// Like [`Harness::start`], with other settings.
    pub(crate) async fn with_config(names: &[&'static str], config: Config) -> Self {
        let names = names.to_vec();
        Self::with_controllers(config, move |manager| {
            crate::register(manager);
            for name in &names {
                assert!(manager.controllers.iter().any(|(known, _)| known == name), "no controller is registered as {name}");
            }
            manager.controllers.retain(|(name, _)| names.contains(name));
        })
        .await
    }

    /// Runs the controllers that `register` adds.
    pub(crate) async fn with_controllers(config: Config, register: impl Fn(&mut Manager) + Send + Sync + 'static) -> Self {
        let store = Store::start(StoreConfig::new("test", MemoryDisk::default())).await.unwrap();
        store.leadership().wait_for(|now| now.is_leader).await.unwrap();
        let mut server = ApiServerConfig::new(IpAddr::from([127, 0, 0, 1]), 6443, Arc::new(ServiceAccountKey::create().unwrap()));
        let service_range = |pods: &IpNet| if pods.addr().is_ipv4() { "10.43.0.0/16" } else { "fd00:43::/112" }.parse().unwrap();
        server.service_ranges = config.cluster_ranges.iter().map(service_range).collect();
        let api = ApiServer::start(server, Registry::new(store, Encryption::default()));
        let client = in_process(api.local_service(UserInfo::new("admin", ["system:masters"]), None), "default");
        let (objects, config, register) = (Objects::new(client.clone(), "test"), Arc::new(config), Box::new(register));
        let mut harness = Self {
            client,
            objects,
            clock: Clock::default(),
            api,
            config,
            register,
            term: None,
            denials: Arc::default(),
            requests: Arc::default(),
        };
        harness.until("the API server is ready", async || harness.api.is_ready().then_some(())).await;
        harness.create::<ServiceAccount>(json!({"metadata": {"name": "default"}})).await;
        harness.resume();
        harness
    }

    /// Starts the controllers with empty caches and no memory, as on a new leader.
    pub(crate) fn resume(&mut self) {
        assert!(self.term.is_none(), "the controllers are running");
        let (api, denials, requests) = (self.api.clone(), self.denials.clone(), self.requests.clone());
        let connect = move |user| recording_client(&api, user, &denials, &requests);
        let (shutdown, mut manager) = (CancellationToken::new(), Manager::default());
        let informers = Informers::new(connect(manager_user()), shutdown.clone());
        informers.watch_compact_pods();
        let (recorder, recording) = Recorder::new(connect(manager_user()), "controllermanager", "", shutdown.clone());
        (self.register)(&mut manager);
        let mut term =
            Term { informers: informers.clone(), activity: manager.activity.clone(), shutdown: shutdown.clone(), tasks: JoinSet::new() };
        let (config, clock) = (self.config.clone(), self.clock.clone());
        term.tasks.spawn(manager.run(Environment { connect: Arc::new(connect), informers, config, recorder, clock, shutdown }));
        term.tasks.spawn(recording);
        self.term = Some(term);
    }

    /// Stops the controllers, as when the leader is lost.
    pub(crate) async fn stop(&mut self) {
        let term = self.term.take().expect("the controllers are running");
        term.shutdown.cancel();
        term.tasks.join_all().await;
        term.informers.stopped().await;
    }

    /// Simulates a change of leader.
    pub(crate) async fn restart(&mut self) {
        self.stop().await;
        self.resume();
    }

    /// Waits until the controllers have seen every change and have nothing left to do. Delayed work and retries that are not due yet
    /// are not waited for. Call it before asserting that something did not happen.
    pub(crate) async fn wait_idle(&self) {
        let Some(term) = &self.term else { return };
        // Checked twice, because work that ended during the first check may have written something.
        let is_idle = async || term.informers.are_current().await && term.activity.is_idle();
        self.until("the controllers are idle", async || {
            tokio::time::sleep(POLL_INTERVAL).await;
            (is_idle().await && is_idle().await).then_some(())
        })
        .await;
    }

    /// Moves the controllers' clock forward, and waits for the work that falls due.
    pub(crate) async fn advance(&self, by: Duration) {
        self.wait_idle().await;
        self.clock.advance(by);
        self.wait_idle().await;
    }

    /// Waits until `check` returns `Some`. `what` describes the condition for the timeout message.
    pub(crate) async fn until<T>(&self, what: &str, check: impl AsyncFnMut() -> Option<T>) -> T {
        self.poll(check).await.unwrap_or_else(|| panic!("timed out waiting until {what}"))
    }

    async fn poll<T>(&self, mut check: impl AsyncFnMut() -> Option<T>) -> Option<T> {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            let found = check().await;
            self.assert_no_denials();
            if found.is_some() || Instant::now() > deadline {
                return found;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn assert_no_denials(&self) {
        assert_eq!(*self.denials.lock(), [""; 0], "a controller's role lacks a permission");
    }

    /// Waits until the controllers are idle, and returns their requests since the last call, each as `METHOD path`.
    pub(crate) async fn take_requests(&self) -> Vec<String> {
        self.wait_idle().await;
        std::mem::take(&mut self.requests.lock())
    }

    /// Typed requests as another user.
    pub(crate) fn objects_of(&self, user: UserInfo) -> Objects {
        Objects::new(in_process(self.api.local_service(user, None), "default"), "test")
    }

    pub(crate) async fn create<K: Kind<Scope: 'static>>(&self, object: Value) -> K {
        let mut object: K = serde_json::from_value(object).unwrap();
        object.meta_mut().namespace = object.meta_mut().namespace.take().or(default_namespace::<K>().map(str::to_owned));
        self.objects.create(&object).await.unwrap()
    }

    pub(crate) async fn get<K: Kind<Scope: 'static>>(&self, name: &str) -> Option<K> {
        let (namespace, name) = split::<K>(name);
        self.objects.get(namespace, name).await.unwrap()
    }

    /// All objects of a kind, ordered by namespace and name.
    pub(crate) async fn list<K: Kind>(&self) -> Vec<K> {
        self.objects.list(None, &ListParams::default()).await.unwrap().items
    }

    /// Applies a JSON merge patch.
    pub(crate) async fn patch<K: Kind<Scope: 'static>>(&self, name: &str, patch: Value) -> K {
        let (namespace, name) = split::<K>(name);
        self.objects.merge(namespace, name, patch).await.unwrap()
    }

    /// Applies a JSON merge patch, such as `{"status": {"phase": "Bound"}}`, to the status subresource.
    pub(crate) async fn patch_status<K: Kind<Scope: 'static>>(&self, name: &str, patch: Value) -> K {
        let (namespace, name) = split::<K>(name);
        assert!(patch.get("status").is_some(), "a status patch has the form {{\"status\": ...}}");
        self.objects.merge_status(namespace, name, patch).await.unwrap()
    }

    /// Deletes without a grace period, since no kubelet would finish the deletion.
    pub(crate) async fn delete<K: Kind<Scope: 'static>>(&self, name: &str) {
        let (namespace, name) = split::<K>(name);
        self.objects.delete::<K>(namespace, name, &Deletion::default().grace(0)).await.unwrap();
    }

    /// Waits until the object exists and satisfies `condition`.
    pub(crate) async fn wait_for<K: Kind<Scope: 'static>>(&self, name: &str, condition: impl Fn(&K) -> bool) -> K {
        match self.poll(async || self.get::<K>(name).await.filter(&condition)).await {
            Some(object) => object,
            None => panic!("timed out waiting for {} {name}, which is {}", K::kind(&()), json!(self.get::<K>(name).await)),
        }
    }

    pub(crate) async fn wait_gone<K: Kind<Scope: 'static>>(&self, name: &str) {
        self.until(&format!("{} {name} is gone", K::kind(&())), async || self.get::<K>(name).await.is_none().then_some(())).await;
    }

    /// Waits until the objects of a kind satisfy `condition`.
    pub(crate) async fn wait_list<K: Kind>(&self, condition: impl Fn(&[K]) -> bool) -> Vec<K> {
        match self.poll(async || Some(self.list::<K>().await).filter(|all| condition(all))).await {
            Some(all) => all,
            None => panic!("timed out waiting for {}, which are {}", K::plural(&()), json!(self.list::<K>().await)),
        }
    }

    pub(crate) async fn wait_event(&self, reason: &str) -> Event {
        let find = async || self.list::<Event>().await.into_iter().find(|event| event.reason.as_deref() == Some(reason));
        self.until(&format!("there is an event {reason}"), find).await
    }

    /// Reports a pod as running, and ready or not, as its kubelet would.
    pub(crate) async fn set_ready(&self, pod: &str, ready: bool) -> Pod {
        let status = if ready { "True" } else { "False" };
        let condition = json!({"type": "Ready", "status": status, "lastTransitionTime": Time(self.clock.now())});
        self.patch_status(pod, json!({"status": {"phase": "Running", "conditions": [condition]}})).await
    }

    /// Reports a pod's phase, and that it is not ready.
    pub(crate) async fn set_phase(&self, pod: &str, phase: &str) -> Pod {
        self.patch_status(pod, json!({"status": {"phase": phase, "conditions": [{"type": "Ready", "status": "False"}]}})).await
    }
}

impl Drop for Harness {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.assert_no_denials();
        }
    }
}

fn default_namespace<K: Kind<Scope: 'static>>() -> Option<&'static str> {
    (TypeId::of::<K::Scope>() == TypeId::of::<NamespaceResourceScope>()).then_some("default")
}

fn split<K: Kind<Scope: 'static>>(name: &str) -> (Option<&str>, &str) {
    name.split_once('/').map_or((default_namespace::<K>(), name), |(namespace, name)| (Some(namespace), name))
}

/// A client that acts as `user`, and adds each request to `requests` and each RBAC denial to `denials`. A 403 from admission is not recorded.
fn recording_client(api: &ApiServer, user: UserInfo, denials: &Arc<Mutex<Vec<String>>>, requests: &Arc<Mutex<Vec<String>>>) -> Client {
    let (service, denials, requests) = (api.local_service(user, None), denials.clone(), requests.clone());
    let service_recording_denials = tower::service_fn(move |request: http::Request<Body>| {
        requests.lock().push(format!("{} {}", request.method(), request.uri().path()));
        let (service, denials) = (service.clone(), denials.clone());
        async move {
            let Ok(response) = service.oneshot(request).await;
            if response.status() != http::StatusCode::FORBIDDEN {
                return Ok::<_, Infallible>(response);
            }
            let (head, body) = response.into_parts();
            let body = body.collect().await.unwrap().to_bytes();
            let text = String::from_utf8_lossy(&body).into_owned();
            denials.lock().extend(text.contains("is forbidden: User ").then_some(text));
            Ok(http::Response::from_parts(head, body.into()))
        }
    });
    in_process(service_recording_denials, "default")
}
