//! Watching: a stream of events.

mod events;

use crate::codec::media::{Encoding, Format};
use crate::codec::respond;
use crate::context::RequestContext;
use crate::handlers::ResourceHandler;
use crate::http::{HandlerResult, websocket};
use crate::rest::options::ListParameters;
use crate::rest::selectors;
use arc_swap::ArcSwap;
use axum::body::Body;
use axum::extract::ws::Message;
use bytes::Bytes;
use events::EventEncoder;
use futures::future::OptionFuture;
use futures::stream;
use http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderValue};
use http::{Request, Response};
use rand::RngExt;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, Interval, MissedTickBehavior, Sleep};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tricorn_meta::Status;
use tricorn_registry::{Batch, Object, Registry, Watch, WatchEvent};

/// A watch without a timeout of its own ends after this long, or up to twice as long: so that watches do not all end at once.
const MIN_WATCH_TIMEOUT: Duration = Duration::from_mins(30);
/// An idle watch is told this often how far the store has come.
const BOOKMARK_INTERVAL: Duration = Duration::from_secs(30);
/// This many objects of an initial list are written at once.
const INITIAL_EVENTS_PER_CHUNK: usize = 128;
/// Watches outlast so long a time without a leader: longer than any election.
const NO_LEADER_GRACE: Duration = Duration::from_secs(3);

/// The source of all watches, and the means to end them.
pub(crate) struct Watches {
    registry: Registry,
    /// Cancelled at shutdown.
    stop: CancellationToken,
    /// A child of `stop` that is also cancelled while this server is cut off from the leader.
    watching: ArcSwap<CancellationToken>,
}

impl Watches {
    pub(crate) fn new(registry: Registry, stop: CancellationToken) -> Self {
        Self { registry, watching: ArcSwap::from_pointee(stop.child_token()), stop }
    }

    /// Ends all watches, and rejects new ones, while this server has no leader or its disk is stalled.
    /// Such a server sees no changes, and its clients would conclude that there are none.
    pub(crate) async fn end_while_cut_off(self: Arc<Self>) {
        let store = self.registry.store();
        loop {
            store.leader_lost(NO_LEADER_GRACE).await;
            self.watching.load().cancel();
            if store.leadership().wait_for(|now| now.is_in_touch()).await.is_err() {
                return;
            }
            self.watching.store(Arc::new(self.stop.child_token()));
        }
    }
}

pub(crate) async fn serve(
    watches: &Watches,
    context: &RequestContext,
    handler: &Arc<ResourceHandler>,
    request: Request<Body>,
) -> HandlerResult {
    let parameters = ListParameters::parse(&context.query, true)?;
    let form = respond::watch_form(context, handler)?;
    let body = body(watches, context, handler, &parameters, form).await?;
    if !websocket::is_requested(&context.headers) {
        return Ok(streamed(form.encoding.stream_media().unwrap_or_default(), body));
    }
    // A protocol means nothing here, but who has named one wants to hear it again.
    let protocol = websocket::offered(&context.headers).next();
    let message: fn(Bytes) -> Message = match form.encoding {
        Encoding::Json | Encoding::Yaml => |event| Message::text(&*String::from_utf8_lossy(&event)),
        // Without its length: a message has its own.
        Encoding::Protobuf => |event| Message::Binary(event.slice(size_of::<u32>().min(event.len())..)),
        Encoding::Cbor => Message::Binary,
    };
    websocket::respond(&watches.stop, request, protocol, body, message).await
}

/// Begins the watch. For a WebSocket, each piece of the body is one event.
async fn body(
    watches: &Watches,
    context: &RequestContext,
    handler: &Arc<ResourceHandler>,
    parameters: &ListParameters,
    form: Format,
) -> Result<Body, Status> {
    let events = EventEncoder::new(handler.clone(), form);
    let predicate = selectors::predicate(context, handler)?;
    let stop = watches.watching.load().child_token();
    if stop.is_cancelled() {
        return Err(Status::service_unavailable(
            "this server has no leader, is stalled or is shutting down, and hears of no change: watch at another",
        ));
    }
    let info = &context.info;
    let namespace = Some(info.namespace.as_str()).filter(|namespace| handler.namespaced && !namespace.is_empty());
    // Without a revision, or from revision 0, a watch begins with what is there.
    let listed = parameters.initial_events.unwrap_or(parameters.version.revision().is_none());
    let ends = listed && parameters.bookmarks;
    let started = if listed {
        watches.registry.watch_list(&handler.stored, namespace, parameters.version, predicate).await
    } else {
        let watch = watches.registry.watch(&handler.stored, namespace, parameters.version, predicate).await;
        watch.map(|watch| (Vec::new(), parameters.version.revision().unwrap_or(0), watch))
    };
    let (initial, revision, watch) = match started {
        // Upstream tells in the stream that a revision is too old or too new: some clients begin anew only when they see it there.
        Err(err) if err.code() == 410 || (err.code() == 504 && parameters.initial_events == Some(true)) => {
            let mut out = Vec::new();
            events.error(&err, &mut out);
            return Ok(Body::from(out));
        }
        started => started?,
    };
    let timeout = parameters
        .timeout_seconds
        .map_or_else(|| MIN_WATCH_TIMEOUT + MIN_WATCH_TIMEOUT.mul_f64(rand::rng().random::<f64>()), Duration::from_secs);
    let mut ticks = tokio::time::interval_at(Instant::now() + BOOKMARK_INTERVAL, BOOKMARK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let watch_stream = WatchStream {
        watch,
        events,
        initial: initial.into(),
        one_by_one: websocket::is_requested(&context.headers).then(VecDeque::new),
        end_of_initial: ends.then_some(revision),
        bookmarks: parameters.bookmarks,
        last_sent_revision: revision,
        deadline: Box::pin(tokio::time::sleep(timeout)),
        ticks,
        stop: Box::pin(stop.cancelled_owned()),
        retirement: handler.custom_kind().map(|kind| kind.retirement.subscribe()),
        ended: false,
    };
    // Boxed, since it is moved into the future of each answer and out again.
    let parts = stream::unfold(Box::new(watch_stream), |mut watch_stream| async move {
        let bytes = watch_stream.next().await?;
        Some((Ok::<Bytes, Infallible>(bytes), watch_stream))
    });
    Ok(Body::from_stream(parts))
}

fn streamed(media: &'static str, events: Body) -> Response<Body> {
    let mut response = Response::new(events);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(media));
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
    response
}

