#![allow(clippy::unwrap_used)]
use super::*;
use crate::handlers::custom::handlers;
use crate::testing::{TestApi, within};
use axum::body::Body;
use http_body_util::BodyExt;
use tokio::task::JoinHandle;

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const CROWNS: &str = "/apis/sea.example/v1/namespaces/default/crowns";

fn definition(plural: &str, kind: &str) -> Value {
    json!({
        "metadata": {"name": format!("{plural}.sea.example")},
        "spec": {
            "group": "sea.example", "scope": "Namespaced", "names": {"plural": plural, "singular": kind.to_lowercase(), "kind": kind},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}}],
        },
    })
}

/// A server that runs the CRD controller, with leadership under the test's control.
struct Fixture {
    api: TestApi,
    is_leader: watch::Sender<bool>,
    task: JoinHandle<()>,
}

impl Fixture {
    async fn start(is_leader: bool) -> Self {
        let api = TestApi::start().await;
        let (is_leader, mut led) = watch::channel(is_leader);
        let server = api.server.custom_resources.clone();
        let task = tokio::spawn(async move { run_once(&server, &mut led, |is_leader| *is_leader).await.unwrap() });
        Self { api, is_leader, task }
    }

    /// Waits until `condition` holds for the cached CRDs.
    async fn wait_for_crds(&self, condition: impl Fn(&[Arc<Object>]) -> bool) {
        let cache = self.api.server.storage.registry.cache(&crd_resource());
        let mut changes = cache.subscribe();
        within(async {
            while !condition(&cache.all()) {
                changes.changed().await.unwrap();
            }
        })
        .await;
    }

    async fn desired_status(&self, name: &str) {
        self.wait_for_crds(|all| all.iter().any(|crd| crd.name() == name && holds(crd.value(), ESTABLISHED))).await;
    }

    /// Creates the Crown CRD with two objects, one of which has a finalizer, and deletes the CRD.
    async fn delete_crd_with_finalized_object(&self) {
        self.api.create(DEFINITIONS, &definition("crowns", "Crown")).await;
        self.desired_status("crowns.sea.example").await;
        self.api.create(CROWNS, &json!({"kind": "Crown", "metadata": {"name": "a", "finalizers": ["sea.example/held"]}})).await;
        self.api.create(CROWNS, &json!({"kind": "Crown", "metadata": {"name": "b"}})).await;
        assert_eq!(self.api.delete(&format!("{DEFINITIONS}/crowns.sea.example")).await.0, 200);
    }

    /// Gives Crown two versions with these string fields, all selectable.
    async fn set_fields(&self, fields: &Value) {
        let schema = json!({"openAPIV3Schema": {"type": "object", "properties": fields}});
        let selectable: Vec<_> = fields.as_object().unwrap().keys().map(|name| json!({"jsonPath": format!(".{name}")})).collect();
        let version =
            |name| json!({"name": name, "served": true, "storage": name == "v1", "schema": schema, "selectableFields": selectable});
        let change = json!({"spec": {"versions": [version("v1"), version("v2")]}});
        let (code, response) = self.api.patch(&format!("{DEFINITIONS}/crowns.sea.example"), &change).await;
        assert_eq!(code, 200, "{response}");
    }

    async fn watch(&self, path: &str) -> Body {
        let (code, events) = self.api.send(http::Method::GET, path, "", None).await;
        assert_eq!(code, 200);
        events
    }

    async fn remove_finalizer(&self) {
        assert_eq!(self.api.patch(&format!("{CROWNS}/a"), &json!({"metadata": {"finalizers": null}})).await.0, 200);
    }

