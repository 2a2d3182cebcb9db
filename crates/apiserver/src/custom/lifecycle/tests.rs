#![allow(clippy::unwrap_used)]
use super::*;
use crate::custom::kind::endpoints;
use crate::testing::{World, within};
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

/// A server that follows the definitions as one that leads, or does not.
struct Followed {
    world: World,
    leads: watch::Sender<bool>,
    task: JoinHandle<()>,
}

impl Followed {
    async fn start(leads: bool) -> Self {
        let world = World::start().await;
        let (leads, mut led) = watch::channel(leads);
        let server = world.server.clone();
        let task = tokio::spawn(async move { follow(&server, &mut led, |leads| *leads).await.unwrap() });
        Self { world, leads, task }
    }

    /// Waits until the definitions, as the cache has them, are as `fine` says.
    async fn definitions(&self, fine: impl Fn(&[Arc<Object>]) -> bool) {
        let cache = self.world.server.registry.cache(&definitions());
        let mut changes = cache.changes();
        within(async {
            while !fine(&cache.all()) {
                changes.changed().await.unwrap();
            }
        })
        .await;
    }

    async fn established(&self, name: &str) {
        self.definitions(|all| all.iter().any(|crd| crd.name() == name && holds(crd.value(), ESTABLISHED))).await;
    }

    /// Defines crowns, of which one is held by a finalizer, and deletes the definition.
    async fn with_a_crown_that_is_held(&self) {
        self.world.create(DEFINITIONS, &definition("crowns", "Crown")).await;
        self.established("crowns.sea.example").await;
        self.world.create(CROWNS, &json!({"kind": "Crown", "metadata": {"name": "a", "finalizers": ["sea.example/held"]}})).await;
        self.world.create(CROWNS, &json!({"kind": "Crown", "metadata": {"name": "b"}})).await;
        assert_eq!(self.world.delete(&format!("{DEFINITIONS}/crowns.sea.example")).await.0, 200);
    }

    /// Gives crowns these fields of text, in two versions, and has them selected by all.
    async fn give_crowns(&self, fields: &Value) {
        let schema = json!({"openAPIV3Schema": {"type": "object", "properties": fields}});
        let selectable: Vec<_> = fields.as_object().unwrap().keys().map(|name| json!({"jsonPath": format!(".{name}")})).collect();
        let version =
            |name| json!({"name": name, "served": true, "storage": name == "v1", "schema": schema, "selectableFields": selectable});
        let change = json!({"spec": {"versions": [version("v1"), version("v2")]}});
        let (code, answer) = self.world.patch(&format!("{DEFINITIONS}/crowns.sea.example"), &change).await;
        assert_eq!(code, 200, "{answer}");
    }

    async fn watch(&self, path: &str) -> Body {
        let (code, events) = self.world.send(http::Method::GET, path, "", None).await;
        assert_eq!(code, 200);
        events
    }

    async fn let_go(&self) {
        assert_eq!(self.world.patch(&format!("{CROWNS}/a"), &json!({"metadata": {"finalizers": null}})).await.0, 200);
    }

