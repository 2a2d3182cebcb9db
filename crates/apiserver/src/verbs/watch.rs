//! Watching: a stream of events.

mod events;

use crate::Answer;
use crate::context::Context;
use crate::endpoint::Endpoint;
use crate::media::{Encoding, Form};
use crate::options::ListParameters;
use crate::respond;
use crate::selectors;
use crate::server::Server;
use crate::socket;
use axum::body::Body;
use axum::extract::ws::Message;
use bytes::Bytes;
use events::Events;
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
use tokio_util::sync::WaitForCancellationFutureOwned;
use tricorn_meta::Status;
use tricorn_registry::{Batch, Object, Watch, WatchEvent};

/// A watch without a timeout of its own ends after this long, or up to twice as long: so that watches do not all end at once.
const MIN_WATCH: Duration = Duration::from_mins(30);
/// An idle watch is told this often how far the store has come.
const BOOKMARK_INTERVAL: Duration = Duration::from_secs(30);
/// This many objects of an initial list are written at once.
const INITIAL_CHUNK: usize = 128;
/// Watches outlast so long a time without a leader: longer than any election.
const NO_LEADER_GRACE: Duration = Duration::from_secs(3);

/// A server that is cut off from the others, or whose disk hangs, hears of nothing, and its clients would take that for nothing happening. So its
/// watches end, and none begins until it is in touch again.
pub(crate) async fn end_watches_when_cut_off(server: Arc<Server>) {
    let store = server.registry.store();
    loop {
        store.leader_lost(NO_LEADER_GRACE).await;
        server.watching.load().cancel();
        if store.leadership().wait_for(|now| now.is_in_touch()).await.is_err() {
            return;
        }
        server.watching.store(Arc::new(server.stop.child_token()));
    }
}

pub(crate) async fn serve(server: &Server, context: &Context, endpoint: &Arc<Endpoint>, request: Request<Body>) -> Answer {
    let parameters = ListParameters::parse(&context.query, true)?;
    let form = respond::watch_form(context, endpoint)?;
    let body = body(server, context, endpoint, &parameters, form).await?;
    if !socket::is_wanted(&context.headers) {
        return Ok(streamed(form.encoding.stream_media().unwrap_or_default(), body));
    }
    // A protocol means nothing here, but who has named one wants to hear it again.
    let protocol = socket::offered(&context.headers).next();
    let message: fn(Bytes) -> Message = match form.encoding {
        Encoding::Json | Encoding::Yaml => |event| Message::text(&*String::from_utf8_lossy(&event)),
        // Without its length: a message has its own.
        Encoding::Protobuf => |event| Message::Binary(event.slice(size_of::<u32>().min(event.len())..)),
        Encoding::Cbor => Message::Binary,
    };
    socket::answer(server, request, protocol, body, message).await
}