/// What a client is told next.
enum WatchUpdate {
    /// Objects that were there when the watch began.
    Initial(Vec<Arc<Object>>),
    /// What has happened since.
    Batch(Arc<Batch>),
    /// One of those.
    Event(WatchEvent),
    /// How far the store has come.
    Bookmark { revision: i64, initial_end: bool },
    /// Why nothing follows.
    Error(Status),
}

/// One watch under way.
struct WatchStream {
    watch: Watch,
    events: EventEncoder,
    initial: VecDeque<Arc<Object>>,
    /// Where events are told one at a time: what is left of the last batch.
    one_by_one: Option<VecDeque<WatchEvent>>,
    end_of_initial: Option<i64>,
    bookmarks: bool,
    /// The revision that the client was told last.
    last_sent_revision: i64,
    // Both are waited for as long as the watch lasts, not begun anew with every event.
    deadline: Pin<Box<Sleep>>,
    stop: Pin<Box<WaitForCancellationFutureOwned>>,
    /// Of a custom kind. By its old schema a newer object would lose fields, and so would the store when the client writes it back.
    retirement: Option<tokio::sync::watch::Receiver<i64>>,
    ticks: Interval,
    ended: bool,
}

impl WatchStream {
    /// The next events as they go over the wire; `None`: the watch is over.
    async fn next(&mut self) -> Option<Bytes> {
        if self.ended {
            return None;
        }
        let next_update = self.next_update().await?;
        if let WatchUpdate::Batch(batch) = &next_update
            && let Some(text) = self.events.shared(batch)
        {
            return Some(text);
        }
        let mut out = Vec::new();
        let written = match next_update {
            WatchUpdate::Initial(objects) => objects.iter().try_for_each(|object| self.events.added(object, &mut out)),
            WatchUpdate::Batch(batch) => batch.events.iter().try_for_each(|event| self.events.event(event, &mut out)),
            WatchUpdate::Event(event) => self.events.event(&event, &mut out),
            WatchUpdate::Bookmark { revision, initial_end } => self.events.bookmark(revision, initial_end, &mut out),
            WatchUpdate::Error(err) => Err(err),
        };
        if let Err(err) = written {
            // What went before is still true, and the client is told why nothing follows.
            self.ended = true;
            self.events.error(&err, &mut out);
        }
        Some(out.into())
    }

    /// Waits for something to tell; `None`: there is no more.
    async fn next_update(&mut self) -> Option<WatchUpdate> {
        if !self.initial.is_empty() {
            let take = if self.one_by_one.is_some() { 1 } else { self.initial.len().min(INITIAL_EVENTS_PER_CHUNK) };
            return Some(WatchUpdate::Initial(self.initial.drain(..take).collect()));
        }
        if let Some(revision) = self.end_of_initial.take() {
            return Some(WatchUpdate::Bookmark { revision, initial_end: true });
        }
        loop {
            if let Some(event) = self.one_by_one.as_mut().and_then(VecDeque::pop_front) {
                return Some(WatchUpdate::Event(event));
            }
            if let Some(last) = self.last_revision()
                && (self.watch.await_cache(last).await.is_err() || self.watch.seen() >= last)
            {
                return None;
            }
            tokio::select! {
                Some(Ok(())) = OptionFuture::from(self.retirement.as_mut().map(|retirement| retirement.changed())) => {}
                batch = self.watch.next_shared() => match batch {
                    Ok(mut batch) => {
                        if let Some(last) = self.last_revision() {
                            let before = batch.events.iter().take_while(|event| event.object.revision() <= last);
                            batch = Arc::new(Batch::new(before.cloned().collect(), last));
                        }
                        if let Some(last) = batch.events.last() {
                            // The store may have come further than the event says.
                            self.last_sent_revision = last.object.revision();
                            let Some(left) = &mut self.one_by_one else { return Some(WatchUpdate::Batch(batch)) };
                            left.extend(batch.events.iter().cloned());
                        }
                    }
                    Err(err) => return Some(WatchUpdate::Error(err)),
                },
                _ = self.ticks.tick() => {
                    // The answer is for the next time; what is known now is told now.
                    self.watch.want_progress();
                    if let Some(bookmark) = self.bookmark() {
                        return Some(bookmark);
                    }
                }
                () = self.deadline.as_mut() => {
                    self.ended = true;
                    return self.bookmark();
                }
                () = self.stop.as_mut() => return None,
            }
        }
    }

    /// The last revision that may be told of, once there is one.
    fn last_revision(&self) -> Option<i64> {
        self.retirement.as_ref().map(|retirement| *retirement.borrow()).filter(|last| *last > 0)
    }

    /// How far the store has come, for a client that wants to know and does not yet.
    fn bookmark(&mut self) -> Option<WatchUpdate> {
        let revision = self.watch.seen();
        let has_advanced = self.bookmarks && revision > self.last_sent_revision;
        self.last_sent_revision = revision;
        has_advanced.then_some(WatchUpdate::Bookmark { revision, initial_end: false })
    }
}

#[cfg(test)]
mod tests;
