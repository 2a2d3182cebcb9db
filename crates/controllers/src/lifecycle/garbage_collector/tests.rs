//! Tests the collector against a real API server. Races are reproduced by giving a [`Collector`] a stale graph.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use k8s_openapi::api::core::v1::{ConfigMap, Event, Namespace, Secret};
use k8s_openapi::api::rbac::v1::ClusterRole;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use kube::api::{DynamicObject, PostParams, PropagationPolicy};
use kube::client::Body;
use kube::core::{ApiResource, GroupVersion};
use kube::{Api, ResourceExt};
use tricorn_client::{Deletion, Kind, PartialObjectMetadata, in_process};

use super::*;
use crate::framework::harness::Harness;
use crate::framework::owners::controller_reference;

const COLLECTOR: &str = "generic-garbage-collector";
const HOLD: &str = "example.com/hold";

/// A namespaced resource.
pub(super) fn resource(api_version: &str, kind: &str) -> Arc<ServedResource> {
    let resource = ApiResource::from_gvk(&api_version.parse::<GroupVersion>().unwrap().with_kind(kind));
    Arc::new(ServedResource { resource, namespaced: true, verbs: Vec::new(), is_stale: false })
}

/// A blocking reference. It names no controller, so that an object can have several.
fn reference<K: Kind>(owner: &K) -> OwnerReference {
    OwnerReference { controller: None, ..controller_reference(owner) }
}

async fn create<K: Kind<Scope: 'static>>(h: &Harness, name: &str, owners: &[&OwnerReference]) -> K {
    h.create(json!({"metadata": {"name": name, "ownerReferences": owners}})).await
}

/// Creates a ConfigMap, and returns a reference to it.
async fn config_map(h: &Harness, name: &str, owners: &[&OwnerReference]) -> OwnerReference {
    reference(&create::<ConfigMap>(h, name, owners).await)
}

async fn delete(h: &Harness, name: &str, policy: PropagationPolicy) -> Option<ConfigMap> {
    h.objects.delete::<ConfigMap>(Some("default"), name, &Deletion::default().propagation(policy)).await.unwrap();
    h.get(name).await
}

async fn is_alive<K: Kind<Scope: 'static>>(h: &Harness, name: &str) -> bool {
    h.get::<K>(name).await.is_some_and(|object| object.meta().deletion_timestamp.is_none())
}

/// A collector without watches, which knows ConfigMaps.
fn unwatched(client: kube::Client) -> Collector {
    let resources = RwLock::new([((String::new(), "ConfigMap".to_owned()), resource("v1", "ConfigMap"))].into());
    let informers = Informers::new(client.clone(), tokio_util::sync::CancellationToken::new());
    Collector { client, informers, recorder: Recorder::silent(), graph: Mutex::default(), resources }
}

/// Adds an object to the collector's graph, as its watch would.
fn observe<K: Kind>(collector: &Collector, object: &K) {
    let namespaced = object.namespace().is_some();
    let resource = Arc::new(ServedResource { resource: ApiResource::erase::<K>(&()), namespaced, verbs: Vec::new(), is_stale: false });
    collector.graph.lock().insert(Node { resource, object: Arc::new(PartialObjectMetadata { metadata: object.meta().clone() }) });
}

/// Defines the kind Widget, and creates one.
async fn widget(h: &Harness) -> OwnerReference {
    let schema = json!({"openAPIV3Schema": {"type": "object"}});
    h.create::<CustomResourceDefinition>(json!({"metadata": {"name": "widgets.example.com"}, "spec": {
        "group": "example.com", "scope": "Namespaced", "names": {"kind": "Widget", "plural": "widgets"},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
    }}))
    .await;
    let resource = &resource("example.com/v1", "Widget").resource;
    let api = Api::<DynamicObject>::namespaced_with(h.client.clone(), "default", resource);
    let create = async || api.create(&PostParams::default(), &DynamicObject::new("widget", resource)).await.ok();
    h.until("a Widget is created", create).await.owner_ref(resource).unwrap()
}

