//! The server side of `tricorn history`: reads the earlier versions of an object, which the store keeps until compaction.

use std::collections::VecDeque;

use anyhow::Context;
use bytes::Bytes;
use http::StatusCode;
use serde_json::Value;
use tricorn_meta::Timestamp;
use tricorn_meta::json::{list, text};
use tricorn_proto::etcdserverpb::RangeRequest;
use tricorn_proto::mvccpb::KeyValue;
use tricorn_registry::{Encryption, Store, StoredResource, prefix_end};
use tricorn_schema::catalog;
use tricorn_store::{Error, WatchMessage, WatchOptions, mvcc};

use crate::error::ApiError;
use crate::protocol::{HistoryRequest, ObjectHistory, ObjectVersion, RevisionTime};

const MAX_VERSIONS: usize = 1000;
/// The limit on the objects in a response. The two newest versions are always sent, since they show the last change.
const MAX_RESPONSE_BYTES: usize = 16 << 20;
/// The Lease that the leader renews every ten seconds. Revisions have no timestamps, so its `renewTime` at a revision serves as one.
const CLOCK_LEASE: (&str, &str) = ("kube-system", "kube-controller-manager");

/// The versions of an object since the last compaction.
pub async fn read(store: &Store, encryption: &Encryption, request: &HistoryRequest) -> Result<ObjectHistory, ApiError> {
    // Linearizable: include writes made through other servers.
    store.read_index().await?;
    let resource = match builtin(&request.kind) {
        Some(resource) => resource,
        None => custom(store, encryption, &request.kind).await?,
    };
    let past = key_history(store, &resource.key(&request.namespace, &request.name), request.limit.clamp(1, MAX_VERSIONS)).await?;
    let since = match past.since {
        0 => None,
        revision => Some(RevisionTime { revision, time: clock(store, encryption, revision).await?.map(Timestamp::rfc3339) }),
    };
    if past.versions.is_empty() {
        return Err(ApiError(StatusCode::NOT_FOUND, not_found_message(&resource, request, since.as_ref())));
    }
    let mut versions = Vec::with_capacity(past.versions.len());
    for kv in past.versions.iter().rev() {
        let text = if kv.version == 0 { Ok(Bytes::new()) } else { encryption.decrypt(&resource, &kv.key, &kv.value).await };
        match text {
            Ok(value) => versions.push(version(&KeyValue { value, ..kv.clone() }, clock(store, encryption, kv.mod_revision).await?)?),
            Err(error) if versions.is_empty() => return Err(ApiError(StatusCode::INTERNAL_SERVER_ERROR, error.message().to_owned())),
            // Older versions are encrypted with a key that has been removed.
            Err(_) => break,
        }
    }
    Ok(ObjectHistory { since, more: past.more || versions.len() < past.versions.len(), versions })
}

fn not_found_message(resource: &StoredResource, request: &HistoryRequest, since: Option<&RevisionTime>) -> String {
    let place = if resource.namespaced { format!(" in the namespace {}", request.namespace) } else { String::new() };
    let past = match since {
        None => "it has never existed".to_owned(),
        Some(since) => format!("it has not existed since {since}; earlier history was compacted"),
    };
    format!("{}/{} not found{place}: {past}", resource.plural, request.name)
}

/// Whether `kind` (such as `deploy`, `Deployment` or `deployments.apps`) refers to the resource with this group and these names.
fn matches_kind<'a>(kind: &str, group: &str, mut names: impl Iterator<Item = &'a str>) -> bool {
    let (name, of) = kind.split_once('.').unwrap_or((kind, ""));
    (of.is_empty() || of.eq_ignore_ascii_case(group)) && names.any(|known| known.eq_ignore_ascii_case(name))
}

fn builtin(kind: &str) -> Option<StoredResource> {
    // Resources without the watch verb are not stored.
    let mut stored = catalog().resources().filter(|resource| resource.has_verb("watch"));
    let found = stored.find(|entry| {
        let names = [&entry.plural, &entry.singular, &entry.kind].into_iter().chain(&entry.short_names);
        matches_kind(kind, &entry.group, names.map(String::as_str))
    })?;
    Some(StoredResource::builtin(&found.group, &found.plural, found.namespaced))
}

