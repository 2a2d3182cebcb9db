//! What an object was before. The store keeps all that was superseded until it is compacted, so that this takes nothing but to look.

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

use super::routes::Refusal;
use crate::protocol::{HistoryWish, Moment, ObjectHistory, ObjectVersion};

/// Versions in an answer at most.
const MOST_VERSIONS: usize = 1000;
/// Bytes of their objects, as long as there are more than two: those tell what has changed last.
const MOST_BYTES: usize = 16 << 20;
/// A Lease that whoever leads renews every ten seconds. The store does not know when a revision was made; what was in this Lease then tells it.
const CLOCK: (&str, &str) = ("kube-system", "kube-controller-manager");

/// The past of an object, as far back as it is kept.
pub async fn read(store: &Store, encryption: &Encryption, wish: &HistoryWish) -> Result<ObjectHistory, Refusal> {
    // What was written through another server is seen on this one.
    store.read_index().await?;
    let resource = match builtin(&wish.kind) {
        Some(resource) => resource,
        None => custom(store, encryption, &wish.kind).await?,
    };
    let past = past(store, &resource.key(&wish.namespace, &wish.name), wish.limit.clamp(1, MOST_VERSIONS)).await?;
    let since = match past.since {
        0 => None,
        revision => Some(Moment { revision, time: clock(store, encryption, revision).await?.map(Timestamp::rfc3339) }),
    };
    if past.versions.is_empty() {
        return Err(Refusal(StatusCode::NOT_FOUND, unknown(&resource, wish, since.as_ref())));
    }
    let mut versions = Vec::with_capacity(past.versions.len());
    for kv in past.versions.iter().rev() {
        let text = if kv.version == 0 { Ok(Bytes::new()) } else { encryption.open(&resource, &kv.key, &kv.value).await };
        match text {
            Ok(value) => versions.push(version(&KeyValue { value, ..kv.clone() }, clock(store, encryption, kv.mod_revision).await?)?),
            Err(refusal) if versions.is_empty() => return Err(Refusal(StatusCode::INTERNAL_SERVER_ERROR, refusal.message().to_owned())),
            // What is older is under a key that has been given up.
            Err(_) => break,
        }
    }
    Ok(ObjectHistory { since, more: past.more || versions.len() < past.versions.len(), versions })
}

/// Why there is nothing to tell.
fn unknown(resource: &StoredResource, wish: &HistoryWish, since: Option<&Moment>) -> String {
    let place = if resource.namespaced { format!(" in the namespace {}", wish.namespace) } else { String::new() };
    let past = match since {
        None => "there never was".to_owned(),
        Some(since) => format!("there was none since {since}; nothing is kept from before that"),
    };
    format!("there is no {}/{}{place}, and {past}", resource.plural, wish.name)
}

/// Whether a resource of this group, which goes by these names, is meant by `asked`: `deploy`, `Deployment` or `deployments.apps`.
fn is_meant<'a>(asked: &str, group: &str, mut names: impl Iterator<Item = &'a str>) -> bool {
    let (name, of) = asked.split_once('.').unwrap_or((asked, ""));
    (of.is_empty() || of.eq_ignore_ascii_case(group)) && names.any(|known| known.eq_ignore_ascii_case(name))
}

fn builtin(asked: &str) -> Option<StoredResource> {
    // What cannot be watched is not stored.
    let mut stored = catalog().resources().filter(|resource| resource.has_verb("watch"));
    let found = stored.find(|one| {
        let names = [&one.plural, &one.singular, &one.kind].into_iter().chain(&one.short_names);
        is_meant(asked, &one.group, names.map(String::as_str))
    })?;
    Some(StoredResource::builtin(&found.group, &found.plural, found.namespaced))
}

async fn custom(store: &Store, encryption: &Encryption, asked: &str) -> Result<StoredResource, Refusal> {
    let definitions = StoredResource::builtin("apiextensions.k8s.io", "customresourcedefinitions", false);
    let range_end = prefix_end(definitions.prefix.as_bytes()).into();
    let request = RangeRequest { key: definitions.prefix.to_string().into(), range_end, ..RangeRequest::default() };
    for kv in store.range(request).await?.kvs {
        if let Some(resource) = opened(encryption, &definitions, &kv).await.and_then(|definition| defined(&definition, asked)) {
            return Ok(resource);
        }
    }
    Err(Refusal(StatusCode::NOT_FOUND, format!("there is no kind {asked}: `kubectl api-resources` lists what there is")))
}

/// The object that is stored, if it can be read.
async fn opened(encryption: &Encryption, resource: &StoredResource, kv: &KeyValue) -> Option<Value> {
    serde_json::from_slice(&encryption.open(resource, &kv.key, &kv.value).await.ok()?).ok()
}

