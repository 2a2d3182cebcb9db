//! A list and a watch of one kind that go on whatever fails.

use std::borrow::Cow;
use std::fmt::Debug;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::{self, BoxStream};
use kube::api::ObjectMeta;
use kube::core::DynamicResourceScope;
use kube::runtime::watcher::{self, Event, watcher};
use kube::{Api, Resource};
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};
use tricorn_meta::excerpt::part;

use crate::survive;

/// First pause after a failed list or watch.
const RETRY_FIRST_MS: u64 = 100;
/// Longest pause between two tries.
const RETRY_MAX_MS: u64 = 5_000;
/// A watch that has lasted so long was a success, though it had nothing to tell. To try seven silent servers takes less.
const LASTED: Duration = Duration::from_secs(30);

/// How long a watch rests after so many failures in a row. Never long: servers refuse watches while they have no leader, and nothing is heard until the next try.
fn retry_pause(failures: u32) -> Duration {
    Duration::from_millis((RETRY_FIRST_MS << failures.min(10)).min(RETRY_MAX_MS))
}

/// The `events` of a watcher of `what` without its failures, each of which is logged and followed by a pause. To wait for the next one may be given up and
/// taken up again.
pub fn retrying<K: Send + 'static>(what: &str, events: BoxStream<'static, watcher::Result<Event<K>>>) -> BoxStream<'static, Event<K>> {
    stream::unfold((what.to_owned(), events, 0_u32), |(what, mut events, mut failures)| async move {
        loop {
            let begun = Instant::now();
            let error = match events.next().await? {
                // Every try at a list begins with this, which is no success yet.
                Ok(Event::Init) => return Some((Event::Init, (what, events, failures))),
                Ok(event) => return Some((event, (what, events, 0))),
                Err(error) => error,
            };
            let has_lasted = begun.elapsed() >= LASTED && !matches!(error, watcher::Error::InitialListFailed(_));
            failures = if has_lasted { 1 } else { failures.saturating_add(1) };
            if failures == 3 {
                warn!(%what, %error, "cannot watch; retrying");
            } else {
                debug!(%what, %error, failures, "watch failed; retrying");
            }
            tokio::time::sleep(retry_pause(failures)).await;
        }
    })
    .fuse()
    .boxed()
}

/// Hands `take` all objects and then their changes, until `shutdown`; and all objects again whenever changes have been missed, as by a panic. It runs on the watching
/// task, and must not wait. Who wants to look objects up takes a [`Informer`](crate::Informer).
///
/// Whole objects come without their managed fields; a `K` that is metadata alone says itself what it reads.
///
/// An object that is no `K` is left out with a warning: whoever may write one must not stop the work on all others.
pub async fn follow<K>(api: Api<K>, config: watcher::Config, shutdown: CancellationToken, mut take: impl FnMut(Event<K>))
where
    K: Resource + Clone + DeserializeOwned + Debug + Send + 'static,
{
    let what = api.resource_url().to_owned();
    let api = Api::<Read<K>>::all_with(api.into_client(), &what);
    let following = async {
        while survive(&what, hand_on(&what, &api, &config, &mut take)).await.is_none() {
            tokio::time::sleep(retry_pause(u32::MAX)).await;
        }
    };
    shutdown.run_until_cancelled(following).await;
}

async fn hand_on<K>(what: &str, api: &Api<Read<K>>, config: &watcher::Config, take: &mut impl FnMut(Event<K>))
where
    K: Resource + Clone + DeserializeOwned + Debug + Send + 'static,
{
    let begin = || retrying(what, watcher(api.clone(), config.clone()).boxed());
    let mut events = begin();
    while let Some(event) = events.next().await {
        match event {
            Event::Init => take(Event::Init),
            Event::InitDone => take(Event::InitDone),
            Event::InitApply(Read::Whole(object)) => take(Event::InitApply(object)),
            Event::Apply(Read::Whole(object)) => take(Event::Apply(object)),
            Event::Delete(Read::Whole(object)) => take(Event::Delete(object)),
            // It may have been readable once, and only a list can tell that it is gone.
            Event::Delete(Read::Not(..)) => events = begin(),
            Event::InitApply(Read::Not(meta, error)) | Event::Apply(Read::Not(meta, error)) => {
                warn!(%what, namespace = meta.namespace, name = meta.name, %error, "an object cannot be read, and is left out");
            }
        }
    }
}

/// An object, or which one could not be read and why.
#[derive(Clone, Debug)]
enum Read<K> {
    Whole(K),
    Not(Box<ObjectMeta>, String),
}

impl<'de, K: Resource + DeserializeOwned> Deserialize<'de> for Read<K> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = <&RawValue>::deserialize(deserializer)?.get();
        serde_json::from_str(&if K::metadata_api() { text.into() } else { without_managers(text) })
            .map(Self::Whole)
            .or_else(|error| Ok(Self::Not(named(text).map_err(D::Error::custom)?, error.to_string())))
    }
}

/// An object's text without its managed fields, which are half of it and would take longer to read than the rest.
fn without_managers(text: &str) -> Cow<'_, str> {
    let Some(managers) = part(text.as_bytes(), "metadata.managedFields") else { return text.into() };
    let (before, rest) = text.split_at(managers.as_ptr().addr() - text.as_ptr().addr());
    [before, "null", &rest[managers.len()..]].concat().into()
}

