//! Records every change of the observed kinds. Each kind is listed once. Its watch then resumes where it left off, on one server after
//! another, and never lists again: that would hide changes.

use super::session::{RETRY_DELAY, RETRY_TIMEOUT};
use crate::check::control_plane::{CHANGE, Change, END, End, GAP, Kind, Object, State};
use crate::history::{Process, Recorder};
use crate::target::{ApiClient, Failure, within};
use anyhow::anyhow;
use futures::StreamExt;
use kube::api::WatchEvent;
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::Value;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// A server ends each watch after this long, with a bookmark that says how far it has come.
const WATCH_SECONDS: u64 = 4;
/// A server that has not ended the watch by now is paused or cut off.
const WATCH_TIMEOUT: Duration = Duration::from_secs(WATCH_SECONDS + 2);
const PROCESS: Process = Process::Client(1_000_000);

pub(super) struct Observer {
    servers: Vec<ApiClient>,
    recorder: Recorder,
    progress: Mutex<Progress>,
}

#[derive(Default)]
struct Progress {
    view: State,
    /// The revision up to which each kind's changes are recorded.
    revisions: BTreeMap<Kind, i64>,
    has_gap: bool,
}

fn get(path: &str) -> kube::Result<http::Request<Vec<u8>>> {
    http::Request::get(path).body(Vec::new()).map_err(kube::Error::HttpError)
}

/// Lists all kinds at one recent revision.
async fn list(server: &ApiClient) -> Result<(i64, State), Failure> {
    let (revision, mut state) = (server.list().await?.0, State::default());
    for kind in Kind::ALL {
        let path = format!("{}?resourceVersion={revision}&resourceVersionMatch=Exact", kind.path(""));
        let mut list: Value = within(async { server.client.request(get(&path)?).await }).await?;
        for item in list["items"].as_array_mut().into_iter().flatten() {
            let object = Object::from_api(kind, item.take()).map_err(|error| Failure::Definite(format!("read a {kind:?}: {error}")))?;
            state.apply(&Arc::new(object), false);
        }
    }
    Ok((revision, state))
}

impl Observer {
    /// Records the objects that exist, and starts the watches. They end when the returned set is dropped.
    pub(super) async fn start(servers: Vec<ApiClient>, recorder: Recorder) -> anyhow::Result<(Arc<Self>, JoinSet<()>)> {
        let this = Arc::new(Self { servers, recorder, progress: Mutex::default() });
        let (revision, state) = this.list().await.map_err(|failure| anyhow!("list the initial objects: {failure}"))?;
        state.all().for_each(|object| this.record_change(object.clone(), false));
        this.progress.lock().revisions = Kind::ALL.map(|kind| (kind, revision)).into();
        let watches = Kind::ALL.into_iter().map(|kind| this.clone().follow(kind)).collect();
        Ok((this, watches))
    }

    /// The objects as last seen.
    pub(super) fn view(&self) -> State {
        self.progress.lock().view.clone()
    }

    pub(super) fn has_gap(&self) -> bool {
        self.progress.lock().has_gap
    }

    pub(super) fn report_gap(&self, why: &str) {
        self.record(GAP, &why).has_gap = true;
    }

    /// Lists all kinds at one recent revision, from any server.
    pub(super) async fn list(&self) -> Result<(i64, State), Failure> {
        let (deadline, mut turn) = (Instant::now() + RETRY_TIMEOUT, 0);
        loop {
            match list(&self.servers[turn % self.servers.len()]).await {
                Err(_) if Instant::now() < deadline => tokio::time::sleep(RETRY_DELAY).await,
                result => return result,
            }
            turn += 1;
        }
    }

    /// Waits until every watch has passed `revision`, and records `state` as the final one.
    pub(super) async fn end(&self, revision: i64, state: &State) {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        let lagging = || self.progress.lock().revisions.iter().find(|(_, reached)| **reached < revision).map(|(kind, _)| *kind);
        while let Some(kind) = lagging() {
            if Instant::now() > deadline {
                return self.report_gap(&format!("the watch of {kind:?} did not reach revision {revision}"));
            }
            // The cache of a quiet kind, and so its bookmarks, may advance only for a linearizable read.
            for server in &self.servers {
                for kind in Kind::ALL {
                    if self.revision(kind) < revision {
                        let path = format!("{}?fieldSelector=metadata.name%3Dnone", kind.path(""));
                        let _ignored = within(async { server.client.request_text(get(&path)?).await }).await;
                    }
                }
            }
            tokio::time::sleep(Duration::from_secs(WATCH_SECONDS / 2)).await;
        }
        drop(self.record(END, &End { revision, objects: state.revisions() }));
    }

    /// Records an entry under the lock, so that the observer is one process.
    fn record(&self, f: &str, value: &impl Serialize) -> parking_lot::MutexGuard<'_, Progress> {
        let progress = self.progress.lock();
        self.recorder.invoke(PROCESS, None, f, value).ok(&());
        progress
    }

    fn record_change(&self, object: Object, removed: bool) {
        let change = Change { removed, object };
        let mut progress = self.record(CHANGE, &change);
        progress.revisions.insert(change.object.kind, change.object.revision());
        progress.view.apply(&Arc::new(change.object), removed);
    }

    fn revision(&self, kind: Kind) -> i64 {
        self.progress.lock().revisions.get(&kind).copied().unwrap_or(0)
    }

    async fn follow(self: Arc<Self>, kind: Kind) {
        for turn in kind as usize.. {
            match tokio::time::timeout(WATCH_TIMEOUT, self.watch(&self.servers[turn % self.servers.len()], kind)).await {
                Ok(Err(kube::Error::Api(status))) if status.code == 410 => {
                    return self.report_gap(&format!("the watch of {kind:?} cannot resume: {}", status.message));
                }
                _ => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }

    async fn watch(&self, server: &ApiClient, kind: Kind) -> kube::Result<()> {
        let query = format!("watch=true&allowWatchBookmarks=true&timeoutSeconds={WATCH_SECONDS}&resourceVersion={}", self.revision(kind));
        let mut events = server.client.request_events::<Value>(get(&format!("{}?{query}", kind.path("")))?).await?.boxed();
        while let Some(event) = events.next().await {
            let (served, removed) = match event? {
                WatchEvent::Added(served) | WatchEvent::Modified(served) => (served, false),
                WatchEvent::Deleted(served) => (served, true),
                WatchEvent::Bookmark(bookmark) => {
                    let revision = self.revision(kind).max(bookmark.metadata.resource_version.parse().unwrap_or(0));
                    self.progress.lock().revisions.insert(kind, revision);
                    continue;
                }
                WatchEvent::Error(status) => return Err(kube::Error::Api(status)),
            };
            let object = Object::from_api(kind, served).map_err(kube::Error::SerdeError)?;
            if object.revision() <= self.revision(kind) {
                self.report_gap(&format!("{object} came at revision {}, after revision {}", object.revision(), self.revision(kind)));
            }
            self.record_change(object, removed);
        }
        Ok(())
    }
}
