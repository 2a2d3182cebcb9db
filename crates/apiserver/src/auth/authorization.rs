//! The entry point for authorization. RBAC and Node are kept in sync by watches of roles, bindings, pods and the objects that pods
//! reference.

mod chain;
mod claim_status;
mod config;
mod review;
mod webhook;

pub use chain::Authorizers;
pub use config::AuthorizationOptions;

use crate::blocking;
use crate::context::RequestContext;
use crate::tasks::Tasks;
use futures::future::BoxFuture;
use parking_lot::RwLock;
use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tricorn_authz::{Attributes, Authorizer, Decision, Outcome, ResolvedRules};
use tricorn_meta::{Reason, Status, StatusDetails, UserInfo};
use tricorn_registry::{ChangeKind, Freshness, Object, Predicate, Registry, StoredResource, WatchEvent};

/// The resources that decisions depend on: group, plural, and whether the resource is namespaced.
const SOURCES: [(&str, &str, bool); 12] = [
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
    ("certificates.k8s.io", "podcertificaterequests", true),
];

/// The delay before a failed watch is restarted.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The authorizers, the inputs of RBAC and Node, and whether those have been loaded.
pub(crate) struct Authorization {
    chain: Arc<Authorizers>,
    pub authorizer: RwLock<Authorizer>,
    /// How many of [`SOURCES`] are in sync.
    synced: AtomicUsize,
}

impl Authorization {
    pub(crate) fn new(chain: Arc<Authorizers>) -> Self {
        Self { chain, authorizer: RwLock::default(), synced: AtomicUsize::new(0) }
    }

    pub(crate) fn is_synced(&self) -> bool {
        self.synced.load(Ordering::Relaxed) >= SOURCES.len()
    }

    /// The permissions of a user in a namespace, as far as the authorizers can list them. Fails with 503 until roles are loaded.
    pub(crate) fn rules_for(&self, user: &UserInfo, namespace: &str) -> Result<ResolvedRules, Status> {
        if self.is_synced() { Ok(self.chain.rules_for(&self.authorizer, user, namespace)) } else { Err(not_synced()) }
    }

    /// For tests that feed the authorizer directly.
    #[cfg(test)]
    pub(crate) fn set_synced(&self, is_synced: bool) {
        self.synced.store(if is_synced { SOURCES.len() } else { 0 }, Ordering::Relaxed);
    }

    /// Asks the authorizers.
    pub(crate) async fn decide(&self, attributes: &Attributes<'_>) -> Outcome {
        self.chain.decide(&self.authorizer, attributes).await
    }

    /// Like [`Self::decide`], but returns `None` instead of calling a webhook.
    pub(crate) fn try_decide(&self, attributes: &Attributes<'_>) -> Option<Outcome> {
        self.chain.try_decide(&self.authorizer, attributes)
    }

    /// Like [`Self::decide`]. Before the sync, a denial may be wrong and becomes a 503: clients retry that, but give up on a 403.
    pub(crate) async fn authorize(&self, attributes: &Attributes<'_>) -> Result<Outcome, Status> {
        // Checked first, since the sync may finish right after the decision.
        let was_synced = self.is_synced();
        let outcome = self.decide(attributes).await;
        if outcome.allowed() || was_synced { Ok(outcome) } else { Err(not_synced()) }
    }

    /// Authorizes a request and records the decision in its audit event.
    pub(crate) async fn authorize_request(&self, context: &RequestContext) -> Result<(), Status> {
        let attributes = attributes(context);
        let outcome = self.authorize(&attributes).await?;
        let [allowed, denied, no_opinion, failed] = &self.chain.metrics.attempts.by_result;
        let counter = match outcome.decision {
            _ if outcome.error.is_some() => failed,
            Decision::Allow(_) => allowed,
            Decision::Deny(_) => denied,
            Decision::NoOpinion(_) => no_opinion,
        };
        counter.inc();
        if let Some(error) = outcome.error.as_ref().filter(|_| !outcome.allowed()) {
            context.with_audit(|record| record.annotate("authorization.k8s.io/reason", "internal error"));
            return Err(Status::internal(error));
        }
        context.with_audit(|record| {
            record.annotate("authorization.k8s.io/decision", if outcome.allowed() { "allow" } else { "forbid" });
            record.annotate("authorization.k8s.io/reason", outcome.reason());
        });
        require_allowed(&attributes, &outcome)
    }

