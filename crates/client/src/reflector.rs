//! The reflector: lists and watches one resource, and retries after every failure.

use std::borrow::Cow;
use std::fmt::Debug;
use std::marker::PhantomData;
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
use tracing::{debug, info, warn};
use tricorn_net::Backoff;

use crate::decode::{Decoder, Whole};
use crate::{catch_panic, is_unavailable};

/// The maximum is short because servers refuse watches during an election, and no change is seen until the next attempt.
const WATCH_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
/// A watch that stayed open this long counts as a success, even without events. Timing out on seven servers takes less.
const MIN_HEALTHY_WATCH: Duration = Duration::from_secs(30);
/// Consecutive failures after which a watch logs a warning.
const FAILURES_BEFORE_WARNING: u32 = 3;

/// Removes the errors from the `events` of a watcher of `resource`, and backs off after each. The stream is cancel-safe.
pub fn retry_watch<K: Send + 'static>(
    resource: &str,
    events: BoxStream<'static, watcher::Result<Event<K>>>,
) -> BoxStream<'static, Event<K>> {
    stream::unfold((resource.to_owned(), events, 0_u32, false), |(resource, mut events, mut failures, mut warned)| async move {
        loop {
            let started = Instant::now();
            let error = match events.next().await? {
                // Every list attempt starts with this event, so it is no success yet.
                Ok(Event::Init) => return Some((Event::Init, (resource, events, failures, warned))),
                Ok(event) => {
                    if warned {
                        info!(%resource, "watch recovered");
                    }
                    return Some((event, (resource, events, 0, false)));
                }
                Err(error) => error,
            };
            let was_healthy = started.elapsed() >= MIN_HEALTHY_WATCH && !matches!(error, watcher::Error::InitialListFailed(_));
            failures = if was_healthy { 1 } else { failures.saturating_add(1) };
            if !warned && failures >= FAILURES_BEFORE_WARNING && !is_outage(&error) {
                warned = true;
                warn!(%resource, %error, "watch failed; retrying");
            } else {
                debug!(%resource, %error, failures, "watch failed; retrying");
            }
            tokio::time::sleep(WATCH_BACKOFF.delay(failures)).await;
        }
    })
    .fuse()
    .boxed()
}

/// Whether the watch failed because the API is unavailable, which the client logs once for all watches.
fn is_outage(error: &watcher::Error) -> bool {
    use watcher::Error::{InitialListFailed, WatchError, WatchFailed, WatchStartFailed};
    match error {
        InitialListFailed(error) | WatchStartFailed(error) | WatchFailed(error) => is_unavailable(error),
        WatchError(status) => matches!(status.code, 503 | 504),
        _ => false,
    }
}

/// Passes all objects and then their changes to `handler`, until `shutdown`. It lists again whenever changes may have been missed, as after
/// a panic. `handler` runs on the watch's task and must not block. To look objects up, use an [`Informer`](crate::Informer).
///
/// Managed fields are removed from full objects. A metadata-only `K` chooses its fields itself.
///
/// An object that cannot be decoded is skipped with a warning, so that one bad object does not block all others.
pub async fn reflect<K>(api: Api<K>, config: watcher::Config, shutdown: CancellationToken, handler: impl FnMut(Event<K>))
where
    K: Resource + Clone + DeserializeOwned + Debug + Send + 'static,
{
    reflect_with::<K, Whole>(api, config, shutdown, handler).await;
}

/// Like [`reflect`], with the decoder `D`.
pub(crate) async fn reflect_with<K, D>(api: Api<K>, config: watcher::Config, shutdown: CancellationToken, mut handler: impl FnMut(Event<K>))
where
    K: Resource + Clone + Debug + Send + 'static,
    D: Decoder<K>,
{
    let path = api.resource_url().to_owned();
    let api = Api::<Decoded<K, D>>::all_with(api.into_client(), &path);
    let reflecting = async {
        while catch_panic(&path, list_and_watch(&path, &api, &config, &mut handler)).await.is_none() {
            tokio::time::sleep(WATCH_BACKOFF.delay(u32::MAX)).await;
        }
    };
    shutdown.run_until_cancelled(reflecting).await;
}

async fn list_and_watch<K, D>(path: &str, api: &Api<Decoded<K, D>>, config: &watcher::Config, handler: &mut impl FnMut(Event<K>))
where
    K: Resource + Clone + Debug + Send + 'static,
    D: Decoder<K>,
{
    let start_watch = || retry_watch(path, watcher(api.clone(), config.clone()).boxed());
    let mut events = start_watch();
    while let Some(event) = events.next().await {
        match event {
            Event::Init => handler(Event::Init),
            Event::InitDone => handler(Event::InitDone),
            Event::InitApply(Decoded::Valid(object)) => handler(Event::InitApply(object)),
            Event::Apply(Decoded::Valid(object)) => handler(Event::Apply(object)),
            Event::Delete(Decoded::Valid(object)) => handler(Event::Delete(object)),
            // An earlier version of it may be cached, and only a new list can remove that.
            Event::Delete(Decoded::Invalid(..)) => events = start_watch(),
            Event::InitApply(Decoded::Invalid(meta, error, _)) | Event::Apply(Decoded::Invalid(meta, error, _)) => {
                warn!(resource = %path, namespace = meta.namespace, name = meta.name, %error, "skipping an object that cannot be decoded");
            }
        }
    }
}

