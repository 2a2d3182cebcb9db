//! The timeout of a request.

use crate::http::{Query, RequestInfo};
use std::time::Duration;
use tricorn_meta::Status;
use tricorn_meta::time::parse_duration;

/// Returns the `timeout` query parameter, capped at `max`. Long-running requests have no timeout.
pub(crate) fn request_timeout(info: &RequestInfo, query: &Query, max: Duration) -> Result<Option<Duration>, Status> {
    if info.is_long_running() {
        return Ok(None);
    }
    let Some(text) = query.get("timeout") else { return Ok(Some(max)) };
    let requested =
        parse_duration(text).map_err(|why| Status::bad_request(format!("invalid timeout specified in the request URL - {why}")))?;
    Ok(Some(if requested.is_zero() { max } else { requested.min(max) }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::Method;

    #[test]
    fn the_timeout_parameter_is_parsed_and_capped() {
        const MAX: Duration = Duration::from_secs(60);
        let millis = |millis: u64| Ok(Some(Duration::from_millis(millis)));
        let refused = |why: &str| Err(format!("invalid timeout specified in the request URL - time: {why}"));
        for (url, expected) in [
            ("/api/v1/pods", millis(60_000)),
            ("/api/v1/pods?timeout=", millis(60_000)),
            ("/api/v1/pods?timeout=32s", millis(32_000)),
            ("/api/v1/pods?timeout=1.5s20ms", millis(1_520)),
            ("/api/v1/pods?timeout=1h", millis(60_000)),
            ("/api/v1/pods?timeout=0", millis(60_000)),
            ("/api/v1/pods?timeout=-5s", millis(60_000)),
            ("/api/v1/pods?timeout=x", refused("invalid duration \"x\"")),
            ("/api/v1/pods?timeout=10", refused("missing unit in duration \"10\"")),
            ("/api/v1/pods?timeout=10d", refused("unknown unit \"d\" in duration \"10d\"")),
            ("/api/v1/pods?watch=true&timeout=x", Ok(None)),
        ] {
            let (path, query) = url.split_once('?').unwrap_or((url, ""));
            let query = Query::parse(query);
            let found = request_timeout(&RequestInfo::parse(&Method::GET, path, &query), &query, MAX);
            assert_eq!(found.map_err(|err| err.message().to_owned()), expected, "{url}");
        }
    }
}
