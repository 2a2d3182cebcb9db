//! Maps store errors to Kubernetes `Status` errors.

use tricorn_meta::Status;
use tricorn_store::Error;

/// Converts a store error. The message names `operation` and `key`.
pub(crate) fn store_error(operation: &str, key: &str, error: &Error) -> Status {
    match error {
        Error::Refused(tricorn_mvcc::Error::Compacted) => Status::expired("The resourceVersion for the provided list is too old."),
        Error::Refused(tricorn_mvcc::Error::FutureRevision) => Status::bad_request(format!("{operation} {key}: {error}")),
        Error::Refused(tricorn_mvcc::Error::RequestTooLarge) => Status::too_large(format_args!("{operation} {key}: {error}")),
        Error::Timeout | Error::LeaderChanged => Status::timeout(format_args!("{operation} {key}: {error}"), 1),
        Error::NoLeader | Error::Stopped | Error::NotLeader => Status::service_unavailable(format!("{operation} {key}: {error}")),
        Error::TooManyRequests => Status::too_many_requests(format!("{operation} {key}: {error}"), 1),
        // The write of a deposed leader changed nothing, and must not be retried in the same term.
        Error::Fenced { .. } | Error::Refused(tricorn_mvcc::Error::Fenced { .. }) => {
            Status::custom(409, tricorn_meta::Reason::Conflict, format!("{operation} {key}: {error}"), None)
        }
        _ => Status::internal(format_args!("{operation} {key}: {error}")),
    }
}

/// Like [`store_error`], for a write. If the write may have committed, the error has no `retryAfterSeconds`: client-go would retry on its own
/// and could create a second object.
pub(crate) fn write_error(key: &str, error: &Error) -> Status {
    match error {
        Error::Timeout | Error::LeaderChanged => Status::timeout(format_args!("write {key}: {error}"), 0),
        _ => store_error("write", key, error),
    }
}

/// The 410 for a watch from revision `wanted`, when only the changes after `oldest` are available.
pub(crate) fn too_old(wanted: i64, oldest: i64) -> Status {
    Status::expired(format!("too old resource version: {wanted} ({oldest})"))
}

/// The 504 for a read at revision `wanted`, when this server has only `reached` an earlier one.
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
    fn a_write_with_unknown_outcome_has_no_retry_after() {
        for (error, code, wait) in [(Error::Timeout, 504, None), (Error::LeaderChanged, 504, None), (Error::TooManyRequests, 429, Some(1))]
        {
            let error = write_error("k", &error);
            assert_eq!((error.code(), error.to_json()["details"]["retryAfterSeconds"].as_i64()), (code, wait), "{error}");
        }
    }
}