#[tokio::test]
async fn dependents_are_deleted_with_their_last_owner() {
    let h = Harness::start(&[COLLECTOR]).await;
    let (first, second) = (config_map(&h, "first", &[]).await, config_map(&h, "second", &[]).await);
    let child = config_map(&h, "child", &[&first, &second]).await;
    create::<Secret>(&h, "grandchild", &[&child]).await;
    create::<Secret>(&h, "wrong-owner-uid", &[&OwnerReference { uid: "other".to_owned(), ..second.clone() }]).await;
    h.wait_gone::<Secret>("wrong-owner-uid").await;

    h.delete::<ConfigMap>("first").await;
    h.wait_for::<ConfigMap>("child", |child| child.owner_references() == std::slice::from_ref(&second)).await;
    h.delete::<ConfigMap>("second").await;
    h.wait_gone::<Secret>("grandchild").await;
}

#[tokio::test]
async fn an_unavailable_api_service_holds_up_no_deletion() {
    let mut h = Harness::start(&[COLLECTOR]).await;
    let service = json!({"namespace": "default", "name": "missing"});
    let spec = json!({"group": "sea.example", "version": "v1", "groupPriorityMinimum": 1, "versionPriority": 1, "service": service});
    h.create::<APIService>(json!({"metadata": {"name": "v1.sea.example"}, "spec": spec})).await;
    assert!(!crate::framework::discovery::resources(&h.client).await.unwrap().1);
    h.restart().await;
    for (name, policy) in [("a", PropagationPolicy::Background), ("b", PropagationPolicy::Foreground), ("c", PropagationPolicy::Orphan)] {
        create::<Secret>(&h, name, &[&config_map(&h, name, &[]).await]).await;
        delete(&h, name, policy).await;
        h.wait_gone::<ConfigMap>(name).await;
    }
    h.wait_gone::<Secret>("a").await;
    h.wait_gone::<Secret>("b").await;
    assert!(h.get::<Secret>("c").await.unwrap().owner_references().is_empty());
}

#[tokio::test]
async fn references_across_namespaces_are_reported_and_harm_nothing_else() {
    let mut h = Harness::start(&[COLLECTOR]).await;
    let owner = config_map(&h, "owner", &[]).await;
    h.wait_idle().await;
    create::<Namespace>(&h, "other", &[&owner]).await;
    create::<ClusterRole>(&h, "role", &[&owner]).await;
    h.create::<ConfigMap>(json!({"metadata": {"name": "cross-namespace", "namespace": "other", "ownerReferences": [owner]}})).await;
    config_map(&h, "child", &[&owner]).await;

    h.wait_gone::<ConfigMap>("other/cross-namespace").await;
    let reports = |event: &Event, name| {
        event.reason.as_deref() == Some("OwnerRefInvalidNamespace") && event.involved_object.name.as_deref() == Some(name)
    };
    h.wait_list::<Event>(|events| {
        ["other", "role", "cross-namespace"].into_iter().all(|name| events.iter().any(|event| reports(event, name)))
    })
    .await;
    h.restart().await;
    h.wait_idle().await;
    assert!(is_alive::<ConfigMap>(&h, "child").await);

    // A cluster-scoped object neither blocks its namespaced owner nor goes with it.
    delete(&h, "owner", PropagationPolicy::Foreground).await;
    h.wait_gone::<ConfigMap>("owner").await;
    h.restart().await;
    h.wait_idle().await;
    assert!(h.get::<ConfigMap>("child").await.is_none());
    assert!(is_alive::<Namespace>(&h, "other").await && is_alive::<ClusterRole>(&h, "role").await);
}

#[tokio::test]
async fn a_cluster_scoped_object_stays_when_it_is_seen_before_its_namespaced_owner() {
    let h = Harness::start(&[]).await;
    let namespace: Namespace = create(&h, "kept", &[&config_map(&h, "owner", &[]).await]).await;
    let collector = unwatched(h.client.clone());
    observe(&collector, &namespace);
    assert_eq!(collector.collect(&namespace.uid().unwrap()).await.unwrap(), Next::Done);
    assert!(is_alive::<Namespace>(&h, "kept").await);
}

