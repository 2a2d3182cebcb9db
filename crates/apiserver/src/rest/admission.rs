//! Admission: the plugin chain, quota charging, and the checks that are not plugins, such as RBAC escalation prevention.

use super::options::WriteParameters;
use crate::admission::{AdmissionManifests, DynamicAdmission};
use crate::auth::Authorization;
use crate::blocking;
use crate::context::RequestContext;
use crate::egress::Egress;
use crate::handlers::{ResourceHandler, Target};
use crate::object_meta;
use crate::storage::Storage;
use async_trait::async_trait;
use serde_json::{Map, Value};
use std::sync::Arc;
use std::time::Instant;
use tricorn_admission::{AdmissionAttributes, Chain, ClusterReader, ObjectList, ObjectVisitor, Operation, Phase, PluginSelection};
use tricorn_authz::{Attributes, Outcome};
use tricorn_meta::{FieldError, Status};
use tricorn_registry::{ExtraOps, Freshness, ListOutcome, ListQuery, Object};
use tricorn_schema::kinds::{ADMIN_ACCESS_LABEL, admin_access_error};
use tricorn_schema::{definition_name, definitions};

/// The admission chain, and the view of the cluster that its plugins read.
pub(crate) struct Admission {
    chain: Chain,
    pub dynamic: DynamicAdmission,
    storage: Arc<Storage>,
    authorization: Arc<Authorization>,
}

impl Admission {
    pub(crate) fn new(
        storage: Arc<Storage>,
        authorization: Arc<Authorization>,
        egress: &Arc<Egress>,
        selection: &PluginSelection,
        manifests: &AdmissionManifests,
    ) -> Self {
        let dynamic = DynamicAdmission::new(storage.clone(), egress, selection, manifests);
        let metrics = dynamic.metrics.clone();
        let observer = move |name, phase, operation, is_rejected, took| metrics.plugin(name, phase, operation, is_rejected, took);
        Self { chain: Chain::new(selection, Box::new(observer)), dynamic, storage, authorization }
    }

    /// Builds an admission request without objects or options.
    pub(crate) fn request<'a>(context: &'a RequestContext, target: Target<'a>, operation: Operation) -> AdmissionAttributes<'a> {
        let Target { handler, subresource, namespace, name } = target;
        let namespace = if handler.is("", "namespaces") { name } else { namespace };
        let kind = handler.resource.subresource(subresource).map_or_else(|| handler.gvk(), |subresource| subresource.kind.clone());
        AdmissionAttributes { subresource, ..AdmissionAttributes::new(operation, kind, handler.gvr(), namespace, name, &context.user) }
    }