/// As much as a watch needs to go on behind an object.
fn named(text: &str) -> Result<Box<ObjectMeta>, serde_json::Error> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Names {
        namespace: Option<String>,
        name: Option<String>,
        resource_version: Option<String>,
    }
    #[derive(Deserialize)]
    struct Named {
        metadata: Names,
    }
    let Names { namespace, name, resource_version } = serde_json::from_str::<Named>(text)?.metadata;
    Ok(Box::new(ObjectMeta { namespace, name, resource_version, ..ObjectMeta::default() }))
}

/// Known by the path of its list alone.
impl<K: Resource> Resource for Read<K> {
    type DynamicType = String;
    type Scope = DynamicResourceScope;

    fn url_path(path: &String, _namespace: Option<&str>) -> String {
        path.clone()
    }

    fn kind(path: &String) -> Cow<'_, str> {
        path.into()
    }

    fn group(path: &String) -> Cow<'_, str> {
        path.into()
    }

    fn version(path: &String) -> Cow<'_, str> {
        path.into()
    }

    fn plural(path: &String) -> Cow<'_, str> {
        path.into()
    }

    fn metadata_api() -> bool {
        K::metadata_api()
    }

    fn meta(&self) -> &ObjectMeta {
        match self {
            Self::Whole(object) => object.meta(),
            Self::Not(meta, _) => meta,
        }
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        match self {
            Self::Whole(object) => object.meta_mut(),
            Self::Not(meta, _) => meta,
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use k8s_openapi::api::core::v1::ConfigMap;
    use kube::ResourceExt;
    use kube::client::Body;
    use serde_json::json;

    #[test]
    fn only_an_objects_own_managed_fields_are_left_out() {
        let object = |managers| json!({"data": {"managedFields": "é"}, "metadata": {"managedFields": managers, "name": "a"}}).to_string();
        assert_eq!(without_managers(&object(json!([{"manager": "]"}]))), object(json!(null)));
        assert_eq!(without_managers("{}"), "{}");
    }

    #[tokio::test(start_paused = true)]
    async fn pauses_grow_only_while_nothing_succeeds() {
        // A failure (x), the beginning of a list (i), an object (o), a failure after a quiet while (q), a list that takes as long to fail (s); and all pauses together.
        let scripts = [("xxx", 1400), ("ixixix", 1400), ("xxox", 800), ("qqq", 600), ("xxqx", 1200), ("isisis", 1400), ("xxxxxxx", 16_200)];
        for (script, millis) in scripts {
            let events = stream::iter(script.chars()).then(async |step| match step {
                'i' => Ok(Event::Init),
                'o' => Ok(Event::Apply(())),
                's' => {
                    tokio::time::sleep(LASTED).await;
                    Err(watcher::Error::InitialListFailed(kube::Error::LinesCodecMaxLineLengthExceeded))
                }
                _ => {
                    tokio::time::sleep(LASTED * u32::from(step == 'q')).await;
                    Err(watcher::Error::NoResourceVersion)
                }
            });
            let begun = Instant::now();
            assert_eq!(retrying("things", events.boxed()).count().await, script.matches(['i', 'o']).count());
            let quiet: Duration = script.matches(['q', 's']).map(|_| LASTED).sum();
            assert_eq!(begun.elapsed(), quiet + Duration::from_millis(millis), "{script}");
        }
    }

    #[tokio::test]
    async fn who_cannot_be_read_holds_up_no_others() {
        let server = tower::service_fn(async |request: http::Request<Body>| {
            assert_eq!(request.uri().path(), "/api/v1/namespaces/n/configmaps");
            let maps = |last| {
                [
                    json!({"metadata": {"name": "bad", "resourceVersion": "1"}, "data": 1}),
                    json!({"metadata": {"name": last, "resourceVersion": "2"}}),
                ]
            };
            let text = match request.uri().query().unwrap().contains("watch") {
                false => json!({"metadata": {"resourceVersion": "2"}, "items": maps("listed")}).to_string(),
                true => {
                    let [bad, good] = maps("watched");
                    [("ADDED", &bad), ("ADDED", &good), ("DELETED", &bad)]
                        .map(|(kind, map)| format!("{}\n", json!({"type": kind, "object": map})))
                        .concat()
                }
            };
            Ok::<_, std::convert::Infallible>(http::Response::new(Body::from(text.into_bytes())))
        });
        let (api, done, mut seen) =
            (Api::<ConfigMap>::default_namespaced(crate::in_process(server, "n")), CancellationToken::new(), Vec::new());
        let following = follow(api, watcher::Config::default(), done.clone(), |event| {
            if let Event::InitApply(map) | Event::Apply(map) = event {
                seen.push(map.name_any());
            }
            if seen.len() >= 3 {
                done.cancel();
            }
        });
        tokio::time::timeout(Duration::from_secs(20), following).await.unwrap();
        assert_eq!(seen[..3], ["listed", "watched", "listed"]);
    }

    #[tokio::test(start_paused = true)]
    async fn who_panics_is_told_everything_again() {
        let list = json!({"metadata": {"resourceVersion": "1"}, "items": [{"metadata": {"name": "a"}}]}).to_string();
        let server = tower::service_fn(move |_| {
            std::future::ready(Ok::<_, std::convert::Infallible>(http::Response::new(Body::from(list.clone().into_bytes()))))
        });
        let (api, done, mut seen) = (Api::<ConfigMap>::all(crate::in_process(server, "n")), CancellationToken::new(), 0);
        follow(api, watcher::Config::default(), done.clone(), |event| match event {
            Event::InitApply(_) => {
                seen += 1;
                assert!(seen > 1, "on purpose");
            }
            Event::InitDone => done.cancel(),
            _ => {}
        })
        .await;
        assert_eq!(seen, 2);
    }
}
