#![allow(clippy::unwrap_used)]
use super::*;
use crate::{ListQuery, Predicate, Registry, UpdateAction, WriteOptions};
use serde_json::{Value, json};
use tricorn_proto::etcdserverpb::RangeRequest;
use tricorn_store::{MemoryDisk, Store, StoreConfig};

const SECRET: &str = "c2VjcmV0IGlzIHNlY3VyZSwgb3IgaXMgaXQgbm90Pz8=";

fn key(provider: &str, name: &str) -> Value {
    json!({provider: {"keys": [{"name": name, "secret": SECRET}]}})
}

fn file(entries: &Value) -> String {
    json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration", "resources": entries}).to_string()
}

fn of_secrets(providers: &[Value]) -> String {
    file(&json!([{"resources": ["secrets"], "providers": providers}]))
}

#[tokio::test]
async fn an_invalid_configuration_is_rejected_by_field_without_leaking_keys() {
    let named = |resources: Value| file(&json!([{"resources": resources, "providers": [key("aescbc", "a")]}]));
    let kms = |version: &str, endpoint: &str| of_secrets(&[json!({"kms": {"apiVersion": version, "name": "a", "endpoint": endpoint}})]);
    for (text, expected) in [
        (of_secrets(&[key("aescbc", "a")]).replace("EncryptionConfiguration", "Pod"), "want apiVersion"),
        (file(&json!([])), "resources: Required value"),
        (of_secrets(&[]), "resources[0].providers: Required value"),
        (of_secrets(&[json!({})]), "providers[0]: want exactly one"),
        (of_secrets(&[json!({"aescbc": {"keys": [SECRET]}})]), "invalid type: expected mapping"),
        (of_secrets(&[json!({"aesgcm": {"keys": []}})]), "providers[0].aesgcm.keys: Required value"),
        (of_secrets(&[key("rot13", "a")]), "unknown field: expected one of aescbc"),
        (of_secrets(&[key("aescbc", "a:b")]), "keys[0].name: Invalid value"),
        (of_secrets(&[key("secretbox", "a")]).replace("Pz8=", ""), "secretbox.keys[0].secret: want 32 bytes"),
        (of_secrets(&[key("aescbc", "a"), key("aescbc", "a")]), "providers[1]: Duplicate value"),
        (kms("v1", "unix:///a"), "kms.apiVersion: want v2"),
        (kms("v2", "tcp://a"), "kms.endpoint: want unix"),
        (named(json!(["Secrets"])), "capital letters"),
        (named(json!(["*"])), "use '*.'"),
        (named(json!(["secrets.*"])), "across groups"),
        (named(json!(["*.", "secrets"])), "resources[0].resources[1]: Invalid value: it is masked"),
    ] {
        let error = Encryption::default().configure(&text).await.unwrap_err();
        assert!(error.contains(expected) && !error.contains(&SECRET[..8]), "{text}: {error}");
    }
}

/// A YAML configuration for Secrets. `providers` starts in line 6.
fn yaml(providers: &str) -> String {
    let header =
        "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\nresources:\n- resources: [secrets]\n  providers:\n";
    providers.lines().fold(header.to_owned(), |text, line| format!("{text}  {line}\n"))
}

#[tokio::test]
async fn yaml_is_read_as_people_write_it_and_editors_save_it() {
    let secrets = StoredResource::builtin("", "secrets", true);
    for name in ["n", "y", "no", "true", "null", "1", "007", "1.0"] {
        for identity in ["- identity: {}", "  identity:\n- identity: {}"] {
            let text = yaml(&format!("- aesgcm:\n    keys:\n    - name: {name}\n      secret: {SECRET} # comment\n{identity}"));
            for text in [format!("\u{feff}{text}"), format!("\u{feff}# comment\n---\n{text}").replace('\n', "\r\n"), text] {
                let encryption = Encryption::default();
                assert_eq!(encryption.configure(&text).await, Ok(()), "{text}");
                let stored = encryption.encrypt(&secrets, b"key", "{}".into()).unwrap();
                assert!(stored.starts_with(format!("k8s:enc:aesgcm:v1:{name}:").as_bytes()), "{text}");
                assert_eq!(encryption.decrypt(&secrets, b"key", &"{}".into()).await.unwrap(), "{}", "{text}");
            }
        }
    }
}