    /// Builds the admission request that creates `object`, or updates `old_object` to it.
    pub(crate) fn write_request<'a>(
        context: &'a RequestContext,
        target: Target<'a>,
        parameters: &'a WriteParameters,
        old_object: Option<Arc<Value>>,
        object: Value,
    ) -> AdmissionAttributes<'a> {
        let operation = if old_object.is_some() { Operation::Update } else { Operation::Create };
        let request = Self::request(context, target, operation);
        AdmissionAttributes { object: Some(object), old_object, options: Some(parameters), dry_run: parameters.dry_run, ..request }
    }

    /// Runs the mutating plugins, policies and webhooks.
    pub(crate) async fn mutate(
        &self,
        context: &RequestContext,
        handler: &ResourceHandler,
        request: &mut AdmissionAttributes<'_>,
    ) -> Result<(), Status> {
        let start = Instant::now();
        let mut result = self.chain.mutate(request, self).await;
        if result.is_ok() && self.dynamic.may_mutate(request) {
            result = self.dynamic.mutate(context, handler, request, &self.chain, self).await;
        }
        self.dynamic.metrics.step(Phase::Mutating, request.operation, result.is_err(), start.elapsed());
        report(context, request, result)
    }

    /// Runs the validating plugins, policies and webhooks.
    pub(crate) async fn validate(
        &self,
        context: &RequestContext,
        handler: &ResourceHandler,
        request: &mut AdmissionAttributes<'_>,
    ) -> Result<(), Status> {
        let start = Instant::now();
        let result = self.chain.validate(request, self).await;
        let mut result = report(context, request, result);
        if result.is_ok() && self.dynamic.may_validate(request) {
            // The pipeline has removed the resourceVersion, which is not stored, but webhooks and policies expect it.
            let version = object_meta::get(request.old_object(), "resourceVersion").cloned();
            set_resource_version(request, version);
            result = self.dynamic.validate(context, handler, request, self).await;
            set_resource_version(request, None);
        }
        self.dynamic.metrics.step(Phase::Validating, request.operation, result.is_err(), start.elapsed());
        result
    }

    /// Admits the creation of an object that is never stored, such as a Binding or a review, and returns it as mutated. `check` validates
    /// it between the two phases.
    pub(crate) async fn admit_unstored(
        &self,
        context: &RequestContext,
        target: Target<'_>,
        parameters: &WriteParameters,
        object: Value,
        check: impl FnOnce(&mut Value) -> Result<(), Status>,
    ) -> Result<Value, Status> {
        let mut request = Self::write_request(context, target, parameters, None, object);
        complete_unstored(&mut request);
        self.mutate(context, target.handler, &mut request).await?;
        request.object.as_mut().map(check).transpose()?;
        self.validate(context, target.handler, &mut request).await?;
        Ok(request.object.unwrap_or_default())
    }

    /// Admits an exec, attach, port-forward or proxy request. `options` are the fields of its PodExecOptions or the like. Returns them as
    /// mutated.
    pub(crate) async fn admit_connect(&self, context: &RequestContext, target: Target<'_>, options: Value) -> Result<Value, Status> {
        if !context.query.all("dryRun").is_empty() && target.subresource != "proxy" {
            return Err(Status::bad_request("dryRun is not supported"));
        }
        let mut request = AdmissionAttributes { object: Some(options), ..Self::request(context, target, Operation::Connect) };
        complete_unstored(&mut request);
        self.mutate(context, target.handler, &mut request).await?;
        self.validate(context, target.handler, &mut request).await?;
        Ok(request.object.unwrap_or_default())
    }

    /// Charges the namespace's quotas for a write. The result goes into the write's transaction, which then commits only if the quotas and
    /// the namespace are unchanged since this server read them.
    pub(crate) async fn charge(&self, request: &AdmissionAttributes<'_>) -> Result<ExtraOps, Status> {
        let charges = self.chain.charge(request, self).await?;
        let mut extra_ops = charges.namespace_lock.map_or_else(ExtraOps::default, ExtraOps::with_guard);
        let revision = |object: &Value| object_meta::text(object, "resourceVersion").parse().unwrap_or(0);
        if let (Some(namespace), Some(handler)) = (&charges.namespace, self.storage.any_version("", "namespaces")) {
            extra_ops.require_unchanged(&handler.stored, "", request.namespace, revision(namespace));
        }
        if let (Some(as_of), Some(handler)) = (charges.listed_at_revision, self.storage.any_version("", "resourcequotas")) {
            extra_ops.require_none_newer(&handler.stored, request.namespace, as_of);
            for quota in &charges.pending_quotas {
                extra_ops.require_unchanged(&handler.stored, request.namespace, object_meta::text(quota, "name"), revision(quota));
            }
            for quota in &charges.quotas {
                extra_ops.put(&handler.stored, request.namespace, object_meta::text(quota, "name"), revision(quota), quota)?;
            }
        }
        Ok(extra_ops)
    }

    /// Returns an error if the object asks for DRA admin access in a namespace that lacks the label for it.
    pub(crate) async fn check_admin_access(
        &self,
        target: Target<'_>,
        old: Option<&Value>,
        new: &Value,
    ) -> Result<Option<FieldError>, Status> {
        let Some(error) = admin_access_error(&target.handler.group, &target.handler.kind, new, old) else { return Ok(None) };
        let namespace = self.get_fresh("", "namespaces", "", target.namespace).await?;
        Ok(namespace.is_none_or(|namespace| namespace["metadata"]["labels"][ADMIN_ACCESS_LABEL] != "true").then_some(error))
    }

    /// Prevents privilege escalation: a user may write a role or binding only if they hold every permission that it grants.
    pub(super) async fn check_escalation(
        &self,
        context: &RequestContext,
        target: Target<'_>,
        old: Option<&Value>,
        new: &Value,
    ) -> Result<(), Status> {
        let trusted = context.user.in_group(tricorn_authz::SUPERUSERS);
        if target.handler.group != "rbac.authorization.k8s.io" || !target.subresource.is_empty() || trusted {
            return Ok(());
        }
        if let Some(waiver) = tricorn_authz::escalation_waiver(&context.user, &target.handler.kind, new)
            && self.authorize(&waiver).await.allowed()
        {
            return Ok(());
        }
        // Read the role from the store. A binding often follows its role sooner than the authorizer's watch delivers the role.
        let bound = match tricorn_authz::bound_role(&target.handler.kind, new) {
            Some((resource, namespace, name)) => self.get_fresh(&target.handler.group, resource, namespace, &name).await?,
            None => None,
        };
        let grant =
            self.authorization.authorizer.read().rbac.escalation_check(&context.user, &target.handler.kind, new, old, bound.as_deref())?;
        grant.map_or(Ok(()), |grant| blocking::run(|| grant.confirm_no_escalation()))
    }

    /// Returns the cached objects of a namespace, and the cache's revision.
    async fn cached(&self, group: &str, resource: &str, namespace: &str) -> Result<(Vec<Arc<Object>>, i64), Status> {
        let Some(handler) = self.storage.any_version(group, resource) else { return Ok((Vec::new(), 0)) };
        let query = ListQuery {
            namespace: (!namespace.is_empty()).then(|| namespace.to_owned()),
            version: Freshness::ReadYourWrites,
            ..ListQuery::default()
        };
        match self.storage.registry.list(&handler.stored, &query).await? {
            ListOutcome::Page(page) => Ok((page.objects, page.revision)),
            ListOutcome::Expired { message, .. } => Err(Status::expired(message)),
        }
    }

    async fn read(
        &self,
        group: &str,
        resource: &str,
        namespace: &str,
        name: &str,
        version: Freshness,
    ) -> Result<Option<Arc<Object>>, Status> {
        let Some(handler) = self.storage.any_version(group, resource) else { return Ok(None) };
        match self.storage.registry.get(&handler.stored, namespace, name, version).await {
            Ok(object) => Ok(Some(object)),
            Err(err) if err.is_not_found() => Ok(None),
            Err(err) => Err(err),
        }
    }
}

