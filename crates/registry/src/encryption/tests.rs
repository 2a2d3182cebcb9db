#![allow(clippy::unwrap_used)]
use super::*;
use crate::{ListQuery, Predicate, Registry, Step, WriteOptions};
use serde_json::{Value, json};
use tricorn_proto::etcdserverpb::RangeRequest;
use tricorn_store::{MemoryDisk, Store, StoreConfig};

const SECRET: &str = "c2VjcmV0IGlzIHNlY3VyZSwgb3IgaXMgaXQgbm90Pz8=";

fn key(sort: &str, name: &str) -> Value {
    json!({sort: {"keys": [{"name": name, "secret": SECRET}]}})
}

fn file(entries: &Value) -> String {
    json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration", "resources": entries}).to_string()
}

fn of_secrets(providers: &[Value]) -> String {
    file(&json!([{"resources": ["secrets"], "providers": providers}]))
}

#[tokio::test]
async fn a_wrong_file_is_refused_by_its_field_and_without_its_keys() {
    let named = |resources: Value| file(&json!([{"resources": resources, "providers": [key("aescbc", "a")]}]));
    let kms = |version: &str, endpoint: &str| of_secrets(&[json!({"kms": {"apiVersion": version, "name": "a", "endpoint": endpoint}})]);
    for (text, words) in [
        (of_secrets(&[key("aescbc", "a")]).replace("EncryptionConfiguration", "Pod"), "want apiVersion"),
        (file(&json!([])), "resources: Required value"),
        (of_secrets(&[]), "resources[0].providers: Required value"),
        (of_secrets(&[json!({})]), "providers[0]: want exactly one"),
        (of_secrets(&[json!({"aescbc": {"keys": [SECRET]}})]), "keys[0]: invalid type"),
        (of_secrets(&[json!({"aesgcm": {"keys": []}})]), "providers[0].aesgcm.keys: Required value"),
        (of_secrets(&[key("rot13", "a")]), "unknown field `rot13`"),
        (of_secrets(&[key("aescbc", "a:b")]), "keys[0].name: Invalid value"),
        (of_secrets(&[key("secretbox", "a")]).replace("Pz8=", ""), "secretbox.keys[0].secret: want 32 bytes"),
        (of_secrets(&[key("aescbc", "a"), key("aescbc", "a")]), "providers[1]: Duplicate value"),
        (kms("v1", "unix:///a"), "kms.apiVersion: want v2"),
        (kms("v2", "tcp://a"), "kms.endpoint: want unix"),
        (named(json!(["Secrets"])), "capital letters"),
        (named(json!(["*"])), "use '*.'"),
        (named(json!(["secrets.*"])), "across groups"),
        (named(json!(["*.", "secrets"])), "resources[0].resources[1]: Invalid value: \"secrets\": it is masked"),
    ] {
        let error = Encryption::default().configure(&text).await.unwrap_err();
        assert!(error.contains(words) && !error.contains(&SECRET[..8]), "{text}: {error}");
    }
}

#[tokio::test]
async fn the_first_entry_for_a_resource_counts() {
    let entry = |resource: &str, provider: Value| json!({"resources": [resource], "providers": [provider]});
    let entries = [
        entry("events", json!({"identity": {}})),
        entry("deployments.apps", key("aesgcm", "one")),
        entry("*.apps", key("aesgcm", "group")),
        entry("*.", key("secretbox", "core")),
        entry("*.*", key("aescbc", "all")),
    ];
    let encryption = Encryption::default();
    encryption.configure(&file(&json!(entries))).await.unwrap();
    assert!(!encryption.concerns(&StoredResource::internal("masterleases")));
    for (group, plural, begins) in [
        ("", "events", "{}"),
        ("events.k8s.io", "events", "{}"),
        ("apps", "deployments", "k8s:enc:aesgcm:v1:one:"),
        ("apps", "daemonsets", "k8s:enc:aesgcm:v1:group:"),
        ("", "secrets", "k8s:enc:secretbox:v1:core:"),
        ("sea.example", "secrets", "k8s:enc:aescbc:v1:all:"),
    ] {
        let resource = StoredResource::builtin(group, plural, true);
        let stored = encryption.seal(&resource, b"key", "{}".into()).unwrap();
        assert!(stored.starts_with(begins.as_bytes()), "{plural}.{group}: {stored:?}");
        assert_eq!(encryption.open(&resource, b"key", &stored).await.unwrap(), "{}");
    }
}