async fn custom(store: &Store, encryption: &Encryption, kind: &str) -> Result<StoredResource, ApiError> {
    let definitions = StoredResource::builtin("apiextensions.k8s.io", "customresourcedefinitions", false);
    let range_end = prefix_end(definitions.prefix.as_bytes()).into();
    let request = RangeRequest { key: definitions.prefix.to_string().into(), range_end, ..RangeRequest::default() };
    for kv in store.range(request).await?.kvs {
        if let Some(resource) = decode(encryption, &definitions, &kv).await.and_then(|definition| custom_resource(&definition, kind)) {
            return Ok(resource);
        }
    }
    Err(ApiError(StatusCode::NOT_FOUND, format!("unknown kind {kind}: `kubectl api-resources` lists the kinds")))
}

/// Decrypts and parses a stored object.
async fn decode(encryption: &Encryption, resource: &StoredResource, kv: &KeyValue) -> Option<Value> {
    serde_json::from_slice(&encryption.decrypt(resource, &kv.key, &kv.value).await.ok()?).ok()
}

/// The resource of a CustomResourceDefinition, if `kind` refers to it.
fn custom_resource(definition: &Value, kind: &str) -> Option<StoredResource> {
    let (group, plural) = (text(definition, "spec.group"), text(definition, "spec.names.plural"));
    let names = [plural, text(definition, "spec.names.singular"), text(definition, "spec.names.kind")];
    let short_names = list(definition, "spec.names.shortNames").iter().filter_map(Value::as_str);
    let matches = matches_kind(kind, group, names.into_iter().chain(short_names));
    matches.then(|| StoredResource::custom(group, plural, text(definition, "spec.scope") == "Namespaced"))
}

/// The stored versions of one key.
#[derive(Default)]
struct KeyHistory {
    /// The revision of the last compaction; 0 if there was none.
    since: i64,
    /// The newest versions, oldest first. A deletion has the version 0, as in etcd's events.
    versions: VecDeque<KeyValue>,
    /// The total size of their values.
    bytes: usize,
    /// Whether older versions were dropped.
    more: bool,
}

impl KeyHistory {
    /// Appends a newer version, and drops the oldest ones that exceed the limits.
    fn push(&mut self, next: KeyValue, max_versions: usize) {
        self.bytes += next.value.len();
        self.versions.push_back(next);
        while self.versions.len() > max_versions || self.versions.len() > 2 && self.bytes > MAX_RESPONSE_BYTES {
            let Some(oldest) = self.versions.pop_front() else { return };
            self.bytes -= oldest.value.len();
            self.more = true;
        }
    }
}

async fn key_history(store: &Store, key: &str, max_versions: usize) -> Result<KeyHistory, Error> {
    loop {
        let since = store.status().compacted.max(0);
        match key_history_since(store, key, since, max_versions).await {
            // A compaction ran during the read: start again from its revision.
            Err(Error::Refused(mvcc::Error::Compacted)) => {}
            done => return done,
        }
    }
}

/// The key's value at revision `since`, and its later changes.
async fn key_history_since(store: &Store, key: &str, since: i64, max_versions: usize) -> Result<KeyHistory, Error> {
    let mut past = KeyHistory { since, ..KeyHistory::default() };
    if since > 0
        && let Some(first) = get_at(store, key, since).await?
    {
        past.push(first, max_versions);
    }
    let options = WatchOptions { key: Bytes::copy_from_slice(key.as_bytes()), start_revision: since + 1, ..WatchOptions::default() };
    let mut watcher = store.watch(options);
    // The progress notification follows all past events, and so marks the end.
    watcher.request_progress();
    loop {
        match watcher.next().await {
            Some(WatchMessage::Events { events, .. }) => {
                for kv in events.iter().filter_map(|event| event.kv.clone()) {
                    past.push(kv, max_versions);
                }
            }
            Some(WatchMessage::Progress { .. }) => return Ok(past),
            Some(WatchMessage::Canceled { compact_revision, .. }) if compact_revision > 0 => return Err(mvcc::Error::Compacted.into()),
            Some(WatchMessage::Canceled { reason, .. }) => {
                return Err(Error::Disk { operation: format!("read the history of {key}"), reason });
            }
            None => return Err(Error::Stopped),
        }
    }
}

