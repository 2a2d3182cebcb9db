use serde_json::{Value, json};

use super::*;
use crate::sources::fake_api::{FakeApi, until};

fn pod(uid: &str) -> Pod {
    serde_json::from_value(json!({"metadata": {"name": "p", "namespace": "n", "uid": uid}})).unwrap()
}

fn config_map(name: &str, value: &str, immutable: bool) -> Value {
    json!({"metadata": {"name": name}, "data": {"key": value}, "immutable": immutable})
}

fn cache(root: &tempfile::TempDir, api: &FakeApi) -> ObjectCache {
    let config = crate::testing::config(root.path());
    std::fs::create_dir_all(config.checkpoints_dir()).unwrap();
    ObjectCache::new(&config, api.client(), Recorder::silent())
}

async fn value(cache: &ObjectCache, uid: &str, name: &str) -> Option<String> {
    cache.config_map(&pod(uid), name).await.unwrap()?.data?.remove("key")
}

async fn changed_pods(cache: &ObjectCache) -> Vec<String> {
    until("a pod is told", || !cache.shared.changed_pods.lock().is_empty()).await;
    let mut changed = Vec::from_iter(cache.shared.changed_pods.lock().drain());
    changed.sort();
    changed
}

#[tokio::test(start_paused = true)]
async fn pods_share_a_watch_that_reports_the_creation_and_deletion_of_an_object() {
    let (root, api) = (tempfile::tempdir().unwrap(), FakeApi::default());
    let cache = cache(&root, &api);
    assert_eq!([value(&cache, "a", "c").await, value(&cache, "b", "c").await], [None, None]);
    until("it is watched", || api.open_watches() == 1).await;
    api.put("configmaps", config_map("c", "1", false));
    assert_eq!(changed_pods(&cache).await, ["a", "b"]);
    assert_eq!(value(&cache, "a", "c").await.as_deref(), Some("1"));
    cache.evict_unused(|uid| uid == "b");
    api.delete("configmaps", "c");
    assert_eq!(changed_pods(&cache).await, ["b"]);
    assert_eq!(value(&cache, "b", "c").await, None);
    cache.evict_unused(|_| false);
    until("the watch has ended", || api.open_watches() == 0).await;
}

#[tokio::test(start_paused = true)]
async fn an_immutable_object_is_not_watched_and_a_new_pod_gets_its_replacement() {
    let (root, api) = (tempfile::tempdir().unwrap(), FakeApi::default());
    let cache = cache(&root, &api);
    api.put("configmaps", config_map("c", "1", false));
    value(&cache, "a", "c").await;
    until("it is watched", || api.open_watches() == 1).await;
    api.put("configmaps", config_map("c", "1", true));
    until("the watch has ended", || api.open_watches() == 0).await;
    api.put("configmaps", config_map("c", "2", true));
    assert_eq!(value(&cache, "a", "c").await.as_deref(), Some("1"));
    assert_eq!(value(&cache, "b", "c").await.as_deref(), Some("2"));
}

#[tokio::test(start_paused = true)]
async fn an_object_is_polled_while_all_watches_are_taken() {
    let (root, api) = (tempfile::tempdir().unwrap(), FakeApi::default());
    let cache = cache(&root, &api);
    cache.shared.watches.forget_permits(MAX_WATCHES);
    value(&cache, "a", "c").await;
    api.put("configmaps", config_map("c", "1", false));
    tokio::time::timeout(Duration::from_secs(60), cache.shared.changed.notified()).await.unwrap();
    assert_eq!((value(&cache, "a", "c").await.as_deref(), api.open_watches()), (Some("1"), 0));
}

#[tokio::test(start_paused = true)]
async fn a_denial_is_retried_briefly_and_never_answered_from_the_cache() {
    let (root, api) = (tempfile::tempdir().unwrap(), FakeApi::default());
    let cache = cache(&root, &api);
    api.put("configmaps", config_map("c", "1", false));
    api.fail_with(Some(403));
    let authorize = async {
        tokio::time::sleep(Duration::from_millis(50)).await;
        api.fail_with(None);
    };
    assert_eq!(tokio::join!(value(&cache, "a", "c"), authorize).0.as_deref(), Some("1"));
    api.fail_with(Some(403));
    assert!(cache.config_map(&pod("b"), "c").await.is_err());
}

