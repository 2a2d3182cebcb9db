#![allow(clippy::unwrap_used)]
use super::*;
use crate::testing::{World, within};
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

#[test]
fn a_cleanup_finds_objects_of_a_version_that_is_not_served() {
    let mut crd = definition("crowns", "Crown");
    crd["spec"]["versions"][0]["served"] = json!(false);
    let crd = Arc::new(crd);
    assert!(endpoints(&crd).is_empty());
    assert_eq!(&*stored_endpoint(&crd).unwrap().stored.prefix, "/registry/sea.example/crowns/");
}