    /// Also requires the `create` verb: for an update or apply that creates its object, and for exec, attach and port-forward over GET.
    pub(crate) fn authorize_create<'a>(&'a self, context: &'a RequestContext) -> BoxFuture<'a, Result<(), Status>> {
        self.authorize_verb(context, "create")
    }

    /// Also requires `verb` on what the request is about.
    pub(crate) fn authorize_verb<'a>(&'a self, context: &'a RequestContext, verb: &'a str) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            let attributes = Attributes { verb, ..attributes(context) };
            require_allowed(&attributes, &self.authorize(&attributes).await?)
        })
    }
}

fn not_synced() -> Status {
    let why = "this server has not loaded its authorization rules yet; retry, or use another server";
    Status::custom(503, Reason::ServiceUnavailable, why, Some(StatusDetails { retry_after_seconds: 1, ..StatusDetails::default() }))
}

fn require_allowed(attributes: &Attributes<'_>, outcome: &Outcome) -> Result<(), Status> {
    match &outcome.decision {
        Decision::Allow(_) => Ok(()),
        Decision::Deny(reason) | Decision::NoOpinion(reason) => Err(attributes.forbidden(reason)),
    }
}

/// The attributes of a request.
pub(crate) fn attributes(context: &RequestContext) -> Attributes<'_> {
    let info = &context.info;
    if !info.is_resource {
        return Attributes::path(&context.user, &info.verb, &info.path);
    }
    // Other verbs ignore selectors, so an authorizer must not think that these narrow the request.
    let has_selectors = matches!(info.verb.as_str(), "list" | "watch" | "deletecollection");
    let selector = |name| has_selectors.then(|| context.query.get(name)).flatten().unwrap_or_default();
    Attributes {
        namespace: &info.namespace,
        api_version: &info.version,
        subresource: &info.subresource,
        name: info.object_name(),
        path: &info.path,
        field_selector: selector("fieldSelector"),
        label_selector: selector("labelSelector"),
        ..Attributes::resource(&context.user, &info.verb, &info.group, &info.resource)
    }
}

/// Starts one task for each source, and one that reloads the configuration.
pub(crate) fn spawn(authorization: &Arc<Authorization>, registry: &Registry, tasks: &mut Tasks) {
    tasks.spawn("authorization configuration", &authorization.chain, Authorizers::run);
    for (group, plural, namespaced) in SOURCES {
        let registry = registry.clone();
        let sync = move |authorization| run(authorization, registry.clone(), StoredResource::builtin(group, plural, namespaced));
        tasks.spawn("authorization", authorization, sync);
    }
}

/// What the authorizer has been given of one source.
#[derive(Default)]
struct SourceState {
    keys: HashSet<Arc<str>>,
    is_synced: bool,
    /// Whether a failure has been logged and the recovery has not.
    is_failing: bool,
}

