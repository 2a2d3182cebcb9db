//! What the authorizer knows: it is fed from the registry's watches of roles, bindings and what pods use.

use crate::heavy;
use crate::server::Server;
use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::task::JoinSet;
use tricorn_authz::{Attributes, Authorizer, Decision};
use tricorn_meta::{Reason, Status, StatusDetails};
use tricorn_registry::{ChangeKind, Object, Predicate, StoredResource, Version, WatchEvent};

/// What decisions depend on: group, resource, whether it is namespaced.
const SOURCES: [(&str, &str, bool); 11] = [
    ("rbac.authorization.k8s.io", "clusterroles", false),
    ("rbac.authorization.k8s.io", "clusterrolebindings", false),
    ("rbac.authorization.k8s.io", "roles", true),
    ("rbac.authorization.k8s.io", "rolebindings", true),
    ("", "pods", true),
    ("", "persistentvolumes", false),
    ("", "persistentvolumeclaims", true),
    ("", "serviceaccounts", true),
    ("storage.k8s.io", "volumeattachments", false),
    ("resource.k8s.io", "resourceslices", false),
    ("resource.k8s.io", "resourceclaims", true),
];

/// Pause before a source that broke is read again.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Counts the sources that can be read.
#[derive(Debug, Default)]
pub(crate) struct Readiness(AtomicUsize);

impl Readiness {
    pub(crate) fn is_ready(&self) -> bool {
        self.0.load(Ordering::Relaxed) >= SOURCES.len()
    }

    /// Fails with 503 while roles and bindings are not loaded.
    pub(crate) fn require(&self) -> Result<(), Status> {
        if self.is_ready() {
            return Ok(());
        }
        let why = "this server has not loaded its authorization rules yet; retry, or use another server";
        Err(Status::custom(
            503,
            Reason::ServiceUnavailable,
            why,
            Some(StatusDetails { retry_after_seconds: 1, ..StatusDetails::default() }),
        ))
    }

    /// For tests that feed the authorizer themselves.
    #[cfg(test)]
    pub(crate) fn set(&self, is_ready: bool) {
        self.0.store(if is_ready { SOURCES.len() } else { 0 }, Ordering::Relaxed);
    }
}

impl Server {
    /// Asks the authorizer. Until it has loaded everything, a refusal may be wrong and becomes a 503: clients retry that, but give up on a 403.
    pub(crate) fn authorize(&self, attributes: &Attributes<'_>) -> Result<Decision, Status> {
        // Checked first, since loading may finish right after the decision.
        let loaded = self.authorizer_ready.require();
        let decision = self.authorizer.read().authorize(attributes);
        if decision.allowed() { Ok(decision) } else { loaded.map(|()| decision) }
    }
}

/// Starts one task a source.
pub(crate) fn spawn(server: &Arc<Server>, tasks: &mut JoinSet<()>) {
    for (group, plural, namespaced) in SOURCES {
        let stored = StoredResource::builtin(group, plural, namespaced);
        tasks.spawn(run(server.clone(), stored));
    }
}

