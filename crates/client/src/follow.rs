//! A list and a watch of one kind that go on whatever fails.

use std::fmt::Debug;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use kube::runtime::watcher::{self, Event, watcher};
use kube::{Api, Resource};
use serde::de::DeserializeOwned;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

/// First pause after a failed list or watch.
const RETRY_FIRST_MS: u64 = 100;
/// Longest pause between two tries.
const RETRY_MAX_MS: u64 = 5_000;

/// Hands `take` all objects and then their changes, until `shutdown`; and all objects again whenever changes have been missed. It runs on the watching
/// task, and must not wait. Who wants to look objects up takes a [`Shared`](crate::Shared).
pub async fn follow<K>(api: Api<K>, config: watcher::Config, shutdown: CancellationToken, mut take: impl FnMut(Event<K>))
where
    K: Resource + Clone + DeserializeOwned + Debug + Send + 'static,
{
    let what = api.resource_url().to_owned();
    let mut events = watcher(api, config).boxed();
    let following = async {
        let mut failures = 0_u32;
        loop {
            match events.try_next().await {
                Ok(None) => return,
                Ok(Some(event)) => {
                    if failures > 0 {
                        debug!(%what, failures, "watch recovered");
                    }
                    failures = 0;
                    take(event);
                }
                Err(error) => {
                    failures += 1;
                    if failures == 3 {
                        warn!(%what, %error, "cannot watch; retrying");
                    } else {
                        debug!(%what, %error, failures, "watch failed; retrying");
                    }
                    tokio::time::sleep(Duration::from_millis((RETRY_FIRST_MS << failures.min(10)).min(RETRY_MAX_MS))).await;
                }
            }
        }
    };
    shutdown.run_until_cancelled(following).await;
}