#[tokio::test]
async fn a_plugin_that_is_not_there_stops_writes_but_no_start_and_replaces_no_configuration() {
    let absent = of_secrets(&[json!({"kms": {"apiVersion": "v2", "name": "vault", "endpoint": "unix:///nowhere/kms.sock"}})]);
    let (encryption, secrets) = (Encryption::default(), StoredResource::builtin("", "secrets", true));
    encryption.configure(&absent).await.unwrap();
    assert_eq!(encryption.kms_health(), Some(false));
    assert!(encryption.seal(&secrets, b"key", "{}".into()).unwrap_err().message().contains("KMS plug-in \"vault\""));
    encryption.configure(&of_secrets(&[key("aesgcm", "a")])).await.unwrap();
    assert!(encryption.configure(&absent).await.is_err());
    assert_eq!(encryption.kms_health(), None);
}

async fn within<T>(what: impl Future<Output = T>) -> T {
    tokio::time::timeout(std::time::Duration::from_secs(20), what).await.unwrap()
}

struct World {
    store: Store,
    secrets: StoredResource,
}

impl World {
    async fn start() -> Self {
        Self {
            store: Store::start(StoreConfig::new("a", MemoryDisk::default())).await.unwrap(),
            secrets: StoredResource::builtin("", "secrets", true),
        }
    }

    async fn server(&self, providers: &[Value]) -> Registry {
        let encryption = Encryption::default();
        encryption.configure(&of_secrets(providers)).await.unwrap();
        Registry::new(self.store.clone(), encryption)
    }

    async fn create(&self, through: &Registry, name: &str) -> i64 {
        let secret = json!({"metadata": {"name": name}, "data": "swordfish"});
        through.create(&self.secrets, "n", name, secret, WriteOptions::default()).await.unwrap().revision()
    }

