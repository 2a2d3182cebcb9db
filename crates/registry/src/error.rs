//! What a failure of the store means to a client of the Kubernetes API.

use tricorn_meta::Status;
use tricorn_store::Error;

/// A failed store operation as a Status. `operation` and `key` go into the message.
pub(crate) fn store_error(operation: &str, key: &str, error: &Error) -> Status {
    match error {
        Error::Refused(tricorn_mvcc::Error::Compacted) => Status::expired("The resourceVersion for the provided list is too old."),
        Error::Refused(tricorn_mvcc::Error::FutureRevision) => Status::bad_request(format!("{operation} {key}: {error}")),
        Error::Refused(tricorn_mvcc::Error::RequestTooLarge) => Status::too_large(format_args!("{operation} {key}: {error}")),
        Error::Timeout | Error::LeaderChanged => Status::timeout(format_args!("{operation} {key}: {error}"), 1),
        Error::NoLeader | Error::Stopped | Error::NotLeader => Status::service_unavailable(format!("{operation} {key}: {error}")),
        Error::TooManyRequests => Status::too_many_requests(format!("{operation} {key}: {error}"), 1),
        // A stale leader's write changed nothing and must not be tried again with the same term.
        Error::Fenced { .. } | Error::Refused(tricorn_mvcc::Error::Fenced { .. }) => {
            Status::custom(409, tricorn_meta::Reason::Conflict, format!("{operation} {key}: {error}"), None)
        }
        _ => Status::internal(format_args!("{operation} {key}: {error}")),
    }
}

/// The same for a write. One that may have happened names no time to try again: Go's client would do so unasked, and make a second object.
pub(crate) fn write_error(key: &str, error: &Error) -> Status {
    match error {
        Error::Timeout | Error::LeaderChanged => Status::timeout(format_args!("write {key}: {error}"), 0),
        _ => store_error("write", key, error),
    }
}

/// Not everything is known any more that has happened after `wanted`, from where a client watches; what has happened after `oldest` is.
pub(crate) fn too_old(wanted: i64, oldest: i64) -> Status {
    Status::expired(format!("too old resource version: {wanted} ({oldest})"))
}

/// The server has not got as far as the client wants.
pub(crate) fn too_new(wanted: i64, reached: i64) -> Status {
    let cause = tricorn_meta::StatusCause {
        reason: "ResourceVersionTooLarge".to_owned(),
        message: "Too large resource version".to_owned(),
        field: String::new(),
    };
    let details = tricorn_meta::StatusDetails { causes: vec![cause], retry_after_seconds: 1, ..Default::default() };
    let message = format!("Timeout: Too large resource version: {wanted}, current: {reached}");
    Status::custom(504, tricorn_meta::Reason::Timeout, message, Some(details))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_may_have_been_written_is_not_to_be_tried_again_unasked() {
        for (error, code, wait) in [(Error::Timeout, 504, None), (Error::LeaderChanged, 504, None), (Error::TooManyRequests, 429, Some(1))]
        {
            let refusal = write_error("k", &error);
            assert_eq!((refusal.code(), refusal.to_json()["details"]["retryAfterSeconds"].as_i64()), (code, wait), "{error}");
        }
    }
}
