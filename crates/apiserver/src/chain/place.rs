//! How long an answer keeps the place of its request.

use axum::body::{Body, HttpBody};
use axum::response::Response;
use bytes::Bytes;
use http_body::{Frame, SizeHint};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use std::io::{Error, ErrorKind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio_util::task::AbortOnDropHandle;

/// No more than this leaves a long answer at once: what has left it stays in memory until the client takes it.
const PIECE_BYTES: usize = 128 << 10;

/// The answer with its request's place, as long as it needs one. `patience` is how long the client may take to read it; `None`: as long as it likes.
pub(super) fn keep(answer: Response, place: impl Send + 'static, patience: Option<Duration>) -> Response {
    match (patience, answer.body().size_hint().exact()) {
        // Anybody may ask for the version, and never read it.
        (Some(_), Some(length)) if length <= PIECE_BYTES as u64 => answer,
        (Some(patience), _) => answer.map(|body| Body::new(Untaken::new(body, place, patience))),
        // A watch or stream keeps its place for as long as its body lives.
        (None, _) => holding(answer, place),
    }
}

/// The answer with something that is dropped when its body is.
pub(super) fn holding(answer: Response, held: impl Send + 'static) -> Response {
    answer.map(|body| {
        Body::new(body.map_frame(move |frame| {
            let _held = &held;
            frame
        }))
    })
}

/// What a client has still to take of an answer.
struct Rest {
    body: Body,
    /// What has come out of the body, and was too much for one piece.
    begun: Bytes,
    _place: Box<dyn Send>,
}

/// A long answer, which is let go when its client does not take it in time. Nobody asks a body for more while a client takes nothing, so that a clock of
/// its own has to see to that.
struct Untaken {
    rest: Arc<Mutex<Option<Rest>>>,
    _clock: AbortOnDropHandle<()>,
}

impl Untaken {
    fn new(body: Body, place: impl Send + 'static, patience: Duration) -> Self {
        let rest = Arc::new(Mutex::new(Some(Rest { body, begun: Bytes::new(), _place: Box::new(place) })));
        let watched = Arc::downgrade(&rest);
        let clock = tokio::spawn(async move {
            tokio::time::sleep(patience).await;
            if let Some(rest) = watched.upgrade() {
                rest.lock().take();
            }
        });
        Self { rest, _clock: AbortOnDropHandle::new(clock) }
    }
}

impl HttpBody for Untaken {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let mut rest = self.rest.lock();
        let Some(rest) = rest.as_mut() else {
            let late = Error::new(ErrorKind::TimedOut, "the client did not take the answer in time");
            return Poll::Ready(Some(Err(axum::Error::new(late))));
        };
        if rest.begun.is_empty() {
            match ready!(Pin::new(&mut rest.body).poll_frame(context)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) if data.len() > PIECE_BYTES => rest.begun = data,
                    Ok(data) => return Poll::Ready(Some(Ok(Frame::data(data)))),
                    Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
                },
                end => return Poll::Ready(end),
            }
        }
        let piece = rest.begun.split_to(rest.begun.len().min(PIECE_BYTES));
        // A part that is not copied keeps the whole.
        Poll::Ready(Some(Ok(Frame::data(Bytes::copy_from_slice(&piece)))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.lock().as_ref().is_some_and(|rest| rest.begun.is_empty() && rest.body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        let left = self.rest.lock().as_ref().and_then(|rest| Some(rest.body.size_hint().exact()? + rest.begun.len() as u64));
        left.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::testing::within;
    use tokio::sync::Semaphore;

    const LONG: usize = 3 * PIECE_BYTES + 1;

    fn kept(places: &Arc<Semaphore>, length: usize, patience: Duration) -> Body {
        let place = places.clone().try_acquire_owned().unwrap();
        keep(Response::new(Body::from(vec![b'a'; length])), place, Some(patience)).into_body()
    }

    /// A client that read none of its answers had all places, and nobody else was served.
    #[tokio::test]
    async fn nobody_keeps_a_place_by_not_reading() {
        let places = Arc::new(Semaphore::new(1));
        let short = kept(&places, 10, Duration::MAX);
        assert_eq!((places.available_permits(), short.size_hint().exact()), (1, Some(10)));
        let mut long = kept(&places, LONG, Duration::ZERO);
        drop(within(places.acquire()).await.unwrap());
        assert!(within(long.frame()).await.unwrap().is_err(), "half an answer looks like a whole one");
    }

    /// A compressed list once kept its place for as long as its client liked.
    #[tokio::test]
    async fn nor_by_not_reading_what_is_of_unknown_length() {
        let places = Arc::new(Semaphore::new(1));
        let endless = Body::from_stream(futures::stream::repeat_with(|| Ok::<_, Error>("more")));
        let _unread = keep(Response::new(endless), places.clone().try_acquire_owned().unwrap(), Some(Duration::ZERO));
        drop(within(places.acquire()).await.unwrap());
    }

    #[tokio::test]
    async fn a_long_answer_is_taken_in_pieces() {
        let places = Arc::new(Semaphore::new(1));
        let mut long = kept(&places, LONG, Duration::from_hours(1));
        let mut taken = 0;
        while let Some(piece) = within(long.frame()).await {
            taken += piece.unwrap().into_data().unwrap().len();
            let left = LONG - taken;
            assert_eq!((places.available_permits(), long.size_hint().exact()), (0, Some(left as u64)));
            assert_eq!(long.is_end_stream(), left == 0);
        }
        assert_eq!(taken, LONG);
        drop(long);
        assert_eq!(places.available_permits(), 1);
    }
}