/// Parses an object for a plugin. The result stays with the object only if the resource has few objects that are read often.
fn parse(resource: &str, object: &Object) -> Arc<Value> {
    const NUMEROUS: [&str; 5] = ["pods", "nodes", "persistentvolumeclaims", "persistentvolumes", "secrets"];
    if NUMEROUS.contains(&resource) { object.parse_uncached() } else { object.shared_value() }
}

/// Passes the plugins' audit annotations on to `context`, and their warnings too unless they rejected the request.
fn report(context: &RequestContext, request: &mut AdmissionAttributes<'_>, result: Result<(), Status>) -> Result<(), Status> {
    context.with_audit(|record| request.annotations.iter().for_each(|(key, value)| record.annotate(*key, value)));
    result.inspect(|()| request.warnings.drain(..).for_each(|text| context.warn(text)))
}

/// Sets or removes the resourceVersion of an update's new object.
fn set_resource_version(request: &mut AdmissionAttributes<'_>, version: Option<Value>) {
    if let Some(metadata) = request.object.as_mut().filter(|_| request.operation == Operation::Update).and_then(object_meta::metadata) {
        object_meta::put_field(metadata, "resourceVersion", version);
    }
}

/// Gives the objects of a kind that is not stored their type, and the form that Go would serialize. A new one gets the request's namespace.
pub(crate) fn complete_unstored(request: &mut AdmissionAttributes<'_>) {
    let kind = &request.kind;
    let node = definitions().node(&definition_name(&kind.group, &kind.version, &kind.kind));
    for object in request.object.iter_mut().chain(request.old_object.iter_mut().map(Arc::make_mut)) {
        tricorn_meta::json::set(object, "kind", kind.kind.as_str());
        tricorn_meta::json::set(object, "apiVersion", kind.api_version());
        if request.operation == Operation::Create && !request.namespace.is_empty() && object_meta::text(object, "namespace").is_empty() {
            tricorn_meta::json::set(object, "metadata.namespace", request.namespace);
        }
        if let Some(node) = node {
            tricorn_schema::prune(node, object);
            tricorn_schema::normalize(node, object);
        }
    }
}

#[async_trait]
impl ClusterReader for Admission {
    async fn get(&self, group: &str, resource: &str, namespace: &str, name: &str) -> Result<Option<Arc<Value>>, Status> {
        Ok(self.read(group, resource, namespace, name, Freshness::ReadYourWrites).await?.map(|object| parse(resource, &object)))
    }