#[tokio::test]
async fn an_owner_that_cannot_be_looked_up_keeps_its_dependents() {
    let h = Harness::start(&[]).await;
    let child: ConfigMap = create(&h, "child", &[&widget(&h).await]).await;
    let collector = unwatched(h.client.clone());
    observe(&collector, &child);
    // The kind is not discovered yet; it is known in a version that is no longer served; it is known but not watched yet.
    for api_version in [None, Some("example.com/v1beta1"), Some("example.com/v1")] {
        let key = ("example.com".to_owned(), "Widget".to_owned());
        collector.resources.write().extend(api_version.map(|api_version| (key, resource(api_version, "Widget"))));
        assert_eq!(collector.collect(&child.uid().unwrap()).await.unwrap(), Next::After(RECHECK_INTERVAL));
        assert!(is_alive::<ConfigMap>(&h, "child").await, "{api_version:?}");
    }
}

#[tokio::test]
async fn dependents_are_deleted_with_the_crd_of_their_owner() {
    let mut h = Harness::start(&[COLLECTOR]).await;
    let owner = widget(&h).await;
    config_map(&h, "child", &[&owner]).await;
    config_map(&h, "of-unknown-kind", &[&OwnerReference { kind: "Gadget".to_owned(), ..owner }]).await;
    h.restart().await;
    h.wait_idle().await;
    h.delete::<CustomResourceDefinition>("widgets.example.com").await;
    h.wait_gone::<ConfigMap>("child").await;
    h.advance(RECHECK_INTERVAL).await;
    assert!(is_alive::<ConfigMap>(&h, "of-unknown-kind").await);
}

#[tokio::test]
async fn a_kind_that_is_defined_later_is_collected() {
    let h = Harness::start(&[COLLECTOR]).await;
    h.wait_idle().await;
    widget(&h).await;
    let api = Api::<DynamicObject>::namespaced_with(h.client.clone(), "default", &resource("example.com/v1", "Widget").resource);
    let patch = json!({"metadata": {"ownerReferences": [config_map(&h, "owner", &[]).await]}});
    api.patch("widget", &Default::default(), &kube::api::Patch::Merge(patch)).await.unwrap();
    h.delete::<ConfigMap>("owner").await;
    h.until("the Widget is gone", async || api.get_opt("widget").await.unwrap().is_none().then_some(())).await;
}

#[tokio::test]
async fn orphaning_keeps_dependents() {
    let h = Harness::start(&[COLLECTOR]).await;
    let (owner, other) = (config_map(&h, "owner", &[]).await, config_map(&h, "other", &[]).await);
    create::<Secret>(&h, "child", &[&owner, &other]).await;
    delete(&h, "owner", PropagationPolicy::Orphan).await;
    h.wait_gone::<ConfigMap>("owner").await;
    assert_eq!(h.get::<Secret>("child").await.unwrap().owner_references(), [other]);

    let role: ClusterRole = create(&h, "owner", &[]).await;
    create::<Secret>(&h, "of-role", &[&reference(&role)]).await;
    h.objects.delete::<ClusterRole>(None, "owner", &Deletion::default().propagation(PropagationPolicy::Orphan)).await.unwrap();
    h.wait_gone::<ClusterRole>("owner").await;
    assert_eq!(h.get::<Secret>("of-role").await.unwrap().owner_references(), []);
}

#[tokio::test]
async fn a_dependent_that_no_watch_has_reported_yet_is_orphaned_too() {
    let h = Harness::start(&[]).await;
    let child: Secret = create(&h, "child", &[&config_map(&h, "owner", &[]).await]).await;
    let collector = unwatched(h.client.clone());
    observe(&collector, &delete(&h, "owner", PropagationPolicy::Orphan).await.unwrap());
    assert_eq!(collector.finalize("default").await.unwrap(), Next::Done);
    assert!(h.get::<ConfigMap>("owner").await.is_none());

    // The watches catch up: the owner is gone, and the dependent arrives as it was created.
    collector.graph.lock().delete(&child.owner_references()[0].uid);
    observe(&collector, &child);
    collector.collect(&child.uid().unwrap()).await.unwrap();
    assert_eq!(h.get::<Secret>("child").await.unwrap().owner_references(), []);
}