    async fn stored(&self, name: &str) -> String {
        let request = RangeRequest { key: self.secrets.key("n", name).into(), ..RangeRequest::default() };
        String::from_utf8_lossy(&self.store.range(request).await.unwrap().kvs[0].value).into_owned()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_changes_nothing_brings_an_object_under_the_current_key() {
    let (world, identity) = (World::start().await, json!({"identity": {}}));
    let server = world.server(std::slice::from_ref(&identity)).await;
    let mut revision = world.create(&server, "a").await;
    for (providers, begins) in [
        ([key("aescbc", "old"), identity.clone()], "k8s:enc:aescbc:v1:old:"),
        ([key("aesgcm", "new"), key("aescbc", "old")], "k8s:enc:aesgcm:v1:new:"),
        ([identity, key("aesgcm", "new")], "{"),
    ] {
        server.encryption().configure(&of_secrets(&providers)).await.unwrap();
        for (dry_run, is_written) in [(true, false), (false, true), (false, false)] {
            let options = WriteOptions { dry_run, ..WriteOptions::default() };
            let kept = server.update(&world.secrets, "n", "a", options, |_| async { Ok(Step::Keep) }).await.unwrap();
            assert_eq!((kept.revision() > revision, &kept.value()["data"]), (is_written, &json!("swordfish")), "{begins}");
            revision = kept.revision();
        }
        let stored = world.stored("a").await;
        assert!(stored.starts_with(begins) && stored.contains("swordfish") == (begins == "{"), "{stored}");
    }
    world.store.shutdown().await.unwrap();
}

/// Who is given a list without it would take it for deleted.
#[tokio::test(flavor = "multi_thread")]
async fn what_cannot_be_opened_is_not_left_out_but_refused_until_its_key_comes() {
    let world = World::start().await;
    let (ahead, running) = (world.server(&[key("aesgcm", "new")]).await, world.server(&[key("aesgcm", "old")]).await);
    running.list(&world.secrets, &ListQuery::default()).await.unwrap();
    world.create(&ahead, "a").await;
    let plain = Registry::new(world.store.clone(), Encryption::default());
    for behind in [running, plain] {
        let refusal = behind.list(&world.secrets, &ListQuery::default()).await.unwrap_err();
        assert!(refusal.message().contains("/registry/secrets/n/a: it is encrypted by \"aesgcm\" with the key \"new\""), "{refusal}");
        behind.encryption().configure(&of_secrets(&[key("aesgcm", "old"), key("aesgcm", "new")])).await.unwrap();
        let mut moves = behind.cache(&world.secrets).changes();
        within(moves.wait_for(|reached| *reached >= world.store.revision())).await.unwrap();
        assert_eq!(behind.read(&world.secrets, "n", "a").await.unwrap().value()["data"], "swordfish");
    }
    world.store.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_past_is_opened_too_and_is_too_old_where_its_key_is_gone() {
    let world = World::start().await;
    let both = [key("aescbc", "new"), key("aescbc", "old")];
    let (before, made) = (world.store.revision(), world.create(&world.server(&both[1..]).await, "a").await);
    world.server(&both).await.update(&world.secrets, "n", "a", WriteOptions::default(), |_| async { Ok(Step::Keep) }).await.unwrap();
    for (providers, refusal) in [(&both[..], None), (&both[..1], Some(410))] {
        let late = world.server(providers).await;
        let past = late.list(&world.secrets, &ListQuery { version: crate::Version::Exact(made), ..ListQuery::default() }).await;
        assert_eq!(past.err().map(|refusal| refusal.code()), refusal);
        match late.watch(&world.secrets, None, crate::Version::Exact(before), Predicate::all()).await {
            Ok(mut watch) => assert_eq!((watch.next().await.unwrap().events.len(), refusal), (2, None)),
            Err(refused) => assert_eq!(Some(refused.code()), refusal),
        }
    }
    world.store.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_that_is_taken_away_too_early_is_missed_at_once_also_by_watches_and_writers() {
    let world = World::start().await;
    let server = world.server(&[key("aesgcm", "old")]).await;
    world.create(&server, "a").await;
    let (_, _, mut watch) = server.watch_list(&world.secrets, Some("n"), crate::Version::Latest, Predicate::all()).await.unwrap();
    server.encryption().configure(&of_secrets(&[key("aesgcm", "new")])).await.unwrap();
    within(async { while watch.next().await.is_ok() {} }).await;
    let (secrets, options) = (&world.secrets, WriteOptions::default());
    for refusal in [
        server.get(secrets, "n", "a", crate::Version::Any).await,
        server.create(secrets, "n", "b", json!({}), options).await,
        server.update(secrets, "n", "a", options, |_| async { Ok(Step::Delete) }).await,
    ] {
        assert!(refusal.unwrap_err().message().contains("the key \"old\""));
    }
    world.store.shutdown().await.unwrap();
}

#[tokio::test]
async fn what_upstream_has_stored_in_protobuf_is_not_called_damaged() {
    let (encryption, secrets) = (Encryption::default(), StoredResource::builtin("", "secrets", true));
    encryption.configure(&of_secrets(&[key("aesgcm", "a")])).await.unwrap();
    let stored = encryption.seal(&secrets, b"a", "k8s\0\n".into()).unwrap();
    assert!(encryption.open(&secrets, b"a", &stored).await.unwrap_err().to_string().contains("--storage-media-type"));
}