    async fn labels(&self, group: &str, resource: &str, namespace: &str, name: &str, keys: &[&str]) -> Result<Map<String, Value>, Status> {
        let object = self.read(group, resource, namespace, name, Freshness::ReadYourWrites).await?;
        Ok(keys.iter().filter_map(|key| Some(((*key).to_owned(), object.as_ref()?.label(key)?.into()))).collect())
    }

    async fn get_fresh(&self, group: &str, resource: &str, namespace: &str, name: &str) -> Result<Option<Arc<Value>>, Status> {
        Ok(self.read(group, resource, namespace, name, Freshness::Latest).await?.map(|object| parse(resource, &object)))
    }

    async fn list(&self, group: &str, resource: &str, namespace: &str) -> Result<ObjectList, Status> {
        let (objects, revision) = self.cached(group, resource, namespace).await?;
        Ok(ObjectList { items: objects.iter().map(|object| object.shared_value()).collect(), revision })
    }

    async fn visit(&self, group: &str, resource: &str, namespace: &str, most: usize, see: ObjectVisitor<'_>) -> Result<usize, Status> {
        let (objects, _) = self.cached(group, resource, namespace).await?;
        for object in objects.iter().take(most) {
            see(&object.parse_uncached());
            tokio::task::consume_budget().await;
        }
        Ok(objects.len())
    }

    async fn authorize(&self, request: &Attributes<'_>) -> Outcome {
        self.authorization.decide(request).await
    }

