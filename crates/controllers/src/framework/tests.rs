#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use k8s_openapi::api::rbac::v1::{ClusterRoleBinding, RoleBinding};
use serde_json::json;
use tricorn_client::{Key, Next};

use super::harness::Harness;
use super::log_capture::WarningLog;
use super::{Builder, Context, Manager};
use crate::Config;

#[tokio::test]
async fn a_controller_that_panics_is_restarted_without_its_old_handlers() {
    let counters: Arc<[AtomicUsize; 2]> = Arc::default();
    let shared = counters.clone();
    let run = move |context: Context| {
        let counters = shared.clone();
        async move {
            let mut builder = Builder::<Key>::new(&context, "test");
            let is_first_run = counters[0].fetch_add(1, SeqCst) == 0;
            let secrets = builder.reads::<Secret>();
            builder.on_change(&secrets, move |_, _| _ = counters[1].fetch_add(1, SeqCst));
            builder.task(async move { assert!(!is_first_run, "on purpose") });
            builder.reconcile(Arc::new(()), async |_, _| Ok(Next::Done)).await
        }
    };
    let h = Harness::with_controllers(Config::default(), move |manager| manager.add("test", run.clone())).await;
    let [runs, changes] = &*counters;

    h.advance(Duration::from_secs(1)).await;
    h.create::<Secret>(json!({"metadata": {"name": "a"}})).await;
    h.wait_idle().await;

    assert_eq!((runs.load(SeqCst), changes.load(SeqCst)), (2, 1));
}

#[tokio::test]
async fn a_missing_object_is_a_warning_only_if_the_failure_persists() {
    for (failures, expected_warnings) in [(2, 0), (20, 1)] {
        let (log, calls) = (WarningLog::capture(), Arc::new(AtomicUsize::new(0)));
        let counted = calls.clone();
        let run = move |context: Context| {
            let builder = Builder::<Key>::new(&context, "test");
            builder.queue().add(Key::new("default", "missing"));
            let state = Arc::new((context.objects(), counted.clone()));
            builder.reconcile(state, move |state, key| async move {
                if state.1.fetch_add(1, SeqCst) < failures {
                    state.0.merge::<ConfigMap>(key.namespace(), &key.name, json!({})).await?;
                }
                Ok(Next::Done)
            })
        };
        let h = Harness::with_controllers(Config::default(), move |manager| manager.add("generic-garbage-collector", run.clone())).await;

        while calls.load(SeqCst) <= failures {
            h.advance(Duration::from_mins(1)).await;
        }

        assert_eq!(log.take().lines().filter(|line| line.contains("default/missing")).count(), expected_warnings, "{failures} failures");
    }
}

#[tokio::test]
#[should_panic(expected = "system:serviceaccount:kube-system:job-controller")]
async fn a_controller_may_do_only_what_its_role_allows() {
    let run = async |context: Context| {
        context.objects().get::<Secret>(Some("default"), "a").await?;
        Ok(())
    };
    let h = Harness::with_controllers(Config::default(), move |manager| manager.add("job-controller", run)).await;
    h.until("the request is denied", async || None::<()>).await;
}

#[tokio::test]
async fn every_controller_has_a_role_binding() {
    let (h, mut manager) = (Harness::start(&[]).await, Manager::default());
    crate::register(&mut manager);
    // The token controller acts as the controller manager.
    for (name, _) in manager.controllers.iter().filter(|(name, _)| *name != "serviceaccount-token-controller") {
        let in_namespace = h.get::<RoleBinding>(&format!("kube-system/system:controller:{name}")).await;
        assert!(in_namespace.is_some() || h.get::<ClusterRoleBinding>(&format!("system:controller:{name}")).await.is_some(), "{name}");
    }
}

#[tokio::test]
async fn updating_a_cached_object_keeps_its_managed_fields() {
    let run = async |context: Context| {
        let mut builder = Builder::new(&context, "test");
        let state = Arc::new((builder.watches::<ConfigMap>(), context.objects()));
        let annotate = async |state: Arc<(tricorn_client::Informer<ConfigMap>, tricorn_client::Objects)>, key: Key| {
            let mut map = state.0.get(&key).unwrap().as_ref().clone();
            assert_eq!(map.metadata.managed_fields, None);
            map.metadata.annotations = Some([("seen".into(), "yes".into())].into());
            state.1.update(&map).await.map(|_| Next::Done)
        };
        builder.reconcile(state, annotate).await
    };
    let h = Harness::with_controllers(Config::default(), move |manager| manager.add("root-ca-cert-publisher", run)).await;

    h.create::<ConfigMap>(json!({"metadata": {"name": "a"}, "data": {"k": "v"}})).await;

    h.wait_for::<ConfigMap>("a", |map| map.metadata.annotations.is_some()).await;
    // Only a list returns managed fields.
    let map = h.list::<ConfigMap>().await.into_iter().find(|map| map.metadata.name.as_deref() == Some("a")).unwrap();
    let mut managers: Vec<_> = map.metadata.managed_fields.unwrap().into_iter().filter_map(|entry| entry.manager).collect();
    managers.sort();
    assert_eq!(managers, ["root-ca-cert-publisher", "test"]);
}

#[tokio::test]
async fn a_metadata_informer_is_shared_until_its_last_handle_is_dropped() {
    let h = Harness::start(&[]).await;
    let informers = tricorn_client::Informers::new(h.client.clone(), tokio_util::sync::CancellationToken::new());
    let resource = kube::core::ApiResource::erase::<Secret>(&());
    h.create::<Secret>(json!({"metadata": {"name": "a"}})).await;
    let first = informers.metadata(&resource);
    first.synced().await;

    let second = informers.metadata(&resource);
    drop(first);

    assert_eq!(second.len(), 1);
    h.delete::<Secret>("a").await;
    h.until("the deletion is seen", async || second.is_empty().then_some(())).await;
    drop(second);
    informers.stopped().await;
}
