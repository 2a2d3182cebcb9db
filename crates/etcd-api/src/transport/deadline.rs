//! Client deadlines, from the `grpc-timeout` header.

use std::time::Duration;

use http::HeaderMap;
use tokio::time::Instant;
use tonic::Status;

/// The value is up to eight digits and a unit.
const TIMEOUT_HEADER: &str = "grpc-timeout";

/// The deadline of a request that has just arrived, if the client set one.
pub(crate) fn deadline(headers: &HeaderMap) -> Result<Option<Instant>, Status> {
    Ok(timeout(headers)?.map(|timeout| Instant::now() + timeout))
}

/// Runs `work`, failing with `DeadlineExceeded` at `deadline`.
pub(crate) async fn with_deadline<T>(deadline: Option<Instant>, work: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    match deadline {
        None => work.await,
        Some(deadline) => {
            tokio::time::timeout_at(deadline, work).await.unwrap_or_else(|_| Err(Status::deadline_exceeded("context deadline exceeded")))
        }
    }
}

/// The client's timeout, if it set one.
pub(crate) fn timeout(headers: &HeaderMap) -> Result<Option<Duration>, Status> {
    let Some(value) = headers.get(TIMEOUT_HEADER) else { return Ok(None) };
    let parsed = value.to_str().ok().and_then(parse);
    parsed.map(Some).ok_or_else(|| Status::invalid_argument(format!("invalid grpc-timeout: {value:?}")))
}

fn parse(text: &str) -> Option<Duration> {
    let (number, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let number: u64 = number.parse().ok().filter(|_| number.len() <= 8)?;
    Some(match unit {
        "H" => Duration::from_secs(number * 3600),
        "M" => Duration::from_secs(number * 60),
        "S" => Duration::from_secs(number),
        "m" => Duration::from_millis(number),
        "u" => Duration::from_micros(number),
        "n" => Duration::from_nanos(number),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use http::HeaderValue;

    #[test]
    fn timeouts_are_read_as_in_grpc() {
        let of = |text: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert("Grpc-Timeout", HeaderValue::from_static(text));
            timeout(&headers).ok().flatten()
        };
        assert_eq!(of("5S"), Some(Duration::from_secs(5)));
        assert_eq!(of("200m"), Some(Duration::from_millis(200)));
        for text in ["", "S", "5", "-5S", "999999999S", "5s"] {
            assert_eq!(of(text), None, "{text}");
        }
        assert!(timeout(&HeaderMap::new()).unwrap().is_none());
    }
}