    fn try_authorize(&self, request: &Attributes<'_>) -> Option<Outcome> {
        self.authorization.try_decide(request)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use crate::testing::TestApi;
    use futures::future::join_all;
    use http::Request;
    use http::header::CONTENT_TYPE;
    use serde_json::{Value, json};
    use std::sync::atomic::{AtomicUsize, Ordering};
    use tricorn_registry::{ExtraOps, WriteOptions};

    const MAPS: &str = "/api/v1/namespaces/default/configmaps";
    const QUOTA: &str = "/api/v1/namespaces/default/resourcequotas/q";

    fn map(name: &str) -> Value {
        json!({"metadata": {"name": name}})
    }

    /// A server with a quota of `hard` ConfigMaps, whose status is filled in as the quota controller would.
    async fn limited(hard: &str) -> TestApi {
        let api = TestApi::start().await;
        let hard = json!({"configmaps": hard});
        api.create("/api/v1/namespaces/default/resourcequotas", &json!({"metadata": {"name": "q"}, "spec": {"hard": hard}})).await;
        let (code, response) = api.patch(&format!("{QUOTA}/status"), &json!({"status": {"hard": hard, "used": {"configmaps": "0"}}})).await;
        assert_eq!(code, 200, "{response}");
        api
    }

    async fn quota(api: &TestApi) -> Value {
        api.get(QUOTA, "application/json").await.1
    }

    #[tokio::test]
    async fn quota_is_charged_atomically_and_only_for_created_objects() {
        let api = limited("2").await;
        let made = api.create(MAPS, &map("a")).await;
        let charged = quota(&api).await;
        assert_eq!(charged["status"]["used"]["configmaps"], "1");
        // Both changes are one transaction.
        assert_eq!(charged["metadata"]["resourceVersion"], made["metadata"]["resourceVersion"]);
        assert_eq!(api.post(MAPS, &map("a")).await.0, 409);
        assert_eq!(api.post(&format!("{MAPS}?dryRun=All"), &map("b")).await.0, 201);
        assert_eq!(quota(&api).await, charged);
        api.create(MAPS, &map("b")).await;
        let (code, err) = api.post(MAPS, &map("c")).await;
        let why = "configmaps \"c\" is forbidden: exceeded quota: q, requested: configmaps=1, used: configmaps=2, limited: configmaps=2";
        assert_eq!((code, err["message"].as_str()), (403, Some(why)));
        api.stop().await;
    }

    /// A label can aggregate a role's rules into roles that other users are bound to.
    #[tokio::test]
    async fn labels_cannot_be_used_to_escalate() {
        const ROLES: &str = "/apis/rbac.authorization.k8s.io/v1/clusterroles";
        let api = TestApi::start().await;
        let rule = json!({"apiGroups": [""], "resources": ["secrets"], "verbs": ["get"]});
        api.create(ROLES, &json!({"metadata": {"name": "strong"}, "rules": [rule]})).await;
        api.allow_eve(&json!([{"apiGroups": ["rbac.authorization.k8s.io"], "resources": ["clusterroles"], "verbs": ["get", "patch"]}]));
        for (metadata, code) in [(json!({"labels": {"a": "b"}}), 403), (json!({"finalizers": ["example.org/a"]}), 200)] {
            let request = Request::patch(format!("{ROLES}/strong")).header(CONTENT_TYPE, "application/merge-patch+json");
            let response = api.as_eve(request, json!({"metadata": metadata}).to_string()).await;
            assert_eq!(response.status().as_u16(), code, "{metadata}");
        }
        api.stop().await;
    }

    /// A server whose cache lags does not know the new quota and would charge nothing.
    #[tokio::test]
    async fn a_server_with_a_stale_cache_creates_nothing() {
        let api = TestApi::start().await;
        let namespaces = "/api/v1/namespaces";
        api.create(namespaces, &json!({"metadata": {"name": "deleted"}})).await;
        let lagging = api.another_server();
        let maps = ["deleted", "default"].map(|namespace| format!("{namespaces}/{namespace}/configmaps"));
        for path in &maps {
            lagging.create(path, &map("before")).await;
        }
        // Freeze its caches.
        lagging.server.storage.registry.shutdown().await;
        let hard = json!({"configmaps": "1"});
        let quota = json!({"metadata": {"name": "q"}, "spec": {"hard": hard}});
        api.create("/api/v1/namespaces/default/resourcequotas", &quota).await;
        assert_eq!(api.delete(&format!("{namespaces}/deleted")).await.0, 200);
        let after = map("after");
        for (code, response) in join_all(maps.iter().map(|path| lagging.post(path, &after))).await {
            assert_eq!((code, response["reason"].as_str()), (504, Some("Timeout")), "{response}");
        }
        api.stop().await;
    }

    #[tokio::test]
    async fn quota_is_not_exceeded_across_servers() {
        let api = limited("5").await;
        let other = api.another_server();
        let names: Vec<Value> = (0..20).map(|number| map(&format!("m{number}"))).collect();
        let asked = names.iter().enumerate().map(|(number, map)| if number % 2 == 0 { &api } else { &other }.post(MAPS, map));
        let codes: Vec<u16> = join_all(asked).await.into_iter().map(|(code, _)| code).collect();
        assert_eq!(codes.iter().filter(|code| **code == 201).count(), 5, "{codes:?}");
        assert!(codes.iter().all(|code| matches!(code, 201 | 403)), "{codes:?}");
        assert_eq!(quota(&api).await["status"]["used"]["configmaps"], "5");
        other.server.storage.registry.shutdown().await;
        api.stop().await;
    }

    #[tokio::test]
    async fn recreating_a_quota_that_counts_itself_is_already_exists() {
        let (api, quotas) = (TestApi::start().await, "/api/v1/namespaces/default/resourcequotas");
        let hard = json!({"resourcequotas": "5"});
        let quota = json!({"metadata": {"name": "q"}, "spec": {"hard": hard}});
        api.create(quotas, &quota).await;
        let counted = json!({"status": {"hard": hard, "used": {"resourcequotas": "1"}}});
        assert_eq!(api.patch(&format!("{QUOTA}/status"), &counted).await.0, 200);
        assert_eq!(api.post(quotas, &quota).await.1["reason"], "AlreadyExists");
        api.stop().await;
    }

    /// Every charge updates the quota, so a controller that creates pods must not starve other writes to the namespace.
    #[tokio::test]
    async fn a_write_retries_for_a_new_quota_but_not_for_a_charged_one() {
        let api = limited("100").await;
        let [maps, quotas] = ["configmaps", "resourcequotas"].map(|plural| api.server.storage.any_version("", plural).unwrap());
        let attempts = AtomicUsize::new(0);
        let extra_ops = || async {
            let mut extra_ops = ExtraOps::default();
            extra_ops.require_none_newer(
                &quotas.stored,
                "default",
                api.server.pipeline.admission.cached("", "resourcequotas", "default").await?.1,
            );
            match attempts.fetch_add(1, Ordering::Relaxed) {
                1 => api.create("/api/v1/namespaces/default/resourcequotas", &map("new")).await,
                attempt => api.create(MAPS, &map(&format!("charged-{attempt}"))).await,
            };
            Ok(extra_ops)
        };
        api.server
            .storage
            .registry
            .create_with_extra_ops(&maps.stored, "default", "a", &map("a"), WriteOptions::default(), extra_ops)
            .await
            .unwrap();
        assert_eq!(attempts.into_inner(), 3);
        api.stop().await;
    }
}