/// A decoded object, or the identity of one that failed to decode and the error.
#[derive(Clone, Debug)]
enum Decoded<K, D> {
    Valid(K),
    Invalid(Box<ObjectMeta>, String, PhantomData<fn() -> D>),
}

impl<'de, K, D: Decoder<K>> Deserialize<'de> for Decoded<K, D> {
    fn deserialize<T: Deserializer<'de>>(deserializer: T) -> Result<Self, T::Error> {
        let text = <&RawValue>::deserialize(deserializer)?.get();
        D::decode(text)
            .map(Self::Valid)
            .or_else(|error| Ok(Self::Invalid(decode_identity(text).map_err(T::Error::custom)?, error.to_string(), PhantomData)))
    }
}

/// Decodes only the name and resource version, which the watch needs to continue past an object.
fn decode_identity(text: &str) -> Result<Box<ObjectMeta>, serde_json::Error> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Identity {
        namespace: Option<String>,
        name: Option<String>,
        resource_version: Option<String>,
    }
    #[derive(Deserialize)]
    struct Object {
        metadata: Identity,
    }
    let Identity { namespace, name, resource_version } = serde_json::from_str::<Object>(text)?.metadata;
    Ok(Box::new(ObjectMeta { namespace, name, resource_version, ..ObjectMeta::default() }))
}

/// The dynamic type is the URL path of the list, which is all that a watch needs.
impl<K: Resource, D> Resource for Decoded<K, D> {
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
            Self::Valid(object) => object.meta(),
            Self::Invalid(meta, ..) => meta,
        }
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        match self {
            Self::Valid(object) => object.meta_mut(),
            Self::Invalid(meta, ..) => meta,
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

    #[tokio::test(start_paused = true)]
    async fn backoff_grows_only_while_nothing_succeeds() {
        // Steps: a failure (x), the start of a list (i), an object (o), a failure after a long watch (q), a slow failed list (s).
        // The number is the total back-off in milliseconds.
        let scripts = [("xxx", 1400), ("ixixix", 1400), ("xxox", 800), ("qqq", 600), ("xxqx", 1200), ("isisis", 1400), ("xxxxxxx", 16_200)];
        for (script, millis) in scripts {
            let events = stream::iter(script.chars()).then(async |step| match step {
                'i' => Ok(Event::Init),
                'o' => Ok(Event::Apply(())),
                's' => {
                    tokio::time::sleep(MIN_HEALTHY_WATCH).await;
                    Err(watcher::Error::InitialListFailed(kube::Error::LinesCodecMaxLineLengthExceeded))
                }
                _ => {
                    tokio::time::sleep(MIN_HEALTHY_WATCH * u32::from(step == 'q')).await;
                    Err(watcher::Error::NoResourceVersion)
                }
            });
            let started = Instant::now();
            assert_eq!(retry_watch("things", events.boxed()).count().await, script.matches(['i', 'o']).count());
            let quiet: Duration = script.matches(['q', 's']).map(|_| MIN_HEALTHY_WATCH).sum();
            assert_eq!(started.elapsed(), quiet + Duration::from_millis(millis), "{script}");
        }
    }

    #[tokio::test]
    async fn an_undecodable_object_does_not_block_others() {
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
        let reflecting = reflect(api, watcher::Config::default(), done.clone(), |event| {
            if let Event::InitApply(map) | Event::Apply(map) = event {
                seen.push(map.name_any());
            }
            if seen.len() >= 3 {
                done.cancel();
            }
        });
        tokio::time::timeout(Duration::from_secs(20), reflecting).await.unwrap();
        assert_eq!(seen[..3], ["listed", "watched", "listed"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_panic_in_the_handler_causes_a_new_list() {
        let list = json!({"metadata": {"resourceVersion": "1"}, "items": [{"metadata": {"name": "a"}}]}).to_string();
        let server = tower::service_fn(move |_| {
            std::future::ready(Ok::<_, std::convert::Infallible>(http::Response::new(Body::from(list.clone().into_bytes()))))
        });
        let (api, done, mut seen) = (Api::<ConfigMap>::all(crate::in_process(server, "n")), CancellationToken::new(), 0);
        reflect(api, watcher::Config::default(), done.clone(), |event| match event {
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