#[tokio::test]
async fn errors_never_quote_the_file() {
    for (providers, expected) in [
        ("", "resources[0].providers: Required value"),
        ("- aesgcm:\n    keys:", "providers[0].aesgcm.keys: Required value"),
        ("- aesgcm: KEY", "line 6, column 13: invalid type"),
        ("- aesgcm: {keys: KEY}", "line 6"),
        ("- aesgcm: {keys: [{name: a, KEY}]}", "unknown field: expected one of name, secret"),
        ("- aesgcm: {keys: [{name: a, secret:KEY}]}", "unknown field"),
        ("- aesgcm: {keys: [{name: KEY}]}", "missing field `secret`"),
        ("- aesgcm: {keys: [{name: a, secret: KEY, secret: KEY}]}", "given twice"),
        ("- aesgcm: {keys: [{name: a secret:KEY, secret: KEY}]}", "keys[0].name: Invalid value"),
        ("- aesgcm: {keys: [{name: a, secret: [KEY]}]}", "line 6"),
        ("- aesgcm: {keys: [{name: a, secret: *KEY }]}", "line 6"),
        ("- aesgcm: {keys: [{name: a, secret: \"KEY}]}", "invalid YAML"),
        ("- identity: {KEY}", "unknown field"),
        ("- identity:", "want exactly one of"),
        ("- identity: {}\n- KEY", "line 7"),
    ] {
        let text = yaml(&providers.replace("KEY", SECRET));
        let error = Encryption::default().configure(&text).await.unwrap_err();
        assert!(error.contains(expected) && !error.contains(&SECRET[..8]), "{text}: {error}");
    }
    let misplaced = yaml("- identity: {}").replace("secrets", SECRET);
    assert!(!Encryption::default().configure(&misplaced).await.unwrap_err().contains(&SECRET[..8]));
}

#[tokio::test]
async fn the_first_matching_rule_applies() {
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
    assert!(!encryption.applies_to(&StoredResource::internal("masterleases")));
    for (group, plural, prefix) in [
        ("", "events", "{}"),
        ("events.k8s.io", "events", "{}"),
        ("apps", "deployments", "k8s:enc:aesgcm:v1:one:"),
        ("apps", "daemonsets", "k8s:enc:aesgcm:v1:group:"),
        ("", "secrets", "k8s:enc:secretbox:v1:core:"),
        ("sea.example", "secrets", "k8s:enc:aescbc:v1:all:"),
    ] {
        let resource = StoredResource::builtin(group, plural, true);
        let stored = encryption.encrypt(&resource, b"key", "{}".into()).unwrap();
        assert!(stored.starts_with(prefix.as_bytes()), "{plural}.{group}: {stored:?}");
        assert_eq!(encryption.decrypt(&resource, b"key", &stored).await.unwrap(), "{}");
    }
}

