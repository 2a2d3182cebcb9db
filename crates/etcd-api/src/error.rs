//! The store's errors in etcd's codes and texts: clients match on both.

use tonic::metadata::MetadataValue;
use tonic::{Code, Status};
use tricorn_store::{Error, mvcc};

use crate::listener::Address;

/// The key in a refusal's metadata under which it says more than etcd's text, which clients compare.
pub const REASON: &str = "tricorn-reason-bin";

/// Why the door cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// An address cannot be listened on.
    #[error("cannot listen on {address} for etcd clients: {source}")]
    Listen {
        /// The address.
        address: Address,
        /// What the system said.
        source: std::io::Error,
    },
    /// The JSON gateway names a call that there is not: a fault of this program.
    #[error("the JSON gateway does not fit the services: {0}")]
    Gateway(String),
}

/// The gRPC status that etcd would answer with.
pub fn status_of(error: &Error) -> Status {
    let code = match error {
        Error::Refused(refused) => refused_code(refused.code()),
        Error::Fenced { .. } | Error::NotLeader | Error::BadTransferee | Error::MemberExists | Error::PeerUrlExists => {
            Code::FailedPrecondition
        }
        Error::NotLearner | Error::LearnerNotReady | Error::TooManyLearners => Code::FailedPrecondition,
        Error::NoLeader | Error::Timeout | Error::Stopped => Code::Unavailable,
        // etcd says "leader changed" only of what has had no effect, and some clients send a write again on it.
        Error::LeaderChanged => return Status::unavailable("etcdserver: request timed out, possibly due to previous leader failure"),
        Error::Unhealthy(detail) => {
            tracing::warn!(%detail, "a change of membership was refused");
            return with_reason(Status::unavailable("etcdserver: unhealthy cluster"), detail);
        }
        Error::InvalidUrl(detail) => return with_reason(Status::invalid_argument("etcdserver: given member URLs are invalid"), detail),
        Error::LastVoter => return Status::unknown("etcdserver: re-configuration failed due to not enough started members"),
        Error::TooManyRequests => Code::Unknown,
        Error::MemberNotFound => Code::NotFound,
        Error::DataDir { .. } | Error::Disk { .. } | Error::Snapshot(_) | Error::Config(_) | Error::Raft(_) => Code::Internal,
    };
    Status::new(code, error.to_string())
}

fn with_reason(mut status: Status, reason: &str) -> Status {
    // It may quote the request, and clients end a connection whose headers are too large.
    let reason: String = reason.chars().take(500).collect();
    status.metadata_mut().insert_bin(REASON, MetadataValue::from_bytes(reason.as_bytes()));
    status
}

fn refused_code(code: mvcc::Code) -> Code {
    match code {
        mvcc::Code::InvalidArgument => Code::InvalidArgument,
        mvcc::Code::OutOfRange => Code::OutOfRange,
        mvcc::Code::NotFound => Code::NotFound,
        mvcc::Code::FailedPrecondition => Code::FailedPrecondition,
        mvcc::Code::ResourceExhausted => Code::ResourceExhausted,
        mvcc::Code::PermissionDenied => Code::PermissionDenied,
        mvcc::Code::Unauthenticated => Code::Unauthenticated,
        mvcc::Code::Unknown => Code::Unknown,
        mvcc::Code::Internal => Code::Internal,
        mvcc::Code::DataLoss => Code::DataLoss,
    }
}
