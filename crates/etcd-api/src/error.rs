//! Maps the store's errors to etcd's gRPC codes and texts. Clients match on both.

use tonic::metadata::MetadataValue;
use tonic::{Code, Status};
use tricorn_store::{Error, mvcc};

/// The metadata key for details of an error. They cannot go into the message, because clients compare it with etcd's.
pub const REASON_METADATA_KEY: &str = "tricorn-reason-bin";

/// The gRPC status that etcd returns for this error.
pub fn status_of(error: &Error) -> Status {
    let code = match error {
        Error::Refused(refused) => refused_code(refused.code()),
        Error::Fenced { .. } | Error::NotLeader | Error::BadTransferee | Error::MemberExists | Error::PeerUrlExists => {
            Code::FailedPrecondition
        }
        Error::NotLearner | Error::LearnerNotReady | Error::TooManyLearners => Code::FailedPrecondition,
        Error::NoLeader | Error::Timeout | Error::Stopped => Code::Unavailable,
        // etcd returns "leader changed" only for requests that had no effect, so some clients retry writes on it.
        Error::LeaderChanged => return Status::unavailable("etcdserver: request timed out, possibly due to previous leader failure"),
        Error::Unhealthy(detail) => {
            tracing::warn!(%detail, "refused a membership change");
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
    // The reason may quote the request, and clients close a connection whose headers are too large.
    let reason: String = reason.chars().take(500).collect();
    status.metadata_mut().insert_bin(REASON_METADATA_KEY, MetadataValue::from_bytes(reason.as_bytes()));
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
