//! The Watch service. A stream works when it is asked for more, in the very task that writes to its client: an event has no way to go from task to
//! task, and no queue but that of its watch. While the client does not read, the stream rests; the store then lets its watches read history later.

mod answer;
mod requests;
mod session;
mod turns;

use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, Stream, StreamExt};
use tonic::{Request, Response, Status, Streaming};
use tricorn_proto::etcdserverpb::{WatchRequest, WatchResponse};

use crate::shared::{Shared, requires_leader};
use answer::{Answer, pieces};
use requests::{Asked, requests};
use session::Session;
use turns::Turns;

/// Turns without an answer after which other tasks are let run.
const IN_A_ROW: usize = 256;

/// What there may be to do for a stream. HTTP asks several times for each answer: only what was woken is looked at.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Turn {
    Request,
    /// The server may have to end it.
    End,
    /// It is time for the progress of quiet watches.
    Notify,
    Watch(i64),
}

/// Opens a stream.
pub(crate) fn open(shared: Shared, request: Request<Streaming<WatchRequest>>) -> Result<Response<Answers>, Status> {
    let (store, wants_leader) = (shared.admit(&request)?, requires_leader(request.metadata()));
    let (turns, ending) = (Turns::new([Turn::End, Turn::Request]), shared.clone());
    Ok(Response::new(Answers {
        requests: (requests(store, request.into_inner()).fuse().boxed(), turns.waker(Turn::Request)),
        end: (async move { ending.cut_short(wants_leader).await }.boxed(), turns.waker(Turn::End)),
        session: Session::new(shared, turns),
        pieces: None,
    }))
}

/// What a stream says, until the server must end it; when the client has gone it is dropped. Half a close leaves the watches running.
/// It must not be asked for more after an error.
pub(crate) struct Answers {
    session: Session,
    requests: (BoxStream<'static, Result<Asked, Status>>, Waker),
    end: (BoxFuture<'static, Status>, Waker),
    /// What is left of an answer in pieces. Nothing may come between them: Go's client gathers those of one answer at a time, and drops the others.
    pieces: Option<Box<dyn Iterator<Item = WatchResponse> + Send>>,
}

impl Answers {
    /// The next of what the session has said.
    fn said(&mut self) -> Option<Answer> {
        if let Some(piece) = self.pieces.as_mut().and_then(Iterator::next) {
            return Some(piece.into());
        }
        self.pieces = None;
        let answer = self.session.answers.pop_front()?;
        let Some(limit) = answer.fragment.filter(|limit| answer.reaches(*limit)) else { return Some(answer) };
        self.pieces = Some(Box::new(pieces(answer.into_whole(), limit)));
        self.said()
    }

    fn act(&mut self, turn: Turn) -> Result<(), Status> {
        match turn {
            Turn::Watch(watch_id) => self.session.serve(watch_id)?,
            Turn::Notify => self.session.notify(),
            Turn::Request => {
                if let Poll::Ready(Some(asked)) = self.requests.0.poll_next_unpin(&mut Context::from_waker(&self.requests.1)) {
                    self.session.take(asked?);
                    self.session.turns.push(Turn::Request);
                }
            }
            Turn::End => {
                if let Poll::Ready(status) = self.end.0.poll_unpin(&mut Context::from_waker(&self.end.1)) {
                    return Err(status);
                }
            }
        }
        Ok(())
    }
}

impl Stream for Answers {
    type Item = Result<Answer, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        for _ in 0..IN_A_ROW {
            if let Some(answer) = self.said() {
                return Poll::Ready(Some(Ok(answer)));
            }
            let turn = ready!(self.session.turns.poll_next(context));
            self.act(turn)?;
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }
}