#[tokio::test]
async fn the_cluster_key_always_decrypts_secrets_and_takes_the_place_of_identity() {
    let (secrets, cluster_key) = (StoredResource::builtin("", "secrets", true), [7; 32]);
    let (own, identity) = (format!("k8s:enc:secretbox:v1:{}:", cluster_key_name(&cluster_key)), json!({"identity": {}}));
    let unconfigured = Encryption::default();
    unconfigured.set_cluster_key(&cluster_key);
    let earlier = unconfigured.encrypt(&secrets, b"key", "{}".into()).unwrap();
    assert!(earlier.starts_with(own.as_bytes()) && !unconfigured.is_current(&secrets, &"{}".into()));
    assert_eq!(unconfigured.decrypt(&secrets, b"key", &"{}".into()).await.unwrap(), "{}");
    assert!(!unconfigured.applies_to(&StoredResource::builtin("sea.example", "secrets", true)));
    for (text, prefix) in [
        (file(&json!([{"resources": ["configmaps"], "providers": [key("aesgcm", "a")]}])), own.as_str()),
        (of_secrets(&[identity, key("aesgcm", "a")]), own.as_str()),
        (of_secrets(&[key("aesgcm", "a")]), "k8s:enc:aesgcm:v1:a:"),
    ] {
        let encryption = Encryption::default();
        encryption.configure(&text).await.unwrap();
        encryption.set_cluster_key(&cluster_key);
        assert!(encryption.encrypt(&secrets, b"key", "{}".into()).unwrap().starts_with(prefix.as_bytes()), "{text}");
        assert_eq!(encryption.decrypt(&secrets, b"key", &earlier).await.unwrap(), "{}");
        assert_eq!(encryption.is_current(&secrets, &earlier), prefix == own);
    }
    // The documented way to read the values with kube-apiserver.
    let secret = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, cluster_key);
    let (explicit, keys) = (Encryption::default(), json!([{"name": cluster_key_name(&cluster_key), "secret": secret}]));
    explicit.configure(&of_secrets(&[json!({"secretbox": {"keys": keys}})])).await.unwrap();
    assert_eq!(explicit.decrypt(&secrets, b"key", &earlier).await.unwrap(), "{}");
}

#[tokio::test]
async fn a_missing_plugin_fails_writes_and_reloads_but_not_startup() {
    let absent = of_secrets(&[json!({"kms": {"apiVersion": "v2", "name": "vault", "endpoint": "unix:///nowhere/kms.sock"}})]);
    let (encryption, secrets) = (Encryption::default(), StoredResource::builtin("", "secrets", true));
    encryption.configure(&absent).await.unwrap();
    assert_eq!(encryption.kms_health(), Some(false));
    assert!(encryption.encrypt(&secrets, b"key", "{}".into()).unwrap_err().message().contains("KMS plugin \"vault\""));
    encryption.configure(&of_secrets(&[key("aesgcm", "a")])).await.unwrap();
    assert!(encryption.configure(&absent).await.is_err());
    assert_eq!(encryption.kms_health(), None);
}

async fn within<T>(what: impl Future<Output = T>) -> T {
    tokio::time::timeout(std::time::Duration::from_secs(20), what).await.unwrap()
}

struct Fixture {
    store: Store,
    secrets: StoredResource,
}