/// The resource of a CustomResourceDefinition, if it is the one that is meant.
fn defined(definition: &Value, asked: &str) -> Option<StoredResource> {
    let (group, plural) = (text(definition, "spec.group"), text(definition, "spec.names.plural"));
    let names = [plural, text(definition, "spec.names.singular"), text(definition, "spec.names.kind")];
    let short_names = list(definition, "spec.names.shortNames").iter().filter_map(Value::as_str);
    let meant = is_meant(asked, group, names.into_iter().chain(short_names));
    meant.then(|| StoredResource::custom(group, plural, text(definition, "spec.scope") == "Namespaced"))
}

/// What the store has of one key.
#[derive(Default)]
struct Past {
    /// The last compaction, before which nothing is known; 0: there was none.
    since: i64,
    /// The newest versions, oldest first. A deletion has the version 0, as in etcd's events.
    versions: VecDeque<KeyValue>,
    /// Of their values.
    bytes: usize,
    /// There were older ones.
    more: bool,
}

impl Past {
    /// Adds what came next, and lets go of what there is no room for.
    fn push(&mut self, next: KeyValue, most: usize) {
        self.bytes += next.value.len();
        self.versions.push_back(next);
        while self.versions.len() > most || self.versions.len() > 2 && self.bytes > MOST_BYTES {
            let Some(oldest) = self.versions.pop_front() else { return };
            self.bytes -= oldest.value.len();
            self.more = true;
        }
    }
}

async fn past(store: &Store, key: &str, most: usize) -> Result<Past, Error> {
    loop {
        let since = store.status().compacted.max(0);
        match past_since(store, key, since, most).await {
            // There has just been another compaction: less is left.
            Err(Error::Refused(mvcc::Error::Compacted)) => {}
            done => return done,
        }
    }
}

/// What the key was at the last compaction, and what it became.
async fn past_since(store: &Store, key: &str, since: i64, most: usize) -> Result<Past, Error> {
    let mut past = Past { since, ..Past::default() };
    if since > 0
        && let Some(first) = as_of(store, key, since).await?
    {
        past.push(first, most);
    }
    let options = WatchOptions { key: Bytes::copy_from_slice(key.as_bytes()), start_revision: since + 1, ..WatchOptions::default() };
    let mut watcher = store.watch(options);
    // It comes behind everything that has happened.
    watcher.request_progress();
    loop {
        match watcher.next().await {
            Some(WatchMessage::Events { events, .. }) => {
                for kv in events.iter().filter_map(|event| event.kv.clone()) {
                    past.push(kv, most);
                }
            }
            Some(WatchMessage::Progress { .. }) => return Ok(past),
            Some(WatchMessage::Canceled { compact_revision, .. }) if compact_revision > 0 => return Err(mvcc::Error::Compacted.into()),
            Some(WatchMessage::Canceled { reason, .. }) => {
                return Err(Error::Disk { operation: format!("read the past of {key}"), reason });
            }
            None => return Err(Error::Stopped),
        }
    }
}

/// A key as it was at a revision.
async fn as_of(store: &Store, key: &str, revision: i64) -> Result<Option<KeyValue>, Error> {
    let request = RangeRequest { key: key.to_owned().into(), revision, serializable: true, ..RangeRequest::default() };
    Ok(store.range(request).await?.kvs.into_iter().next())
}

/// The last time at which the leader renewed its Lease before a revision, if that is still known.
async fn clock(store: &Store, encryption: &Encryption, revision: i64) -> Result<Option<Timestamp>, Error> {
    let leases = StoredResource::builtin("coordination.k8s.io", "leases", true);
    let lease = match as_of(store, &leases.key(CLOCK.0, CLOCK.1), revision).await {
        // An object that nobody has changed for long is older than all that is kept of others.
        Err(Error::Refused(mvcc::Error::Compacted)) => None,
        found => found?,
    };
    let Some(lease) = lease else { return Ok(None) };
    Ok(opened(encryption, &leases, &lease).await.and_then(|lease| Timestamp::parse(text(&lease, "spec.renewTime"))))
}

fn version(kv: &KeyValue, clock: Option<Timestamp>) -> anyhow::Result<ObjectVersion> {
    let object: Option<Value> = match kv.version {
        0 => None,
        _ => Some(serde_json::from_slice(&kv.value).with_context(|| format!("read what revision {} has written", kv.mod_revision))?),
    };
    // None of these is later than the write: the latest is the nearest.
    let time = object.as_ref().and_then(latest).max(clock);
    Ok(ObjectVersion { revision: kv.mod_revision, time: time.map(Timestamp::rfc3339), created: kv.version == 1, object })
}