    async fn stop(self) {
        self.task.abort();
        assert!(self.task.await.is_err_and(|error| error.is_cancelled()), "following the definitions ended");
        self.api.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_blocked_cleanup_does_not_block_other_crds() {
    let fixture = Fixture::start(true).await;
    fixture.delete_crd_with_finalized_object().await;
    // Its name sorts after the terminating CRD's.
    fixture.api.create(DEFINITIONS, &definition("tridents", "Trident")).await;
    fixture.desired_status("tridents.sea.example").await;
    assert_eq!(fixture.api.get("/apis/sea.example/v1/tridents", "application/json").await.0, 200);
    // Removing the finalizer is enough, although no CRD changes.
    fixture.remove_finalizer().await;
    fixture.wait_for_crds(|all| all.iter().map(|crd| crd.name()).eq(["tridents.sea.example"])).await;
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_resumes_a_cleanup() {
    let fixture = Fixture::start(false).await;
    fixture.delete_crd_with_finalized_object().await;
    fixture.remove_finalizer().await;
    // A follower deletes nothing. Establishing another CRD proves that a pass has run.
    fixture.api.create(DEFINITIONS, &definition("tridents", "Trident")).await;
    fixture.desired_status("tridents.sea.example").await;
    assert_eq!(fixture.api.get(&format!("{CROWNS}/b"), "application/json").await.0, 200);
    fixture.is_leader.send_replace(true);
    fixture.wait_for_crds(|all| all.iter().map(|crd| crd.name()).eq(["tridents.sea.example"])).await;
    fixture.stop().await;
}

/// A paused leader may run a cleanup that another leader has finished.
#[tokio::test(flavor = "multi_thread")]
async fn a_stale_cleanup_spares_a_recreated_crd() {
    let fixture = Fixture::start(true).await;
    let (api, name) = (&fixture.api, "crowns.sea.example");
    fixture.delete_crd_with_finalized_object().await;
    let ending = api.server.storage.registry.read(&crd_resource(), "", name).await.unwrap();
    fixture.remove_finalizer().await;
    fixture.wait_for_crds(|all| all.is_empty()).await;
    api.create(DEFINITIONS, &definition("crowns", "Crown")).await;
    fixture.desired_status(name).await;
    api.create(CROWNS, &json!({"kind": "Crown", "metadata": {"name": "b"}})).await;
    let before = api.server.storage.registry.store().revision();
    assert!(finalize(&api.server.pipeline, &ending).await.unwrap());
    assert_eq!((api.get(&format!("{CROWNS}/b"), "").await.0, api.server.storage.registry.store().revision()), (200, before));
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_terminating_crd_rejects_creates() {
    let fixture = Fixture::start(true).await;
    fixture.delete_crd_with_finalized_object().await;
    let (code, err) = fixture.api.post(CROWNS, &json!({"kind": "Crown", "metadata": {"name": "c"}})).await;
    let why = "crowns.sea.example \"c\" is forbidden: create not allowed while custom resource definition is terminating";
    assert_eq!((code, err["message"].as_str()), (403, Some(why)));
    let (_, definition) = fixture.api.get(&format!("{DEFINITIONS}/crowns.sea.example"), "").await;
    assert_eq!((&definition["metadata"]["finalizers"], holds(&definition, TERMINATING)), (&json!([CLEANUP_FINALIZER]), true));
    fixture.remove_finalizer().await;
    fixture.wait_for_crds(|all| all.is_empty()).await;
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cached_openapi_document_follows_new_crds() {
    let fixture = Fixture::start(true).await;
    let has_crowns = async || fixture.api.get("/openapi/v2", "").await.1["definitions"].get("example.sea.v1.Crown").is_some();
    assert!(!has_crowns().await);
    fixture.api.create(DEFINITIONS, &definition("crowns", "Crown")).await;
    fixture.desired_status("crowns.sea.example").await;
    assert!(has_crowns().await);
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unchanged_crds_keep_their_handlers() {
    let fixture = Fixture::start(true).await;
    let crowns = || fixture.api.server.storage.handlers.load().get("sea.example", "v1", "crowns").unwrap();
    let mut seen = Vec::new();
    for (plural, kind) in [("crowns", "Crown"), ("tridents", "Trident"), ("shells", "Shell")] {
        fixture.api.create(DEFINITIONS, &definition(plural, kind)).await;
        fixture.desired_status(&format!("{plural}.sea.example")).await;
        // The handlers follow the cache a moment later, and a request waits for them.
        assert_eq!(fixture.api.get(&format!("/apis/sea.example/v1/{plural}"), "").await.0, 200);
        seen.push(crowns());
    }
    // The first may predate the status update that established the CRD.
    assert!(Arc::ptr_eq(&seen[1], &seen[2]));
    fixture.stop().await;
}

/// The type, status and reason of each condition.
fn conditions_of(crd: &Value) -> String {
    let text = |condition: &Value, field: &str| condition[field].as_str().unwrap().to_owned();
    let conditions = crd["status"]["conditions"].as_array().unwrap().iter();
    conditions.map(|one| ["type", "status", "reason"].map(|field| text(one, field)).join(" ")).collect::<Vec<_>>().join(", ")
}

#[test]
fn conditions_follow_the_naming_result() {
    let names = || json!({"plural": "crowns", "kind": "Crown"});
    let (free, taken) = (
        NamingResult { accepted: names(), conflict: None },
        NamingResult { accepted: names(), conflict: Some(("KindConflict", "\"Crown\" is already in use".to_owned())) },
    );
    let next = |crd: &Value, results| json!({"status": desired_status(crd, results)});
    let refused = next(&definition("crowns", "Crown"), &taken);
    assert_eq!(conditions_of(&refused), "NamesAccepted False KindConflict, Established False NotAccepted");
    let served = next(&refused, &free);
    assert_eq!(conditions_of(&served), "NamesAccepted True NoConflicts, Established True InitialNamesAccepted");
    // It stays established under its accepted names.
    let renamed = next(&served, &taken);
    assert_eq!(conditions_of(&renamed), "NamesAccepted False KindConflict, Established True InitialNamesAccepted");
    assert_eq!(next(&renamed, &taken), renamed);
}

#[test]
fn protected_groups_get_an_approval_condition() {
    for (group, note, expected) in [
        ("x.k8s.io", "https://example.com/1", Some((true, "ApprovedAnnotation", "approved in https://example.com/1"))),
        ("x.k8s.io", "unapproved, a trial", Some((false, "UnapprovedAnnotation", "not approved: \"unapproved, a trial\""))),
        ("sea.example", "unapproved, a trial", None),
    ] {
        let crd = json!({"metadata": {"annotations": {"api-approved.kubernetes.io": note}}, "spec": {"group": group}});
        let found = approval(&crd);
        assert_eq!(found.as_ref().map(|(is_approved, reason, text)| (*is_approved, *reason, text.as_str())), expected, "{group}: {note}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cleanup_finds_objects_of_a_version_that_is_not_served() {
    let api = TestApi::start().await;
    let mut crd = definition("crowns", "Crown");
    crd["spec"]["versions"][0]["served"] = json!(false);
    let crd = Object::unstored(crd).unwrap();
    assert!(handlers(&crd.shared_value(), &Default::default(), None).is_empty());
    assert_eq!(&*stored_handler(&api.server.storage.handlers.load(), &crd).unwrap().stored.prefix, "/registry/sea.example/crowns/");
    api.stop().await;
}

/// The type and object name of each event of a watch, read to its end.
async fn all_events(events: Body) -> Vec<String> {
    let text = within(events.collect()).await.unwrap().to_bytes();
    let events = serde_json::Deserializer::from_slice(&text).into_iter::<Value>().map(Result::unwrap);
    events.map(|event| format!("{} {}", event["type"].as_str().unwrap(), object_meta::text(&event["object"], "name"))).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_ends_exactly_at_a_spec_change() {
    let fixture = Fixture::start(true).await;
    let (api, crd) = (&fixture.api, format!("{DEFINITIONS}/crowns.sea.example"));
    api.create(DEFINITIONS, &definition("crowns", "Crown")).await;
    fixture.desired_status("crowns.sea.example").await;
    fixture.set_fields(&json!({"metal": {"type": "string"}})).await;
    let watch = async || {
        let paths = ["crowns?", "namespaces/default/crowns?", "crowns?fieldSelector=metal%3Dgold&"];
        futures::future::join_all(paths.map(async |path| fixture.watch(&format!("/apis/sea.example/v2/{path}watch=true")).await)).await
    };
    let make =
        async |name| api.create(CROWNS, &json!({"kind": "Crown", "metadata": {"name": name}, "metal": "gold", "jewel": "ruby"})).await;
    let before = watch().await;
    assert_eq!(api.patch(&crd, &json!({"metadata": {"labels": {"no": "matter"}}})).await.0, 200);
    assert!(make("a").await.get("jewel").is_none());
    fixture.set_fields(&json!({"metal": {"type": "string"}, "jewel": {"type": "string"}})).await;
    assert_eq!(make("b").await["jewel"], "ruby");
    for events in before {
        assert_eq!(all_events(events).await, ["ADDED a"]);
    }

    let (after, stored) = (watch().await, api.server.storage.any_version("sea.example", "crowns").unwrap().stored.clone());
    assert_eq!(api.delete(&crd).await.0, 200);
    for events in after {
        let mut seen = all_events(events).await;
        seen.sort();
        assert_eq!(seen, ["ADDED a", "ADDED b", "DELETED a", "DELETED b"]);
    }
    assert_eq!(api.server.storage.registry.count(&stored), None, "their cache is dropped");
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn field_selectors_see_defaulted_values() {
    let fixture = Fixture::start(true).await;
    fixture.api.create(DEFINITIONS, &definition("crowns", "Crown")).await;
    fixture.desired_status("crowns.sea.example").await;
    fixture.api.create(CROWNS, &json!({"kind": "Crown", "metadata": {"name": "a"}})).await;
    for (metal, golden) in [(json!({"type": "string"}), 0), (json!({"type": "string", "default": "gold"}), 1)] {
        fixture.set_fields(&json!({"metal": metal})).await;
        let (_, list) = fixture.api.get(&format!("{CROWNS}?fieldSelector=metal%3Dgold"), "").await;
        assert_eq!(list["items"].as_array().unwrap().len(), golden, "{metal}");
    }
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn custom_resources_get_503_before_the_first_sync() {
    let fixture = Fixture::start(true).await;
    fixture.api.create(DEFINITIONS, &definition("crowns", "Crown")).await;
    fixture.desired_status("crowns.sea.example").await;
    let new = fixture.api.another_server();
    new.server.custom_resources.revision.send_replace(0);
    let paths = [CROWNS, "/apis", "/apis/sea.example/v1", "/openapi/v3", "/readyz/poststarthook/crd-informer-synced"];
    let codes = || futures::future::join_all(paths.map(async |path| new.send(http::Method::GET, path, "", None).await.0.as_u16()));
    assert_eq!(codes().await, [503, 503, 503, 503, 500]);
    tokio::select! {
        ended = new.server.custom_resources.sync_handlers() => panic!("{ended:?}"),
        code = new.get(CROWNS, "") => assert_eq!(code.0, 200),
    }
    new.server.storage.registry.shutdown().await;
    fixture.stop().await;
}

/// The Crown CRD, whose field `pearls` is a list of numbers with this rule.
fn with_rule(rule: &str) -> Value {
    let pearls = json!({"type": "array", "maxItems": 1000, "items": {"type": "integer"}, "x-kubernetes-validations": [{"rule": rule}]});
    let mut crd = definition("crowns", "Crown");
    crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"] = json!({"pearls": pearls});
    crd
}

fn crown_with_pearls(name: &str, count: usize) -> Value {
    json!({"kind": "Crown", "metadata": {"name": name}, "pearls": vec![1; count]})
}

impl Fixture {
    /// Waits until the handlers reflect the current CRDs.
    async fn wait_for_handlers(&self) {
        let revision = self.api.server.storage.registry.revision(&crd_resource(), Freshness::Latest).await.unwrap();
        within(self.api.server.custom_resources.revision.subscribe().wait_for(|at| (revision..i64::MAX).contains(at))).await.unwrap();
    }

    async fn set_rule(&self, rule: &str) -> u16 {
        let (code, _) = self.api.patch(&format!("{DEFINITIONS}/crowns.sea.example"), &json!({"spec": with_rule(rule)["spec"]})).await;
        self.wait_for_handlers().await;
        code
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rules_refuse_objects_ratchet_and_stop_at_their_cost_limit() {
    let fixture = Fixture::start(true).await;
    let api = &fixture.api;
    api.create(DEFINITIONS, &with_rule("self.all(a, self.all(b, a == b))")).await;
    fixture.wait_for_handlers().await;
    // Too expensive to evaluate inline, but within the limit.
    api.create(CROWNS, &crown_with_pearls("a", 100)).await;
    let (code, refusal) = api.post(CROWNS, &crown_with_pearls("b", 1000)).await;
    assert!(code == 422 && refusal["message"].as_str().unwrap().contains("call cost exceeds limit"), "{refusal}");

    assert_eq!(fixture.set_rule("self.size() < 3").await, 200);
    let patch = http::Request::patch(format!("{CROWNS}/a")).header("content-type", "application/merge-patch+json");
    let response = api.request(patch, json!({"metadata": {"labels": {"a": "b"}}}).to_string()).await;
    assert_eq!(response.status(), 200);
    assert_eq!(response.headers()["warning"], "299 - \"pearls: Invalid value: failed rule: self.size() < 3\"");
    assert_eq!(api.patch(&format!("{CROWNS}/a"), &json!({"pearls": [1, 2, 3]})).await.0, 422);
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stored_rule_that_does_not_compile_is_reported_and_fails_closed() {
    let fixture = Fixture::start(true).await;
    let (api, name) = (&fixture.api, "crowns.sea.example");
    api.create(DEFINITIONS, &with_rule("true")).await;
    fixture.wait_for_handlers().await;
    api.create(CROWNS, &crown_with_pearls("a", 1)).await;
    assert_eq!(fixture.set_rule("self.wrong").await, 422);
    let store_unchecked = |current: Arc<Object>| async move {
        let mut crd = current.value().clone();
        crd["spec"]["versions"] = with_rule("self.wrong")["spec"]["versions"].take();
        crd["metadata"]["generation"] = json!(2);
        Ok(UpdateAction::Put(crd))
    };
    api.server.storage.registry.guaranteed_update(&crd_resource(), "", name, WriteOptions::default(), store_unchecked).await.unwrap();

    let is_reported = |all: &[Arc<Object>]| holds(all[0].value(), super::super::rules_condition::INVALID_RULES);
    fixture.wait_for_crds(is_reported).await;
    fixture.wait_for_handlers().await;
    assert_eq!(api.get(&format!("{CROWNS}/a"), "").await.0, 200);
    let (code, refusal) = api.post(CROWNS, &crown_with_pearls("b", 1)).await;
    assert!(code == 422 && refusal["message"].as_str().unwrap().contains("rule compile error: compilation failed"), "{refusal}");
    assert_eq!(api.patch(&format!("{DEFINITIONS}/{name}"), &json!({"metadata": {"labels": {"a": "b"}}})).await.0, 200);

    assert_eq!(fixture.set_rule("self.size() > 0").await, 200);
    fixture.wait_for_crds(|all| !is_reported(all)).await;
    api.create(CROWNS, &crown_with_pearls("b", 1)).await;
    fixture.stop().await;
}
