//! The Watch service.
//!
//! A stream runs inside the task that writes to its client, and only when polled. So an event crosses no task boundary, and no queue
//! besides its watcher's. While the client does not read, the stream does nothing, and its watchers later catch up from history.

mod ready_queue;
mod requests;
mod response;
mod session;

use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, Stream, StreamExt};
use tonic::{Request, Response, Status, Streaming};
use tricorn_proto::etcdserverpb::{WatchRequest, WatchResponse};

use super::context::{ServiceContext, requires_leader};
use ready_queue::ReadyQueue;
use requests::{WatchCommand, requests};
use response::{SharedResponse, fragments};
use session::Session;

/// The stream yields to other tasks after this many work items without a response.
const MAX_WORK_PER_POLL: usize = 256;

/// Something that may need work on a stream. HTTP polls several times for each response, so only sources that were woken are polled.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Work {
    Request,
    /// The server may have to end the stream.
    End,
    /// Progress notifications for idle watches are due.
    Notify,
    Watch(i64),
}

/// Opens a watch stream.
pub(crate) fn open(context: ServiceContext, request: Request<Streaming<WatchRequest>>) -> Result<Response<WatchResponses>, Status> {
    let (store, wants_leader) = (context.admit(&request)?, requires_leader(request.metadata()));
    let (ready, ending) = (ReadyQueue::new([Work::End, Work::Request]), context.clone());
    Ok(Response::new(WatchResponses {
        requests: (requests(store, request.into_inner()).fuse().boxed(), ready.waker(Work::Request)),
        end: (async move { ending.interrupted(wants_leader).await }.boxed(), ready.waker(Work::End)),
        session: Session::new(context, ready),
        fragments: None,
    }))
}

/// The responses of a watch stream. It runs until the server ends it or it is dropped; a client's half-close leaves the watches running. It
/// must not be polled after an error.
pub(crate) struct WatchResponses {
    session: Session,
    requests: (BoxStream<'static, Result<WatchCommand, Status>>, Waker),
    end: (BoxFuture<'static, Status>, Waker),
    /// The remaining fragments of a response. Nothing may be sent between them: Go's client reassembles one response at a time and drops
    /// others.
    fragments: Option<Box<dyn Iterator<Item = WatchResponse> + Send>>,
}

impl WatchResponses {
    /// Returns the next queued response or fragment.
    fn pop_response(&mut self) -> Option<SharedResponse> {
        if let Some(fragment) = self.fragments.as_mut().and_then(Iterator::next) {
            return Some(fragment.into());
        }
        self.fragments = None;
        let response = self.session.responses.pop_front()?;
        let Some(limit) = response.fragment.filter(|limit| response.reaches(*limit)) else { return Some(response) };
        self.fragments = Some(Box::new(fragments(response.into_message(), limit)));
        self.pop_response()
    }

    fn run(&mut self, work: Work) -> Result<(), Status> {
        match work {
            Work::Watch(watch_id) => self.session.serve(watch_id)?,
            Work::Notify => self.session.notify(),
            Work::Request => {
                if let Poll::Ready(Some(command)) = self.requests.0.poll_next_unpin(&mut Context::from_waker(&self.requests.1)) {
                    self.session.handle_command(command?);
                    self.session.ready.push(Work::Request);
                }
            }
            Work::End => {
                if let Poll::Ready(status) = self.end.0.poll_unpin(&mut Context::from_waker(&self.end.1)) {
                    return Err(status);
                }
            }
        }
        Ok(())
    }
}

impl Stream for WatchResponses {
    type Item = Result<SharedResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        for _ in 0..MAX_WORK_PER_POLL {
            if let Some(response) = self.pop_response() {
                return Poll::Ready(Some(Ok(response)));
            }
            let work = ready!(self.session.ready.poll_next(context));
            self.run(work)?;
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }
}