async fn run(server: Arc<Server>, stored: StoredResource) {
    let mut known = HashSet::new();
    let mut counted = false;
    loop {
        if let Some(Err(error)) = tricorn_client::survive("authorization", follow(&server, &stored, &mut known, &mut counted)).await {
            tracing::warn!(resource = %stored.plural, %error, "authorization lost its watch and begins it again");
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

async fn follow(server: &Server, stored: &StoredResource, known: &mut HashSet<Arc<str>>, counted: &mut bool) -> Result<(), Status> {
    let listed = server.registry.watch_list(stored, None, Version::Any, Predicate::all()).await;
    // What cannot be read gives no rights: they may have been taken away.
    let objects = listed.as_ref().map_or(&[][..], |(objects, ..)| objects);
    let kind = kind_of(&stored.plural);
    let learn = |object: &Object| {
        // Every request waits while the authorizer is written to, so the object is read before.
        let tree = object.excerpt(Authorizer::reads(kind));
        server.authorizer.write().apply(kind, &tree);
    };
    let present: HashSet<Arc<str>> = objects.iter().map(|object| object.key().clone()).collect();
    for gone in known.difference(&present) {
        let mut parts = gone.rsplit('/');
        let (name, namespace) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
        server.authorizer.write().remove(kind, if stored.namespaced { namespace } else { "" }, name);
    }
    *known = present;
    heavy::at_once(objects.iter().map(|object| object.body().len()).sum(), || objects.iter().for_each(|object| learn(object)));
    if std::mem::replace(counted, listed.is_ok()) != *counted {
        let count = if *counted { AtomicUsize::fetch_add } else { AtomicUsize::fetch_sub };
        count(&server.authorizer_ready.0, 1, Ordering::Relaxed);
    }
    let mut watch = listed.map(|(.., watch)| watch)?;
    loop {
        for WatchEvent { kind: change, object } in watch.next().await?.events {
            if change == ChangeKind::Deleted {
                known.remove(object.key());
                server.authorizer.write().remove(kind, object.namespace(), object.name());
            } else {
                known.insert(object.key().clone());
                learn(&object);
            }
        }
    }
}

fn kind_of(plural: &str) -> &'static str {
    match plural {
        "clusterroles" => "ClusterRole",
        "clusterrolebindings" => "ClusterRoleBinding",
        "roles" => "Role",
        "rolebindings" => "RoleBinding",
        "pods" => "Pod",
        "persistentvolumes" => "PersistentVolume",
        "persistentvolumeclaims" => "PersistentVolumeClaim",
        "serviceaccounts" => "ServiceAccount",
        "volumeattachments" => "VolumeAttachment",
        "resourceslices" => "ResourceSlice",
        "resourceclaims" => "ResourceClaim",
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::testing::{World, within};
    use serde_json::json;
    use tricorn_proto::etcdserverpb::PutRequest;

    #[tokio::test]
    async fn nothing_is_forbidden_until_the_rules_are_loaded() {
        let world = World::start().await;
        let list = || http::Request::get("/api/v1/configmaps");
        let reviews = "/apis/authorization.k8s.io/v1/subjectaccessreviews";
        let review = json!({"spec": {"user": "eve", "resourceAttributes": {"verb": "list", "resource": "configmaps"}}});
        for (is_ready, refused, reviewed) in [(false, 503, 503), (true, 403, 201)] {
            world.server.authorizer_ready.set(is_ready);
            let answer = world.eve(list(), "").await;
            assert_eq!((answer.status().as_u16(), answer.headers().contains_key("retry-after")), (refused, !is_ready));
            assert_eq!(world.eve(list().header("impersonate-user", "bob"), "").await.status(), refused);
            assert_eq!(world.post(reviews, &review).await.0, reviewed);
            assert_eq!(world.request(list(), "").await.status(), 200, "system:masters needs no rule");
        }
        world.stop().await;
    }

    #[tokio::test]
    async fn bindings_that_cannot_be_followed_give_no_rights() {
        let (world, mut tasks) = (World::start().await, JoinSet::new());
        let (rbac, metadata) = ("/apis/rbac.authorization.k8s.io/v1", json!({"name": "eve"}));
        world
            .create(
                &format!("{rbac}/clusterroles"),
                &json!({"metadata": metadata, "rules": [{"verbs": ["get"], "nonResourceURLs": ["*"]}]}),
            )
            .await;
        let (role, subjects) = (json!({"kind": "ClusterRole", "name": "eve"}), json!([{"kind": "User", "name": "eve"}]));
        world.create(&format!("{rbac}/clusterrolebindings"), &json!({"metadata": metadata, "roleRef": role, "subjects": subjects})).await;
        world.server.authorizer_ready.set(false);
        spawn(&world.server, &mut tasks);
        let becomes = async |code: u16, is_ready: bool| {
            while world.eve(http::Request::get("/version"), "").await.status() != code
                || world.server.authorizer_ready.is_ready() != is_ready
            {
                tokio::task::yield_now().await;
            }
        };
        within(becomes(200, true)).await;
        let sealed =
            PutRequest { key: "/registry/clusterrolebindings/a".into(), value: "k8s:enc:aesgcm:v1:new:".into(), ..PutRequest::default() };
        world.server.registry.store().put(sealed, None).await.unwrap();
        within(becomes(503, false)).await;
        world.stop().await;
    }
}
