//! An in-memory cluster, and helpers that run the chain against it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use serde_json::{Value, json};
use tricorn_admission::{AdmissionAttributes, Chain, Charges, ClusterReader, ObjectList, Operation};
use tricorn_authz::{Attributes, Authorizer, Outcome};
use tricorn_meta::{GroupVersionKind, GroupVersionResource, Status, UserInfo};

type Key = (String, String, String, String);

/// Objects by group, resource, namespace and name, and an authorizer.
#[derive(Default)]
pub struct FakeCluster {
    objects: Mutex<BTreeMap<Key, Arc<Value>>>,
    pub authorizer: Authorizer,
    /// Makes cached gets miss every object, as a lagging watch cache would.
    pub is_cache_stale: bool,
}

fn key(group: &str, resource: &str, namespace: &str, name: &str) -> Key {
    (group.into(), resource.into(), namespace.into(), name.into())
}

impl FakeCluster {
    /// With namespace `a` and its default service account.
    pub fn new() -> Self {
        let cluster = FakeCluster::default();
        cluster.put("", "namespaces", json!({"metadata": {"name": "a"}, "status": {"phase": "Active"}}));
        cluster.put("", "serviceaccounts", json!({"metadata": {"name": "default", "namespace": "a"}}));
        cluster
    }

    pub fn put(&self, group: &str, resource: &str, object: Value) {
        let text = |p: &str| object.pointer(p).and_then(Value::as_str).unwrap_or_default().to_owned();
        let key = key(group, resource, &text("/metadata/namespace"), &text("/metadata/name"));
        self.objects.lock().unwrap().insert(key, Arc::new(object));
    }

    /// Stores the charges and returns true, unless one of the quotas has changed since it was read.
    fn store(&self, charges: &Charges) -> bool {
        let mut objects = self.objects.lock().unwrap();
        let version = |quota: &Value| quota["metadata"]["resourceVersion"].as_u64().unwrap_or_default();
        let key_of = |quota: &Value| {
            let text = |field: &str| quota["metadata"][field].as_str().unwrap_or_default().to_owned();
            key("", "resourcequotas", &text("namespace"), &text("name"))
        };
        if charges.quotas.iter().any(|quota| version(&objects[&key_of(quota)]) != version(quota)) {
            return false;
        }
        for quota in &charges.quotas {
            let mut stored = quota.clone();
            stored["metadata"]["resourceVersion"] = json!(version(quota) + 1);
            objects.insert(key_of(quota), Arc::new(stored));
        }
        true
    }

    pub fn read(&self, group: &str, resource: &str, namespace: &str, name: &str) -> Option<Arc<Value>> {
        self.objects.lock().unwrap().get(&key(group, resource, namespace, name)).cloned()
    }
}

#[async_trait]
impl ClusterReader for FakeCluster {
    async fn get(&self, group: &str, resource: &str, namespace: &str, name: &str) -> Result<Option<Arc<Value>>, Status> {
        Ok(if self.is_cache_stale { None } else { self.read(group, resource, namespace, name) })
    }

    async fn get_fresh(&self, group: &str, resource: &str, namespace: &str, name: &str) -> Result<Option<Arc<Value>>, Status> {
        Ok(self.read(group, resource, namespace, name))
    }

    async fn list(&self, group: &str, resource: &str, namespace: &str) -> Result<ObjectList, Status> {
        let objects = self.objects.lock().unwrap();
        let of = |k: &&Key| k.0 == group && k.1 == resource && (namespace.is_empty() || k.2 == namespace);
        Ok(ObjectList { items: objects.keys().filter(of).map(|k| Arc::clone(&objects[k])).collect(), revision: 0 })
    }

    async fn authorize(&self, request: &Attributes<'_>) -> Outcome {
        self.authorizer.authorize(request).into()
    }

    fn try_authorize(&self, request: &Attributes<'_>) -> Option<Outcome> {
        Some(self.authorizer.authorize(request).into())
    }
}

/// A request to admit.
pub struct TestRequest<'a> {
    pub operation: Operation,
    pub group: &'a str,
    pub resource: &'a str,
    pub subresource: &'a str,
    pub name: &'a str,
    pub new: Option<Value>,
    pub old: Option<Value>,
    pub user: UserInfo,
}

impl<'a> TestRequest<'a> {
    pub fn create(group: &'a str, resource: &'a str, object: Value) -> Self {
        Self {
            operation: Operation::Create,
            group,
            resource,
            subresource: "",
            name: "",
            new: Some(object),
            old: None,
            user: UserInfo::new("me", ["devs"]),
        }
    }

    pub fn update(group: &'a str, resource: &'a str, subresource: &'a str, old: Value, new: Value) -> Self {
        Self { operation: Operation::Update, subresource, old: Some(old), ..Self::create(group, resource, new) }
    }

    pub fn by(mut self, user: UserInfo) -> Self {
        self.user = user;
        self
    }

    pub fn named(mut self, name: &'a str) -> Self {
        self.name = name;
        self
    }
}

/// Runs the default chain. Returns the admitted object and the warnings.
pub fn admit(cluster: &FakeCluster, input: TestRequest<'_>) -> Result<(Value, Vec<String>), Status> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    runtime.block_on(admit_with(&Chain::builtin(), cluster, input))
}

/// Runs `chain` and charges the quotas.
pub async fn admit_with(chain: &Chain, cluster: &FakeCluster, input: TestRequest<'_>) -> Result<(Value, Vec<String>), Status> {
    let object = input.new.clone().or_else(|| input.old.clone()).unwrap_or_default();
    let text = |p: &str| object.pointer(p).and_then(Value::as_str).unwrap_or_default().to_owned();
    let namespace = text("/metadata/namespace");
    let own_name = text("/metadata/name");
    let name = if input.name.is_empty() { own_name.as_str() } else { input.name };
    let mut request = AdmissionAttributes {
        subresource: input.subresource,
        object: input.new,
        old_object: input.old.map(Arc::new),
        ..AdmissionAttributes::new(
            input.operation,
            GroupVersionKind::new(input.group, "v1", ""),
            GroupVersionResource::new(input.group, "v1", input.resource),
            &namespace,
            name,
            &input.user,
        )
    };
    let warnings = chain.admit(&mut request, cluster).await?;
    while !cluster.store(&chain.charge(&request, cluster).await?) {}
    Ok((request.object.unwrap_or_default(), warnings))
}

pub fn pod(name: &str) -> Value {
    json!({"metadata": {"namespace": "a", "name": name}, "spec": {"containers": [{"name": "c", "image": "i"}]}})
}
