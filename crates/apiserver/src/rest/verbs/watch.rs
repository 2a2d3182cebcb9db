//! The `watch` verb.

mod conversion;
mod events;

use super::list::convert_and_select;
use crate::codec::media::{Encoding, Format};
use crate::codec::respond;
use crate::context::RequestContext;
use crate::handlers::ResourceHandler;
use crate::http::{HandlerResult, websocket};
use crate::rest::options::ListParameters;
use crate::rest::selectors::{self, Selection};
use arc_swap::ArcSwap;
use axum::body::Body;
use axum::extract::ws::Message;
use bytes::Bytes;
use conversion::EventConverter;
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

/// A watch without `timeoutSeconds` ends at a random time between this and twice this, so that watches do not all end at once.
const MIN_WATCH_TIMEOUT: Duration = Duration::from_mins(30);
/// How often an idle watch gets a bookmark.
const BOOKMARK_INTERVAL: Duration = Duration::from_secs(30);
/// How many initial events are encoded into one chunk.
const INITIAL_EVENTS_PER_CHUNK: usize = 128;
/// Watches survive this long without a leader, which is longer than any election.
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
            if store.leadership().wait_for(|now| now.is_receiving_updates()).await.is_err() {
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
    let format = respond::watch_format(context, handler)?;
    let body = body(watches, context, handler, &parameters, format).await?;
    if !websocket::is_requested(&context.headers) {
        let response = streamed(format.encoding.stream_media().unwrap_or_default(), body);
        return Ok(if parameters.initial_events == Some(true) { respond::compress_watch(context, response) } else { response });
    }
    // The subprotocol has no meaning here, but a client that offers one expects it echoed.
    let protocol = websocket::offered(&context.headers).next();
    let message: fn(Bytes) -> Message = match format.encoding {
        Encoding::Json | Encoding::Yaml => |event| Message::text(&*String::from_utf8_lossy(&event)),
        // Strip the length prefix, since a message has its own.
        Encoding::Protobuf => |event| Message::Binary(event.slice(size_of::<u32>().min(event.len())..)),
        Encoding::Cbor => Message::Binary,
    };
    websocket::respond(&watches.stop, request, protocol, body, message).await
}