/// Begins the watch. For a WebSocket, each piece of the body is one event.
async fn body(
    server: &Server,
    context: &Context,
    endpoint: &Arc<Endpoint>,
    parameters: &ListParameters,
    form: Form,
) -> Result<Body, Status> {
    let events = Events::new(endpoint.clone(), form);
    let predicate = selectors::predicate(context, endpoint)?;
    let stop = server.watching.load().child_token();
    if stop.is_cancelled() {
        return Err(Status::service_unavailable(
            "this server has no leader, is stalled or is shutting down, and hears of no change: watch at another",
        ));
    }
    let info = &context.info;
    let namespace = Some(info.namespace.as_str()).filter(|namespace| endpoint.namespaced && !namespace.is_empty());
    // Without a revision, or from revision 0, a watch begins with what is there.
    let listed = parameters.initial_events.unwrap_or(parameters.version.revision().is_none());
    let ends = listed && parameters.bookmarks;
    let begun = if listed {
        server.registry.watch_list(&endpoint.stored, namespace, parameters.version, predicate).await
    } else {
        let watch = server.registry.watch(&endpoint.stored, namespace, parameters.version, predicate).await;
        watch.map(|watch| (Vec::new(), parameters.version.revision().unwrap_or(0), watch))
    };
    let (initial, revision, watch) = match begun {
        // Upstream tells in the stream that a revision is too old or too new: some clients begin anew only when they see it there.
        Err(refusal) if refusal.code() == 410 || (refusal.code() == 504 && parameters.initial_events == Some(true)) => {
            let mut out = Vec::new();
            events.error(&refusal, &mut out);
            return Ok(Body::from(out));
        }
        begun => begun?,
    };
    let lasts = parameters.timeout_seconds.map_or_else(|| MIN_WATCH + MIN_WATCH.mul_f64(rand::rng().random::<f64>()), Duration::from_secs);
    let mut ticks = tokio::time::interval_at(Instant::now() + BOOKMARK_INTERVAL, BOOKMARK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let running = Running {
        watch,
        events,
        initial: initial.into(),
        one_by_one: socket::is_wanted(&context.headers).then(VecDeque::new),
        end_of_initial: ends.then_some(revision),
        bookmarks: parameters.bookmarks,
        marked: revision,
        deadline: Box::pin(tokio::time::sleep(lasts)),
        ticks,
        stop: Box::pin(stop.cancelled_owned()),
        retirement: endpoint.custom_kind().map(|kind| kind.retirement.subscribe()),
        ended: false,
    };
    // Boxed, since it is moved into the future of each answer and out again.
    let parts = stream::unfold(Box::new(running), |mut running| async move {
        let bytes = running.next().await?;
        Some((Ok::<Bytes, Infallible>(bytes), running))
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
enum News {
    /// Objects that were there when the watch began.
    Present(Vec<Arc<Object>>),
    /// What has happened since.
    Events(Arc<Batch>),
    /// One of those.
    Event(WatchEvent),
    /// How far the store has come.
    Bookmark { revision: i64, initial_end: bool },
    /// Why nothing follows.
    Refusal(Status),
}

/// One watch under way.
struct Running {
    watch: Watch,
    events: Events,
    initial: VecDeque<Arc<Object>>,
    /// Where events are told one at a time: what is left of the last batch.
    one_by_one: Option<VecDeque<WatchEvent>>,
    end_of_initial: Option<i64>,
    bookmarks: bool,
    /// The revision that the client was told last.
    marked: i64,
    // Both are waited for as long as the watch lasts, not begun anew with every event.
    deadline: Pin<Box<Sleep>>,
    stop: Pin<Box<WaitForCancellationFutureOwned>>,
    /// Of a custom kind. By its old schema a newer object would lose fields, and so would the store when the client writes it back.
    retirement: Option<tokio::sync::watch::Receiver<i64>>,
    ticks: Interval,
    ended: bool,
}

impl Running {
    /// The next events as they go over the wire; `None`: the watch is over.
    async fn next(&mut self) -> Option<Bytes> {
        if self.ended {
            return None;
        }
        let news = self.news().await?;
        if let News::Events(batch) = &news
            && let Some(text) = self.events.shared(batch)
        {
            return Some(text);
        }
        let mut out = Vec::new();
        let written = match news {
            News::Present(objects) => objects.iter().try_for_each(|object| self.events.added(object, &mut out)),
            News::Events(batch) => batch.events.iter().try_for_each(|event| self.events.event(event, &mut out)),
            News::Event(event) => self.events.event(&event, &mut out),
            News::Bookmark { revision, initial_end } => self.events.bookmark(revision, initial_end, &mut out),
            News::Refusal(refusal) => Err(refusal),
        };
        if let Err(refusal) = written {
            // What went before is still true, and the client is told why nothing follows.
            self.ended = true;
            self.events.error(&refusal, &mut out);
        }
        Some(out.into())
    }

    /// Waits for something to tell; `None`: there is no more.
    async fn news(&mut self) -> Option<News> {
        if !self.initial.is_empty() {
            let take = if self.one_by_one.is_some() { 1 } else { self.initial.len().min(INITIAL_CHUNK) };
            return Some(News::Present(self.initial.drain(..take).collect()));
        }
        if let Some(revision) = self.end_of_initial.take() {
            return Some(News::Bookmark { revision, initial_end: true });
        }
        loop {
            if let Some(event) = self.one_by_one.as_mut().and_then(VecDeque::pop_front) {
                return Some(News::Event(event));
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
                            self.marked = last.object.revision();
                            let Some(left) = &mut self.one_by_one else { return Some(News::Events(batch)) };
                            left.extend(batch.events.iter().cloned());
                        }
                    }
                    Err(refusal) => return Some(News::Refusal(refusal)),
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
    fn bookmark(&mut self) -> Option<News> {
        let revision = self.watch.seen();
        let is_news = self.bookmarks && revision > self.marked;
        self.marked = revision;
        is_news.then_some(News::Bookmark { revision, initial_end: false })
    }
}

#[cfg(test)]
mod tests;