#[tokio::test(start_paused = true)]
async fn checkpoints_are_used_only_while_the_api_is_unavailable() {
    let (root, api) = (tempfile::tempdir_in("/dev/shm").unwrap(), FakeApi::default());
    api.put("secrets", json!({"metadata": {"name": "s"}}));
    api.put("configmaps", config_map("c", "1", false));
    let restart_and_read = async || {
        let (cache, pod) = (cache(&root, &api), pod("a"));
        let config_map = cache.config_map(&pod, "c").await.ok().flatten().and_then(|found| found.data?.remove("key"));
        let found =
            (config_map, cache.secret(&pod, "s").await.is_ok_and(|found| found.is_some()), cache.token(&pod, None, 600).await.is_ok());
        cache.checkpoints.flush();
        found
    };
    assert_eq!(restart_and_read().await, (Some("1".into()), true, true));
    api.put("configmaps", config_map("c", "2", false));
    assert_eq!(restart_and_read().await, (Some("2".into()), true, true));
    api.fail_with(Some(503));
    assert_eq!(restart_and_read().await, (Some("2".into()), true, true));
    cache(&root, &api).evict_unused(|_| false);
    assert_eq!(restart_and_read().await, (None, false, false));
}

#[tokio::test]
async fn secrets_and_tokens_are_checkpointed_only_in_memory() {
    let (root, api) = (tempfile::tempdir().unwrap(), FakeApi::default());
    let cache = cache(&root, &api);
    api.put("secrets", json!({"metadata": {"name": "s"}}));
    cache.secret(&pod("a"), "s").await.unwrap();
    cache.token(&pod("a"), None, 600).await.unwrap();
    cache.checkpoints.flush();
    let kinds = std::fs::read_dir(crate::testing::config(root.path()).checkpoints_dir()).unwrap().count();
    assert_eq!(kinds, if cache.checkpoints.is_in_memory() { 2 } else { 0 });
}

fn anchor(content: &str) -> String {
    format!("-----BEGIN CERTIFICATE-----\n{content}\n-----END CERTIFICATE-----\n")
}

fn put_bundle(api: &FakeApi, name: &str, signer: &str, state: &str, anchors: &[&str]) {
    let pem: String = anchors.iter().map(|content| format!("a comment\n{}", anchor(content))).collect();
    let metadata = json!({"name": name, "labels": {"state": state}});
    api.put("clustertrustbundles", json!({"metadata": metadata, "spec": {"signerName": signer, "trustBundle": pem}}));
}

async fn anchors(cache: &ObjectCache, uid: &str, source: Value) -> Result<String, String> {
    cache.trust_anchors(&pod(uid), &serde_json::from_value(source).unwrap()).await
}

#[tokio::test(start_paused = true)]
async fn trust_bundles_are_selected_by_name_or_by_signer_and_labels() {
    let (root, api) = (tempfile::tempdir().unwrap(), FakeApi::default());
    let cache = cache(&root, &api);
    put_bundle(&api, "one", "a.io/b", "live", &["BBBB", "AAAA"]);
    put_bundle(&api, "two", "a.io/b", "old", &["BBBB", "CCCC"]);
    put_bundle(&api, "three", "a.io/other", "live", &["DDDD"]);
    for (source, expected) in [
        (json!({"name": "three"}), Some("DDDD")),
        (json!({"signerName": "a.io/b", "labelSelector": {}}), Some("AAAA BBBB CCCC")),
        (json!({"signerName": "a.io/b", "labelSelector": {"matchLabels": {"state": "live"}}}), Some("AAAA BBBB")),
        (json!({"signerName": "a.io/b"}), None),
        (json!({"name": "four"}), None),
        (json!({"name": "four", "optional": true}), Some("")),
    ] {
        let expected = expected.map(|all| all.split_whitespace().map(anchor).collect::<String>());
        assert_eq!(anchors(&cache, "a", source.clone()).await.ok(), expected, "{source}");
    }
}

#[tokio::test(start_paused = true)]
async fn trust_bundles_are_watched_while_a_pod_uses_them_and_a_change_reaches_only_its_users() {
    let (root, api) = (tempfile::tempdir().unwrap(), FakeApi::default());
    let cache = cache(&root, &api);
    let live = json!({"signerName": "a.io/b", "labelSelector": {"matchLabels": {"state": "live"}}, "optional": true});
    api.fail_with(Some(404));
    assert!(anchors(&cache, "a", live.clone()).await.is_err(), "unknown is not the same as absent");
    api.fail_with(None);
    until("they are watched", || api.open_watches() == 1).await;
    assert!(anchors(&cache, "b", json!({"name": "other"})).await.is_err());
    for (state, expected) in [("live", anchor("AAAA")), ("old", String::new())] {
        put_bundle(&api, "one", "a.io/b", state, &["AAAA"]);
        assert_eq!(changed_pods(&cache).await, ["a"]);
        assert_eq!(anchors(&cache, "a", live.clone()).await, Ok(expected));
    }
    cache.evict_unused(|_| false);
    until("the watch has ended", || api.open_watches() == 0).await;
}