/// Starts the watch. For a WebSocket, each chunk of the body is one event.
async fn body(
    watches: &Watches,
    context: &RequestContext,
    handler: &Arc<ResourceHandler>,
    parameters: &ListParameters,
    format: Format,
) -> Result<Body, Status> {
    let events = EventEncoder::new(handler.clone(), format);
    let Selection { stored: predicate, converted } = selectors::selection(context, handler)?;
    let stop = watches.watching.load().child_token();
    if stop.is_cancelled() {
        return Err(cannot_watch());
    }
    let info = &context.info;
    let namespace = Some(info.namespace.as_str()).filter(|namespace| handler.namespaced && !namespace.is_empty());
    // Without a revision, or with revision 0, a watch starts with the existing objects.
    let listed = parameters.initial_events.unwrap_or(parameters.version.revision().is_none());
    let ends = listed && parameters.bookmarks;
    let started = if listed {
        watches.registry.watch_list(&handler.stored, namespace, parameters.version, predicate).await
    } else {
        let watch = watches.registry.watch(&handler.stored, namespace, parameters.version, predicate).await;
        watch.map(|watch| (Vec::new(), parameters.version.revision().unwrap_or(0), watch))
    };
    let (mut initial, revision, watch) = match started {
        // Upstream reports a revision that is too old or too new as an event, and some clients relist only when they see it there.
        Err(err) if err.code() == 410 || (err.code() == 504 && parameters.initial_events == Some(true)) => {
            let mut out = Vec::new();
            events.error(&err, &mut out);
            return Ok(Body::from(out));
        }
        started => started?,
    };
    let converter = handler.has_conversion_webhook().then(|| EventConverter { handler: handler.clone(), predicate: converted });
    if let Some(EventConverter { predicate, .. }) = &converter {
        let converting = Box::pin(convert_and_select(handler, initial, predicate, 0));
        initial = stop.run_until_cancelled(converting).await.ok_or_else(cannot_watch)??;
    }
    let timeout = parameters
        .timeout_seconds
        .map_or_else(|| MIN_WATCH_TIMEOUT + MIN_WATCH_TIMEOUT.mul_f64(rand::rng().random::<f64>()), Duration::from_secs);
    let mut ticks = tokio::time::interval_at(Instant::now() + BOOKMARK_INTERVAL, BOOKMARK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let watch_stream = WatchStream {
        watch,
        converter,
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
    // Boxed, because the state is moved into and out of the future for each chunk.
    let parts = stream::unfold(Box::new(watch_stream), |mut watch_stream| async move {
        let bytes = watch_stream.next().await?;
        Some((Ok::<Bytes, Infallible>(bytes), watch_stream))
    });
    Ok(Body::from_stream(parts))
}

fn cannot_watch() -> Status {
    Status::service_unavailable("cannot watch: this server has no leader, is stalled or is shutting down; watch at another server")
}

fn streamed(media: &'static str, events: Body) -> Response<Body> {
    let mut response = Response::new(events);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(media));
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
    response
}

/// The next thing to send to a watcher.
enum WatchUpdate {
    /// Objects that existed when the watch started.
    Initial(Vec<Arc<Object>>),
    /// A batch of changes.
    Batch(Arc<Batch>),
    /// A single change, for WebSockets.
    Event(WatchEvent),
    /// The revision that the watch has reached.
    Bookmark { revision: i64, initial_end: bool },
    /// The error that ends the watch.
    Error(Status),
}

/// The state of an open watch.
struct WatchStream {
    watch: Watch,
    /// Set if the resource has a conversion webhook.
    converter: Option<EventConverter>,
    events: EventEncoder,
    initial: VecDeque<Arc<Object>>,
    /// For WebSockets, which get one event at a time: the rest of the last batch.
    one_by_one: Option<VecDeque<WatchEvent>>,
    end_of_initial: Option<i64>,
    bookmarks: bool,
    /// The revision of the last event or bookmark.
    last_sent_revision: i64,
    // Both futures live as long as the watch, instead of being recreated for each event.
    deadline: Pin<Box<Sleep>>,
    stop: Pin<Box<WaitForCancellationFutureOwned>>,
    /// Ends the watch of a custom resource when its CRD changes. The old schema would prune fields from newer objects, and a client that
    /// wrote one back would lose them.
    retirement: Option<tokio::sync::watch::Receiver<i64>>,
    ticks: Interval,
    ended: bool,
}

impl WatchStream {
    /// The next encoded events, or `None` when the watch has ended.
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
            // The events encoded so far are still valid. The error follows them.
            self.ended = true;
            self.events.error(&err, &mut out);
        }
        Some(out.into())
    }

    /// Waits for the next update. Returns `None` when the watch has ended.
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
                && (self.watch.wait_for_cache(last).await.is_err() || self.watch.delivered_revision() >= last)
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
                        if let Some(converter) = &self.converter {
                            // The watch ends with the error, so no later event or bookmark takes the client past the events it missed.
                            batch = tokio::select! {
                                converted = Box::pin(converter.convert(batch)) => match converted {
                                    Ok(converted) => converted,
                                    Err(err) => return Some(WatchUpdate::Error(err)),
                                },
                                () = self.stop.as_mut() => return None,
                            };
                        }
                        if let Some(last) = batch.events.last() {
                            // The watch may be past this revision, which the next bookmark reports.
                            self.last_sent_revision = last.object.revision();
                            let Some(left) = &mut self.one_by_one else { return Some(WatchUpdate::Batch(batch)) };
                            left.extend(batch.events.iter().cloned());
                        }
                    }
                    Err(err) => return Some(WatchUpdate::Error(err)),
                },
                _ = self.ticks.tick() => {
                    // The progress notification serves the next tick. This one reports the revision known so far.
                    self.watch.request_progress();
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

    /// The last revision that this watch may send, once its CRD has changed.
    fn last_revision(&self) -> Option<i64> {
        self.retirement.as_ref().map(|retirement| *retirement.borrow()).filter(|last| *last > 0)
    }

    /// A bookmark, if the client accepts them and the revision has advanced.
    fn bookmark(&mut self) -> Option<WatchUpdate> {
        let revision = self.watch.delivered_revision();
        let has_advanced = self.bookmarks && revision > self.last_sent_revision;
        self.last_sent_revision = revision;
        has_advanced.then_some(WatchUpdate::Bookmark { revision, initial_end: false })
    }
}

#[cfg(test)]
mod tests;