async fn run(authorization: Arc<Authorization>, registry: Registry, stored: StoredResource) {
    let mut state = SourceState::default();
    loop {
        if let Some(Err(error)) =
            tricorn_client::catch_panic("authorization", list_and_watch(&authorization, &registry, &stored, &mut state)).await
            && !std::mem::replace(&mut state.is_failing, true)
        {
            tracing::warn!(resource = %stored.plural, %error, "the authorizer's watch failed; retrying");
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn list_and_watch(
    authorization: &Authorization,
    registry: &Registry,
    stored: &StoredResource,
    state: &mut SourceState,
) -> Result<(), Status> {
    let SourceState { keys: known, is_synced, is_failing } = state;
    let listed = registry.watch_list(stored, None, Freshness::Any, Predicate::all()).await;
    // If the list failed, drop everything from this source: its permissions may have been revoked.
    let objects = listed.as_ref().map_or(&[][..], |(objects, ..)| objects);
    let kind = kind_of(&stored.plural);
    let apply = |object: &Object| {
        // Parse before taking the write lock, which blocks every request.
        let tree = object.excerpt(Authorizer::required_paths(kind));
        authorization.authorizer.write().apply(kind, &tree);
    };
    let present: HashSet<Arc<str>> = objects.iter().map(|object| object.key().clone()).collect();
    for gone in known.difference(&present) {
        let mut parts = gone.rsplit('/');
        let (name, namespace) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
        authorization.authorizer.write().remove(kind, if stored.namespaced { namespace } else { "" }, name);
    }
    *known = present;
    blocking::run_if_large(objects.iter().map(|object| object.body().len()).sum(), || objects.iter().for_each(|object| apply(object)));
    if std::mem::replace(is_synced, listed.is_ok()) != *is_synced {
        let count = if *is_synced { AtomicUsize::fetch_add } else { AtomicUsize::fetch_sub };
        count(&authorization.synced, 1, Ordering::Relaxed);
    }
    let mut watch = listed.map(|(.., watch)| watch)?;
    if std::mem::take(is_failing) {
        tracing::info!(resource = %stored.plural, "the authorizer's watch recovered");
    }
    loop {
        for WatchEvent { kind: change, object, .. } in watch.next().await?.events {
            if change == ChangeKind::Deleted {
                known.remove(object.key());
                authorization.authorizer.write().remove(kind, object.namespace(), object.name());
            } else {
                known.insert(object.key().clone());
                apply(&object);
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
        "podcertificaterequests" => "PodCertificateRequest",
        _ => "",
    }
}

#[cfg(test)]
mod chain_tests;

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::testing::{TestApi, within};
    use serde_json::json;
    use tokio_util::sync::CancellationToken;
    use tricorn_proto::etcdserverpb::PutRequest;

    #[tokio::test]
    async fn denials_are_503_until_the_authorizer_has_synced() {
        let api = TestApi::start().await;
        let list = || http::Request::get("/api/v1/configmaps");
        let reviews = "/apis/authorization.k8s.io/v1/subjectaccessreviews";
        let review = json!({"spec": {"user": "eve", "resourceAttributes": {"verb": "list", "resource": "configmaps"}}});
        for (is_ready, invalid_token, reviewed) in [(false, 503, 503), (true, 403, 201)] {
            api.server.authorization.set_synced(is_ready);
            let response = api.as_eve(list(), "").await;
            assert_eq!((response.status().as_u16(), response.headers().contains_key("retry-after")), (invalid_token, !is_ready));
            assert_eq!(api.as_eve(list().header("impersonate-user", "bob"), "").await.status(), invalid_token);
            assert_eq!(api.post(reviews, &review).await.0, reviewed);
            assert_eq!(api.request(list(), "").await.status(), 200, "system:masters needs no rule");
        }
        api.stop().await;
    }

    #[tokio::test]
    async fn unreadable_bindings_grant_nothing() {
        let (api, mut tasks) = (TestApi::start().await, Tasks::new(CancellationToken::new()));
        let (rbac, metadata) = ("/apis/rbac.authorization.k8s.io/v1", json!({"name": "eve"}));
        api.create(
            &format!("{rbac}/clusterroles"),
            &json!({"metadata": metadata, "rules": [{"verbs": ["get"], "nonResourceURLs": ["*"]}]}),
        )
        .await;
        let (role, subjects) = (json!({"kind": "ClusterRole", "name": "eve"}), json!([{"kind": "User", "name": "eve"}]));
        api.create(&format!("{rbac}/clusterrolebindings"), &json!({"metadata": metadata, "roleRef": role, "subjects": subjects})).await;
        api.server.authorization.set_synced(false);
        spawn(&api.server.authorization, &api.server.storage.registry, &mut tasks);
        let wait_for = async |code: u16, is_ready: bool| {
            while api.as_eve(http::Request::get("/version"), "").await.status() != code || api.server.authorization.is_synced() != is_ready
            {
                tokio::task::yield_now().await;
            }
        };
        within(wait_for(200, true)).await;
        let sealed =
            PutRequest { key: "/registry/clusterrolebindings/a".into(), value: "k8s:enc:aesgcm:v1:new:".into(), ..PutRequest::default() };
        api.server.storage.registry.store().put(sealed, None).await.unwrap();
        within(wait_for(503, false)).await;
        api.stop().await;
    }
}
