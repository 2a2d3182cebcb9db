//! What the client of a watch stream asks for, with all done that has to be waited for.

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{BoxStream, try_unfold};
use tonic::{Status, Streaming};
use tricorn_proto::etcdserverpb::watch_request::RequestUnion;
use tricorn_proto::etcdserverpb::{WatchCreateRequest, WatchRequest};
use tricorn_store::{Error, Store, mvcc};

use crate::error::status_of;

/// One request.
pub(crate) enum Asked {
    /// A watch that the client may have. Its key is not empty.
    Create(Box<WatchCreateRequest>),
    /// One that it may not have, and why.
    Forbidden(String),
    Cancel(i64),
    /// How far all watches have come.
    Progress,
}

struct Requests {
    /// The store as the client may use it.
    store: Store,
    incoming: Streaming<WatchRequest>,
    /// This member was waited for in vain once, and is not for each further watch.
    is_behind: bool,
}

/// The requests of a stream, one after the other. After an error the whole stream is to end, not one watch: a client then tries again, at another
/// member if it knows one.
pub(crate) fn requests(store: Store, incoming: Streaming<WatchRequest>) -> BoxStream<'static, Result<Asked, Status>> {
    let next = async |(mut requests, is_first): (Box<Requests>, bool)| {
        // What is done now and then is boxed: a stream that waits would have room for it all the time.
        if is_first {
            Box::pin(requests.store.await_users()).await.map_err(|_| come_again())?;
        }
        Ok(requests.next().await?.map(|asked| (asked, (requests, false))))
    };
    try_unfold((Box::new(Requests { store, incoming, is_behind: false }), true), next).boxed()
}

/// The end of a stream at a member that cannot tell who may do what. On "no leader" Go's client would close its watches for good, also those
/// that do not require one.
fn come_again() -> Status {
    status_of(&Error::Timeout)
}

impl Requests {
    async fn next(&mut self) -> Result<Option<Asked>, Status> {
        loop {
            let Some(request) = self.incoming.message().await? else { return Ok(None) };
            return Ok(Some(match request.request_union {
                Some(RequestUnion::CreateRequest(request)) => Box::pin(self.judge(Box::new(request))).await?,
                Some(RequestUnion::CancelRequest(request)) => Asked::Cancel(request.watch_id),
                Some(RequestUnion::ProgressRequest(_)) => Asked::Progress,
                None => continue,
            }));
        }
    }

    async fn judge(&mut self, mut request: Box<WatchCreateRequest>) -> Result<Asked, Status> {
        if request.key.is_empty() {
            request.key = Bytes::from_static(&[0]);
        }
        if request.start_revision <= 0 && !self.is_behind {
            // What the client has written here before is not news.
            self.is_behind = !self.store.await_own_writes().await;
        }
        match self.store.require_read(request.key.clone(), request.range_end.clone()).await {
            Ok(()) => Ok(Asked::Create(request)),
            Err(Error::NoLeader | Error::LeaderChanged | Error::Timeout | Error::Stopped) => Err(come_again()),
            Err(error) => Ok(Asked::Forbidden(reason(&error))),
        }
    }
}

/// Why a watch may not be: etcd tells these apart, and calls everything else a lack of permission. Go's client compares the
/// text, which is that of a whole gRPC error.
fn reason(error: &Error) -> String {
    let known = match error {
        Error::Refused(known @ (mvcc::Error::InvalidAuthToken | mvcc::Error::AuthOldRevision | mvcc::Error::UserEmpty)) => known,
        Error::Refused(_) => &mvcc::Error::PermissionDenied,
        other => return other.to_string(),
    };
    format!("rpc error: code = {:?} desc = {known}", known.code())
}