/// A key as it was at a revision.
async fn get_at(store: &Store, key: &str, revision: i64) -> Result<Option<KeyValue>, Error> {
    let request = RangeRequest { key: key.to_owned().into(), revision, serializable: true, ..RangeRequest::default() };
    Ok(store.range(request).await?.kvs.into_iter().next())
}

/// The last time at which the leader renewed its Lease before a revision, if that is still known.
async fn clock(store: &Store, encryption: &Encryption, revision: i64) -> Result<Option<Timestamp>, Error> {
    let leases = StoredResource::builtin("coordination.k8s.io", "leases", true);
    let lease = match get_at(store, &leases.key(CLOCK_LEASE.0, CLOCK_LEASE.1), revision).await {
        // The object was last written before the compaction.
        Err(Error::Refused(mvcc::Error::Compacted)) => None,
        found => found?,
    };
    let Some(lease) = lease else { return Ok(None) };
    Ok(decode(encryption, &leases, &lease).await.and_then(|lease| Timestamp::parse(text(&lease, "spec.renewTime"))))
}

fn version(kv: &KeyValue, clock: Option<Timestamp>) -> anyhow::Result<ObjectVersion> {
    let object: Option<Value> = match kv.version {
        0 => None,
        _ => Some(serde_json::from_slice(&kv.value).with_context(|| format!("parse the object at revision {}", kv.mod_revision))?),
    };
    // Both times are lower bounds on the time of the write, so the later one is closer.
    let time = object.as_ref().and_then(latest_timestamp).max(clock);
    Ok(ObjectVersion { revision: kv.mod_revision, time: time.map(Timestamp::rfc3339), created: kv.version == 1, object })
}

