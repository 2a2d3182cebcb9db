//! Reads and authorizes the requests of a watch stream. Everything that must be awaited happens here, so that the session never waits.

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{BoxStream, try_unfold};
use tonic::{Status, Streaming};
use tricorn_proto::etcdserverpb::watch_request::RequestUnion;
use tricorn_proto::etcdserverpb::{WatchCreateRequest, WatchRequest};
use tricorn_store::{Error, Store, mvcc};

use crate::error::status_of;

/// A request that is ready for the session.
pub(crate) enum WatchCommand {
    /// An authorized watch. Its key is not empty.
    Create(Box<WatchCreateRequest>),
    /// A watch that was denied, with the reason.
    Forbidden(String),
    Cancel(i64),
    /// A progress request for the whole stream.
    Progress,
}

struct RequestReader {
    /// The store with the client's rights.
    store: Store,
    incoming: Streaming<WatchRequest>,
    /// Waiting for this member to catch up has timed out once, so later watches do not wait again.
    is_behind: bool,
}

/// Returns the stream's commands in order. An error ends the whole stream instead of one watch, which makes the client reconnect, to
/// another member if it knows one.
pub(crate) fn requests(store: Store, incoming: Streaming<WatchRequest>) -> BoxStream<'static, Result<WatchCommand, Status>> {
    let next = async |(mut requests, is_first): (Box<RequestReader>, bool)| {
        // Rare steps are boxed, to keep the future of an idle stream small.
        if is_first {
            Box::pin(requests.store.await_users()).await.map_err(|_| retryable_error())?;
        }
        Ok(requests.next().await?.map(|command| (command, (requests, false))))
    };
    try_unfold((Box::new(RequestReader { store, incoming, is_behind: false }), true), next).boxed()
}

/// The error of a member that cannot check permissions right now. It is not "no leader", on which Go's client closes its watches for good,
/// even those that do not require a leader.
fn retryable_error() -> Status {
    status_of(&Error::Timeout)
}

impl RequestReader {
    async fn next(&mut self) -> Result<Option<WatchCommand>, Status> {
        loop {
            let Some(request) = self.incoming.message().await? else { return Ok(None) };
            return Ok(Some(match request.request_union {
                Some(RequestUnion::CreateRequest(request)) => Box::pin(self.authorize(Box::new(request))).await?,
                Some(RequestUnion::CancelRequest(request)) => WatchCommand::Cancel(request.watch_id),
                Some(RequestUnion::ProgressRequest(_)) => WatchCommand::Progress,
                None => continue,
            }));
        }
    }

    async fn authorize(&mut self, mut request: Box<WatchCreateRequest>) -> Result<WatchCommand, Status> {
        if request.key.is_empty() {
            request.key = Bytes::from_static(&[0]);
        }
        if request.start_revision <= 0 && !self.is_behind {
            // A watch from "now" must not report the client's own earlier writes.
            self.is_behind = !self.store.await_own_writes().await;
        }
        match self.store.require_read(request.key.clone(), request.range_end.clone()).await {
            Ok(()) => Ok(WatchCommand::Create(request)),
            Err(Error::NoLeader | Error::LeaderChanged | Error::Timeout | Error::Stopped) => Err(retryable_error()),
            Err(error) => Ok(WatchCommand::Forbidden(cancel_reason(&error))),
        }
    }
}

/// The cancel reason for a denied watch. etcd distinguishes three authentication errors and reports all others as permission denied. Go's
/// client compares the text, which is a whole formatted gRPC error.
fn cancel_reason(error: &Error) -> String {
    let known = match error {
        Error::Refused(known @ (mvcc::Error::InvalidAuthToken | mvcc::Error::AuthOldRevision | mvcc::Error::UserEmpty)) => known,
        Error::Refused(_) => &mvcc::Error::PermissionDenied,
        other => return other.to_string(),
    };
    format!("rpc error: code = {:?} desc = {known}", known.code())
}