/// The latest time that an object has of its own past: when it was made, or somebody changed fields of it.
fn latest(object: &Value) -> Option<Timestamp> {
    let changed = list(object, "metadata.managedFields").iter().map(|entry| text(entry, "time"));
    changed.chain([text(object, "metadata.creationTimestamp")]).filter_map(Timestamp::parse).max()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::time::Duration;

    use serde_json::json;
    use tricorn_proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest};
    use tricorn_store::{MemoryDisk, StoreConfig};

    use super::*;

    #[test]
    fn a_kind_goes_by_all_its_names() {
        for (asked, prefix) in [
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
            assert_eq!(builtin(asked).map(|found| found.prefix.to_string()).as_deref(), prefix, "{asked}");
        }
        let names = json!({"plural": "crowns", "singular": "crown", "kind": "Crown", "shortNames": ["cr"]});
        let definition = json!({"spec": {"group": "sea.example", "scope": "Namespaced", "names": names}});
        for (asked, meant) in [("cr", true), ("Crown", true), ("crowns.sea.example", true), ("crown.sky.example", false), ("pearl", false)]
        {
            let found = defined(&definition, asked).map(|found| found.key("shop", "a"));
            assert_eq!(found.as_deref(), meant.then_some("/registry/sea.example/crowns/shop/a"), "{asked}");
        }
    }

    #[test]
    fn an_answer_has_room_for_the_newest() {
        let lengths = |most: usize, values: &[usize]| {
            let mut past = Past::default();
            for length in values {
                past.push(KeyValue { value: vec![0_u8; *length].into(), ..KeyValue::default() }, most);
            }
            assert_eq!(past.bytes, past.versions.iter().map(|kv| kv.value.len()).sum::<usize>());
            (past.versions.iter().map(|kv| kv.value.len()).collect::<Vec<_>>(), past.more)
        };
        assert_eq!(lengths(3, &[1, 2, 3]), (vec![1, 2, 3], false));
        assert_eq!(lengths(2, &[1, 2, 3]), (vec![2, 3], true));
        assert_eq!(lengths(9, &[1, MOST_BYTES, 2]), (vec![MOST_BYTES, 2], true));
        assert_eq!(lengths(9, &[MOST_BYTES, MOST_BYTES]), (vec![MOST_BYTES, MOST_BYTES], false), "two are always there");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_object_has_a_past_until_it_is_compacted() {
        const WEB: &str = "/registry/configmaps/shop/web";
        let store = Store::start(StoreConfig::new("a", MemoryDisk::default())).await.unwrap();
        tokio::time::timeout(Duration::from_secs(20), store.leadership().wait_for(|now| now.is_leader)).await.unwrap().unwrap();
        let put = async |key: &'static str, value: Value| {
            let put = PutRequest { key: key.into(), value: value.to_string().into(), ..PutRequest::default() };
            store.put(put, None).await.unwrap().header.unwrap().revision
        };
        // Revision, whether it was made then, and value of each version; whether there are older ones; since when the past is kept.
        let told = async |name: &str, limit: usize| {
            let wish = HistoryWish { kind: "cm".into(), namespace: "shop".into(), name: name.into(), limit };
            let past =
                read(&store, &Encryption::default(), &wish).await.map_err(|Refusal(code, text)| format!("{}: {text}", code.as_u16()))?;
            let version = |one: ObjectVersion| (one.revision, one.created, one.object.map(|object| object["a"].clone()));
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
        assert_eq!(told("web", 9).await, Ok((all.to_vec(), false, None)));
        assert_eq!(told("web", 2).await, Ok((all[..2].to_vec(), true, None)));
        assert_eq!(told("wobble", 9).await.unwrap_err(), "404: there is no configmaps/wobble in the namespace shop, and there never was");

        // What it was at the compaction is known, and with it what has changed since.
        for (compacted, left) in [(first + 2, 3), (first + 3, 1), (last, 1)] {
            store.compact(CompactionRequest { revision: compacted, physical: true }).await.unwrap();
            let since = format!("revision {compacted} of 2026-05-01T10:00:00Z");
            assert_eq!(told("web", 9).await, Ok((all[..left].to_vec(), false, Some(since.clone()))), "compacted at {compacted}");
            assert!(told("wobble", 9).await.unwrap_err().contains(&format!("none since {since}")));
        }
        store.shutdown().await.unwrap();
    }

    #[test]
    fn a_version_is_as_old_as_the_latest_that_is_known() {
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