impl Fixture {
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
async fn a_no_op_update_rewrites_an_object_with_the_current_key() {
    let (fixture, identity) = (Fixture::start().await, json!({"identity": {}}));
    let server = fixture.server(std::slice::from_ref(&identity)).await;
    let mut revision = fixture.create(&server, "a").await;
    for (providers, prefix) in [
        ([key("aescbc", "old"), identity.clone()], "k8s:enc:aescbc:v1:old:"),
        ([key("aesgcm", "new"), key("aescbc", "old")], "k8s:enc:aesgcm:v1:new:"),
        ([identity, key("aesgcm", "new")], "{"),
    ] {
        server.encryption().configure(&of_secrets(&providers)).await.unwrap();
        for (dry_run, is_written) in [(true, false), (false, true), (false, false)] {
            let options = WriteOptions { dry_run, ..WriteOptions::default() };
            let kept = server.guaranteed_update(&fixture.secrets, "n", "a", options, |_| async { Ok(UpdateAction::Keep) }).await.unwrap();
            assert_eq!((kept.revision() > revision, &kept.value()["data"]), (is_written, &json!("swordfish")), "{prefix}");
            revision = kept.revision();
        }
        let stored = fixture.stored("a").await;
        assert!(stored.starts_with(prefix) && stored.contains("swordfish") == (prefix == "{"), "{stored}");
    }
    fixture.store.shutdown().await.unwrap();
}

/// A client would take an object that is missing from a list for deleted.
#[tokio::test(flavor = "multi_thread")]
async fn an_undecryptable_object_fails_the_list_until_its_key_is_added() {
    let fixture = Fixture::start().await;
    let (ahead, running) = (fixture.server(&[key("aesgcm", "new")]).await, fixture.server(&[key("aesgcm", "old")]).await);
    running.list(&fixture.secrets, &ListQuery::default()).await.unwrap();
    fixture.create(&ahead, "a").await;
    let plain = Registry::new(fixture.store.clone(), Encryption::default());
    for behind in [running, plain] {
        let error = behind.list(&fixture.secrets, &ListQuery::default()).await.unwrap_err();
        assert!(error.message().contains("/registry/secrets/n/a: the value is encrypted by \"aesgcm\" with the key \"new\""), "{error}");
        behind.encryption().configure(&of_secrets(&[key("aesgcm", "old"), key("aesgcm", "new")])).await.unwrap();
        let mut revisions = behind.cache(&fixture.secrets).subscribe();
        within(revisions.wait_for(|reached| *reached >= fixture.store.revision())).await.unwrap();
        assert_eq!(behind.read(&fixture.secrets, "n", "a").await.unwrap().value()["data"], "swordfish");
    }
    fixture.store.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn history_is_decrypted_and_expires_when_its_key_is_removed() {
    let fixture = Fixture::start().await;
    let both = [key("aescbc", "new"), key("aescbc", "old")];
    let (before, created) = (fixture.store.revision(), fixture.create(&fixture.server(&both[1..]).await, "a").await);
    fixture
        .server(&both)
        .await
        .guaranteed_update(&fixture.secrets, "n", "a", WriteOptions::default(), |_| async { Ok(UpdateAction::Keep) })
        .await
        .unwrap();
    for (providers, error) in [(&both[..], None), (&both[..1], Some(410))] {
        let late = fixture.server(providers).await;
        let past = late.list(&fixture.secrets, &ListQuery { version: crate::Freshness::Exact(created), ..ListQuery::default() }).await;
        assert_eq!(past.err().map(|error| error.code()), error);
        match late.watch(&fixture.secrets, None, crate::Freshness::Exact(before), Predicate::all()).await {
            Ok(mut watch) => assert_eq!((watch.next().await.unwrap().events.len(), error), (2, None)),
            Err(rejection) => assert_eq!(Some(rejection.code()), error),
        }
    }
    fixture.store.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn removing_a_needed_key_immediately_fails_reads_watches_and_writes() {
    let fixture = Fixture::start().await;
    let server = fixture.server(&[key("aesgcm", "old")]).await;
    fixture.create(&server, "a").await;
    let (_, _, mut watch) = server.watch_list(&fixture.secrets, Some("n"), crate::Freshness::Latest, Predicate::all()).await.unwrap();
    server.encryption().configure(&of_secrets(&[key("aesgcm", "new")])).await.unwrap();
    within(async { while watch.next().await.is_ok() {} }).await;
    let (secrets, options) = (&fixture.secrets, WriteOptions::default());
    for error in [
        server.get(secrets, "n", "a", crate::Freshness::Any).await,
        server.create(secrets, "n", "b", json!({}), options).await,
        server.guaranteed_update(secrets, "n", "a", options, |_| async { Ok(UpdateAction::Delete) }).await,
    ] {
        assert!(error.unwrap_err().message().contains("the key \"old\""));
    }
    fixture.store.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_protobuf_value_from_kube_apiserver_is_not_reported_as_corrupt() {
    let (encryption, secrets) = (Encryption::default(), StoredResource::builtin("", "secrets", true));
    encryption.configure(&of_secrets(&[key("aesgcm", "a")])).await.unwrap();
    let stored = encryption.encrypt(&secrets, b"a", "k8s\0\n".into()).unwrap();
    assert!(encryption.decrypt(&secrets, b"a", &stored).await.unwrap_err().to_string().contains("--storage-media-type"));
}
