//! Request and response over a bounded queue, with backpressure and a deadline.

use crate::error::{Error, Result};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

/// Puts a request into a bounded queue and waits for the response. `ask` builds the request around the response channel.
pub(crate) async fn request<Q, T>(
    queue: &mpsc::Sender<Q>,
    deadline: Instant,
    query: impl FnOnce(oneshot::Sender<Result<T>>) -> Q,
) -> Result<T> {
    await_response(enqueue(queue, query)?, deadline).await
}

/// The sending half of [`request`]. A full queue is `TooManyRequests`.
pub(crate) fn enqueue<Q, T>(queue: &mpsc::Sender<Q>, query: impl FnOnce(oneshot::Sender<T>) -> Q) -> Result<oneshot::Receiver<T>> {
    let (done, response) = oneshot::channel();
    queue.try_send(query(done)).map_err(|error| match error {
        mpsc::error::TrySendError::Full(_) => Error::TooManyRequests,
        mpsc::error::TrySendError::Closed(_) => Error::Stopped,
    })?;
    Ok(response)
}

/// The receiving half of [`request`].
pub(crate) async fn await_response<T>(response: oneshot::Receiver<Result<T>>, deadline: Instant) -> Result<T> {
    match tokio::time::timeout_at(deadline, response).await {
        Ok(Ok(result)) => result,
        Ok(Err(_)) => Err(Error::Stopped),
        Err(_) => Err(Error::Timeout),
    }
}