    async fn stop(self) {
        self.task.abort();
        assert!(self.task.await.is_err_and(|error| error.is_cancelled()), "following the definitions ended");
        self.world.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_held_holds_up_nobody_else() {
    let followed = Followed::start(true).await;
    followed.with_a_crown_that_is_held().await;
    // Named to come after the one that is held.
    followed.world.create(DEFINITIONS, &definition("tridents", "Trident")).await;
    followed.established("tridents.sea.example").await;
    assert_eq!(followed.world.get("/apis/sea.example/v1/tridents", "application/json").await.0, 200);
    // No definition changes any more: letting the object go is enough.
    followed.let_go().await;
    followed.definitions(|all| all.iter().map(|crd| crd.name()).eq(["tridents.sea.example"])).await;
    followed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_goes_on_with_a_cleanup() {
    let followed = Followed::start(false).await;
    followed.with_a_crown_that_is_held().await;
    followed.let_go().await;
    // Who does not lead leaves alone what is left; the definition that is established next shows that it has been looked at.
    followed.world.create(DEFINITIONS, &definition("tridents", "Trident")).await;
    followed.established("tridents.sea.example").await;
    assert_eq!(followed.world.get(&format!("{CROWNS}/b"), "application/json").await.0, 200);
    followed.leads.send_replace(true);
    followed.definitions(|all| all.iter().map(|crd| crd.name()).eq(["tridents.sea.example"])).await;
    followed.stop().await;
}

/// As by a leader that was paused while another finished its work.
#[tokio::test(flavor = "multi_thread")]
async fn a_late_cleanup_spares_the_next_definition_of_that_name() {
    let followed = Followed::start(true).await;
    let (world, name) = (&followed.world, "crowns.sea.example");
    followed.with_a_crown_that_is_held().await;
    let ending = world.server.registry.read(&definitions(), "", name).await.unwrap();
    followed.let_go().await;
    followed.definitions(|all| all.is_empty()).await;
    world.create(DEFINITIONS, &definition("crowns", "Crown")).await;
    followed.established(name).await;
    world.create(CROWNS, &json!({"kind": "Crown", "metadata": {"name": "b"}})).await;
    let before = world.server.registry.store().revision();
    assert!(clean_up(&world.server, &ending).await.unwrap());
    assert_eq!((world.get(&format!("{CROWNS}/b"), "").await.0, world.server.registry.store().revision()), (200, before));
    followed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_new_comes_of_a_kind_that_ends() {
    let followed = Followed::start(true).await;
    followed.with_a_crown_that_is_held().await;
    let (code, refusal) = followed.world.post(CROWNS, &json!({"kind": "Crown", "metadata": {"name": "c"}})).await;
    let why = "crowns.sea.example \"c\" is forbidden: create not allowed while custom resource definition is terminating";
    assert_eq!((code, refusal["message"].as_str()), (403, Some(why)));
    let (_, definition) = followed.world.get(&format!("{DEFINITIONS}/crowns.sea.example"), "").await;
    assert_eq!((&definition["metadata"]["finalizers"], holds(&definition, TERMINATING)), (&json!([CLEANUP]), true));
    followed.let_go().await;
    followed.definitions(|all| all.is_empty()).await;
    followed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_schema_of_everything_has_what_was_defined_since_somebody_read_it() {
    let followed = Followed::start(true).await;
    let has_crowns = async || followed.world.get("/openapi/v2", "").await.1["definitions"].get("example.sea.v1.Crown").is_some();
    assert!(!has_crowns().await);
    followed.world.create(DEFINITIONS, &definition("crowns", "Crown")).await;
    followed.established("crowns.sea.example").await;
    assert!(has_crowns().await);
    followed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_kind_is_not_made_anew_when_another_is_defined() {
    let followed = Followed::start(true).await;
    let crowns = || followed.world.server.endpoints.load().get("sea.example", "v1", "crowns").unwrap();
    let mut seen = Vec::new();
    for (plural, kind) in [("crowns", "Crown"), ("tridents", "Trident"), ("shells", "Shell")] {
        followed.world.create(DEFINITIONS, &definition(plural, kind)).await;
        followed.established(&format!("{plural}.sea.example")).await;
        seen.push(crowns());
    }
    // The first may be of before it was established.
    assert!(Arc::ptr_eq(&seen[1], &seen[2]));
    followed.stop().await;
}

/// What a definition says of itself.
fn said(crd: &Value) -> String {
    let text = |condition: &Value, field: &str| condition[field].as_str().unwrap().to_owned();
    let conditions = crd["status"]["conditions"].as_array().unwrap().iter();
    conditions.map(|one| ["type", "status", "reason"].map(|field| text(one, field)).join(" ")).collect::<Vec<_>>().join(", ")
}

#[test]
fn a_definition_says_how_far_it_is() {
    let names = || json!({"plural": "crowns", "kind": "Crown"});
    let (free, taken) = (
        Judgement { accepted: names(), conflict: None },
        Judgement { accepted: names(), conflict: Some(("KindConflict", "\"Crown\" is already in use".to_owned())) },
    );
    let next = |crd: &Value, judged| json!({"status": established(crd, judged)});
    let refused = next(&definition("crowns", "Crown"), &taken);
    assert_eq!(said(&refused), "NamesAccepted False KindConflict, Established False NotAccepted");
    let served = next(&refused, &free);
    assert_eq!(said(&served), "NamesAccepted True NoConflicts, Established True InitialNamesAccepted");
    // It goes on under the names that it has.
    let renamed = next(&served, &taken);
    assert_eq!(said(&renamed), "NamesAccepted False KindConflict, Established True InitialNamesAccepted");
    assert_eq!(next(&renamed, &taken), renamed);
}

#[test]
fn who_uses_a_group_of_kubernetes_says_with_whose_leave() {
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
    let world = World::start().await;
    let mut crd = definition("crowns", "Crown");
    crd["spec"]["versions"][0]["served"] = json!(false);
    let crd = Object::unstored(crd).unwrap();
    assert!(endpoints(&crd.shared(), &Default::default()).is_empty());
    assert_eq!(&*stored_endpoint(&world.server, &crd).unwrap().stored.prefix, "/registry/sea.example/crowns/");
    world.stop().await;
}

/// The types and names of all events, once their watch has ended.
async fn all_told(events: Body) -> Vec<String> {
    let text = within(events.collect()).await.unwrap().to_bytes();
    let events = serde_json::Deserializer::from_slice(&text).into_iter::<Value>().map(Result::unwrap);
    events.map(|event| format!("{} {}", event["type"].as_str().unwrap(), stamp::text(&event["object"], "name"))).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_tells_all_that_happened_under_its_spec_and_nothing_after() {
    let followed = Followed::start(true).await;
    let (world, crd) = (&followed.world, format!("{DEFINITIONS}/crowns.sea.example"));
    world.create(DEFINITIONS, &definition("crowns", "Crown")).await;
    followed.established("crowns.sea.example").await;
    followed.give_crowns(&json!({"metal": {"type": "string"}})).await;
    let watch = async || {
        let paths = ["crowns?", "namespaces/default/crowns?", "crowns?fieldSelector=metal%3Dgold&"];
        futures::future::join_all(paths.map(async |path| followed.watch(&format!("/apis/sea.example/v2/{path}watch=true")).await)).await
    };
    let make =
        async |name| world.create(CROWNS, &json!({"kind": "Crown", "metadata": {"name": name}, "metal": "gold", "jewel": "ruby"})).await;
    let before = watch().await;
    assert_eq!(world.patch(&crd, &json!({"metadata": {"labels": {"no": "matter"}}})).await.0, 200);
    assert!(make("a").await.get("jewel").is_none());
    followed.give_crowns(&json!({"metal": {"type": "string"}, "jewel": {"type": "string"}})).await;
    assert_eq!(make("b").await["jewel"], "ruby");
    for events in before {
        assert_eq!(all_told(events).await, ["ADDED a"]);
    }

    let (after, stored) = (watch().await, world.server.any_version("sea.example", "crowns").unwrap().stored.clone());
    assert_eq!(world.delete(&crd).await.0, 200);
    for events in after {
        let mut told = all_told(events).await;
        told.sort();
        assert_eq!(told, ["ADDED a", "ADDED b", "DELETED a", "DELETED b"]);
    }
    assert_eq!(world.server.registry.count(&stored), None, "their cache is let go");
    followed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn objects_are_selected_by_what_they_are_shown_with() {
    let followed = Followed::start(true).await;
    followed.world.create(DEFINITIONS, &definition("crowns", "Crown")).await;
    followed.established("crowns.sea.example").await;
    followed.world.create(CROWNS, &json!({"kind": "Crown", "metadata": {"name": "a"}})).await;
    for (metal, golden) in [(json!({"type": "string"}), 0), (json!({"type": "string", "default": "gold"}), 1)] {
        followed.give_crowns(&json!({"metal": metal})).await;
        let (_, list) = followed.world.get(&format!("{CROWNS}?fieldSelector=metal%3Dgold"), "").await;
        assert_eq!(list["items"].as_array().unwrap().len(), golden, "{metal}");
    }
    followed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_has_not_read_the_definitions_does_not_say_that_there_are_none() {
    let followed = Followed::start(true).await;
    followed.world.create(DEFINITIONS, &definition("crowns", "Crown")).await;
    followed.established("crowns.sea.example").await;
    let new = followed.world.another_server();
    new.server.published.revision.send_replace(0);
    let paths = [CROWNS, "/apis", "/apis/sea.example/v1", "/openapi/v3", "/readyz/poststarthook/crd-informer-synced"];
    let codes = || futures::future::join_all(paths.map(async |path| new.send(http::Method::GET, path, "", None).await.0.as_u16()));
    assert_eq!(codes().await, [503, 503, 503, 503, 500]);
    tokio::select! {
        ended = published::follow(&new.server) => panic!("{ended:?}"),
        code = new.get(CROWNS, "") => assert_eq!(code.0, 200),
    }
    new.server.registry.shutdown().await;
    followed.stop().await;
}