/// The latest of an object's creation time and `managedFields` times.
fn latest_timestamp(object: &Value) -> Option<Timestamp> {
    let changed = list(object, "metadata.managedFields").iter().map(|entry| text(entry, "time"));
    changed.chain([text(object, "metadata.creationTimestamp")]).filter_map(Timestamp::parse).max()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::json;
    use tricorn_proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest};
    use tricorn_store::{MemoryDisk, StoreConfig};

    use super::*;

    #[test]
    fn a_kind_is_found_by_any_of_its_names() {
        for (kind, prefix) in [
            ("deploy", Some("/registry/deployments/")),
            ("Deployment", Some("/registry/deployments/")),
            ("deployments.apps", Some("/registry/deployments/")),
            ("deployments.batch", None),
            ("no", Some("/registry/minions/")),
            ("ing", Some("/registry/ingress/")),
            ("crd", Some("/registry/apiextensions.k8s.io/customresourcedefinitions/")),
            ("tokenreview", None),
            ("crown", None),
            ("", None),
        ] {
            assert_eq!(builtin(kind).map(|found| found.prefix.to_string()).as_deref(), prefix, "{kind}");
        }
        let names = json!({"plural": "crowns", "singular": "crown", "kind": "Crown", "shortNames": ["cr"]});
        let definition = json!({"spec": {"group": "sea.example", "scope": "Namespaced", "names": names}});
        for (kind, matches) in [("cr", true), ("Crown", true), ("crowns.sea.example", true), ("crown.sky.example", false), ("pearl", false)]
        {
            let found = custom_resource(&definition, kind).map(|found| found.key("shop", "a"));
            assert_eq!(found.as_deref(), matches.then_some("/registry/sea.example/crowns/shop/a"), "{kind}");
        }
    }

    #[test]
    fn the_newest_versions_are_kept_within_the_limits() {
        let lengths = |max_versions: usize, values: &[usize]| {
            let mut past = KeyHistory::default();
            for length in values {
                past.push(KeyValue { value: vec![0_u8; *length].into(), ..KeyValue::default() }, max_versions);
            }
            assert_eq!(past.bytes, past.versions.iter().map(|kv| kv.value.len()).sum::<usize>());
            (past.versions.iter().map(|kv| kv.value.len()).collect::<Vec<_>>(), past.more)
        };
        assert_eq!(lengths(3, &[1, 2, 3]), (vec![1, 2, 3], false));
        assert_eq!(lengths(2, &[1, 2, 3]), (vec![2, 3], true));
        assert_eq!(lengths(9, &[1, MAX_RESPONSE_BYTES, 2]), (vec![MAX_RESPONSE_BYTES, 2], true));
        assert_eq!(
            lengths(9, &[MAX_RESPONSE_BYTES, MAX_RESPONSE_BYTES]),
            (vec![MAX_RESPONSE_BYTES, MAX_RESPONSE_BYTES], false),
            "two are always there"
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn history_reaches_back_to_the_last_compaction() {
        const WEB: &str = "/registry/configmaps/shop/web";
        let store = Store::start(StoreConfig::new("a", MemoryDisk::default())).await.unwrap();
        tokio::time::timeout(Duration::from_secs(20), store.leadership().wait_for(|now| now.is_leader)).await.unwrap().unwrap();
        let put = async |key: &'static str, value: Value| {
            let put = PutRequest { key: key.into(), value: value.to_string().into(), ..PutRequest::default() };
            store.put(put, None).await.unwrap().header.unwrap().revision
        };
        // Returns each version as (revision, created, value), whether there are older ones, and the last compaction.
        let history = async |name: &str, limit: usize| {
            let request = HistoryRequest { kind: "cm".into(), namespace: "shop".into(), name: name.into(), limit };
            let past = read(&store, &Encryption::default(), &request)
                .await
                .map_err(|ApiError(code, text)| format!("{}: {text}", code.as_u16()))?;
            let version = |entry: ObjectVersion| (entry.revision, entry.created, entry.object.map(|object| object["a"].clone()));
            let versions: Vec<_> = past.versions.into_iter().map(version).collect();
            Ok::<_, String>((versions, past.more, past.since.map(|since| since.to_string())))
        };
        let lease = json!({"spec": {"renewTime": "2026-05-01T10:00:00.500000Z"}});
        put("/registry/leases/kube-system/kube-controller-manager", lease).await;
        let first = put(WEB, json!({"a": 1})).await;
        put(WEB, json!({"a": 2})).await;
        put("/registry/configmaps/shop/web2", json!({})).await;
        store.delete_range(DeleteRangeRequest { key: WEB.into(), ..DeleteRangeRequest::default() }, None).await.unwrap();
        let last = put(WEB, json!({"a": 3})).await;
        assert_eq!(last, first + 4);

        let all =
            [(last, true, Some(json!(3))), (first + 3, false, None), (first + 1, false, Some(json!(2))), (first, true, Some(json!(1)))];
        assert_eq!(history("web", 9).await, Ok((all.to_vec(), false, None)));
        assert_eq!(history("web", 2).await, Ok((all[..2].to_vec(), true, None)));
        assert_eq!(history("wobble", 9).await.unwrap_err(), "404: configmaps/wobble not found in the namespace shop: it has never existed");

        // The value at the compaction revision stays readable, and so do later changes.
        for (compacted, left) in [(first + 2, 3), (first + 3, 1), (last, 1)] {
            store.compact(CompactionRequest { revision: compacted, physical: true }).await.unwrap();
            let since = format!("revision {compacted} of 2026-05-01T10:00:00Z");
            assert_eq!(history("web", 9).await, Ok((all[..left].to_vec(), false, Some(since.clone()))), "compacted at {compacted}");
            assert!(history("wobble", 9).await.unwrap_err().contains(&format!("not existed since {since}")));
        }
        store.shutdown().await.unwrap();
    }

    #[test]
    fn a_version_has_the_latest_known_timestamp() {
        let object = |changed: &str| {
            let entries = [json!({"time": "2026-05-01T09:00:00Z"}), json!({"time": changed}), json!({})];
            json!({"metadata": {"creationTimestamp": "2026-05-01T08:00:00Z", "managedFields": entries}})
        };
        let (early, late) = ("2026-05-01T09:30:00Z", "2026-05-01T10:30:00Z");
        let clock = Timestamp::parse("2026-05-01T10:00:00.25Z");
        for (value, clock, time) in [
            (Some(object(early)), clock, Some("2026-05-01T10:00:00Z")),
            (Some(object(late)), clock, Some(late)),
            (Some(object(early)), None, Some(early)),
            (Some(json!({})), None, None),
            (None, clock, Some("2026-05-01T10:00:00Z")),
        ] {
            let kv = KeyValue {
                version: i64::from(value.is_some()),
                value: value.map(|value| value.to_string()).unwrap_or_default().into(),
                ..KeyValue::default()
            };
            assert_eq!(version(&kv, clock).unwrap().time.as_deref(), time, "{kv:?}");
        }
    }
}
