//! Reads the write timestamps from a watch stream without parsing the events. Parsing an event takes the client longer than sending it
//! takes the server, so on a shared machine the benchmark would measure itself.

use std::sync::LazyLock;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use futures::{AsyncBufRead, AsyncBufReadExt, Stream, stream};
use memchr::memmem::Finder;

/// Precedes the timestamp, in microseconds, that a writer put into an object.
static STAMP: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new(br#""touched":""#));

/// The write timestamps of the events in `lines`.
pub(super) fn timestamps(lines: impl AsyncBufRead) -> impl Stream<Item = Result<Duration>> {
    stream::try_unfold((Box::pin(lines), Vec::new()), |(mut lines, mut line)| async move {
        loop {
            line.clear();
            if lines.read_until(b'\n', &mut line).await.context("read a watch")? == 0 {
                return Ok(None);
            }
            if let Some(timestamp) = timestamp(&line)? {
                return Ok(Some((timestamp, (lines, line))));
            }
        }
    })
}

/// Returns `None` for an object without a timestamp.
fn timestamp(line: &[u8]) -> Result<Option<Duration>> {
    if let Some(at) = STAMP.find(line).filter(|_| line.ends_with(b"}\n")) {
        let stamp = line[at + STAMP.needle().len()..].split(|byte| *byte == b'"').next();
        return Ok(stamp.and_then(|stamp| str::from_utf8(stamp).ok()?.parse().ok()).map(Duration::from_micros));
    }
    let event: serde_json::Value = serde_json::from_slice(line).context("read an event")?;
    if event["type"] == "ERROR" {
        bail!("the watch failed: {}", event["object"]["message"]);
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_events_with_a_timestamp_count() {
        for (line, expected) in [
            (r#"{"type":"MODIFIED","object":{"metadata":{"f:touched":{}},"data":{"touched":"17"}}}"#, Some(Some(17))),
            (r#"{"type":"MODIFIED","object":{"data":{"touched":"again"}}}"#, Some(None)),
            (r#"{"type":"ADDED","object":{}}"#, Some(None)),
            (r#"{"type":"MODIFIED","object":{"data":{"touched":"17"#, None),
            (r#"{"type":"ERROR","object":{"message":"too old"}}"#, None),
        ] {
            assert_eq!(timestamp(format!("{line}\n").as_bytes()).ok().map(|found| found.map(|at| at.as_micros())), expected, "{line}");
        }
    }
}