#[tokio::test]
async fn orphaning_waits_while_a_kind_cannot_be_listed_but_foreground_deletion_does_not() {
    let h = Harness::start(&[]).await;
    let client = h.client.clone();
    let without_secrets = tower::service_fn(move |request: http::Request<Body>| {
        let client = client.clone();
        async move {
            if request.uri().path().ends_with("/secrets") {
                Ok(http::Response::builder().status(500).body(Body::empty()).unwrap())
            } else {
                client.send(request).await
            }
        }
    });
    let collector = unwatched(in_process(without_secrets, "default"));
    for (name, policy) in [("orphaning", PropagationPolicy::Orphan), ("waiting", PropagationPolicy::Foreground)] {
        config_map(&h, name, &[]).await;
        observe(&collector, &delete(&h, name, policy).await.unwrap());
    }
    assert_eq!(collector.finalize("default").await.unwrap(), Next::After(RECHECK_INTERVAL));
    assert_eq!(h.get::<ConfigMap>("orphaning").await.unwrap().finalizers(), [ORPHAN]);
    assert!(h.get::<ConfigMap>("waiting").await.is_none());
}

#[tokio::test]
async fn a_foreground_owner_waits_for_a_dependent_that_no_watch_has_reported_yet() {
    let h = Harness::start(&[]).await;
    create::<Secret>(&h, "child", &[&config_map(&h, "owner", &[]).await]).await;
    let collector = unwatched(h.client.clone());
    observe(&collector, &delete(&h, "owner", PropagationPolicy::Foreground).await.unwrap());
    collector.finalize("default").await.unwrap();
    assert_eq!(h.get::<ConfigMap>("owner").await.unwrap().finalizers(), [FOREGROUND]);
}

#[tokio::test]
async fn a_dependent_stays_when_foreground_deletion_was_changed_to_orphaning() {
    let h = Harness::start(&[]).await;
    let child: Secret = create(&h, "child", &[&config_map(&h, "owner", &[]).await]).await;
    let collector = unwatched(h.client.clone());
    observe(&collector, &child);
    observe(&collector, &delete(&h, "owner", PropagationPolicy::Foreground).await.unwrap());
    delete(&h, "owner", PropagationPolicy::Orphan).await;
    collector.collect(&child.uid().unwrap()).await.unwrap();
    assert!(is_alive::<Secret>(&h, "child").await);
}

#[tokio::test]
async fn foreground_deletion_goes_from_the_bottom_up_and_spares_what_has_another_owner() {
    let h = Harness::start(&[COLLECTOR]).await;
    let (owner, other) = (config_map(&h, "owner", &[]).await, config_map(&h, "other", &[]).await);
    let child = config_map(&h, "child", &[&owner]).await;
    config_map(&h, "shared", &[&owner, &other]).await;
    h.create::<Secret>(json!({"metadata": {"name": "grandchild", "ownerReferences": [child], "finalizers": [HOLD]}})).await;
    h.wait_idle().await;

    delete(&h, "owner", PropagationPolicy::Foreground).await;
    h.wait_for::<Secret>("grandchild", |secret| secret.metadata.deletion_timestamp.is_some()).await;
    h.wait_idle().await;
    assert!(h.get::<ConfigMap>("owner").await.is_some() && h.get::<ConfigMap>("child").await.is_some());

    h.patch::<Secret>("grandchild", json!({"metadata": {"finalizers": null}})).await;
    h.wait_gone::<ConfigMap>("owner").await;
    assert!(h.get::<ConfigMap>("child").await.is_none());
    assert_eq!(h.get::<ConfigMap>("shared").await.unwrap().owner_references(), [other]);
}

#[tokio::test]
async fn foreground_deletion_is_not_blocked_by_a_cycle() {
    let mut h = Harness::start(&[COLLECTOR]).await;
    for deleted in [&["a"][..], &["a", "b", "c"]] {
        h.stop().await;
        let a = config_map(&h, "a", &[]).await;
        let c = config_map(&h, "c", &[&config_map(&h, "b", &[&a]).await]).await;
        h.patch::<ConfigMap>("a", json!({"metadata": {"ownerReferences": [c]}})).await;
        for name in deleted {
            delete(&h, name, PropagationPolicy::Foreground).await;
        }
        h.resume();
        for name in ["a", "b", "c"] {
            h.wait_gone::<ConfigMap>(name).await;
        }
    }
}
