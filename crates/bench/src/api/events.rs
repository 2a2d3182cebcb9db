//! Events of a watch, read no further than the load needs. To parse each takes the client longer than a server takes to send it, and on a machine
//! that they share the load would measure itself.

use std::sync::LazyLock;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use futures::{AsyncBufRead, AsyncBufReadExt, Stream, stream};
use memchr::memmem::Finder;

/// What stands before the microseconds that a writer has put into an object.
static STAMP: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new(br#""touched":""#));

/// The moments that the events in `lines` hold.
pub(super) fn moments(lines: impl AsyncBufRead) -> impl Stream<Item = Result<Duration>> {
    stream::try_unfold((Box::pin(lines), Vec::new()), |(mut lines, mut line)| async move {
        loop {
            line.clear();
            if lines.read_until(b'\n', &mut line).await.context("read a watch")? == 0 {
                return Ok(None);
            }
            if let Some(moment) = moment(&line)? {
                return Ok(Some((moment, (lines, line))));
            }
        }
    })
}

/// Nothing for objects that nobody has stamped.
fn moment(line: &[u8]) -> Result<Option<Duration>> {
    if let Some(at) = STAMP.find(line).filter(|_| line.ends_with(b"}\n")) {
        let stamp = line[at + STAMP.needle().len()..].split(|byte| *byte == b'"').next();
        return Ok(stamp.and_then(|stamp| str::from_utf8(stamp).ok()?.parse().ok()).map(Duration::from_micros));
    }
    let event: serde_json::Value = serde_json::from_slice(line).context("read an event")?;
    if event["type"] == "ERROR" {
        bail!("the watch ended: {}", event["object"]["message"]);
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_events_with_a_stamp_count() {
        for (line, expected) in [
            (r#"{"type":"MODIFIED","object":{"metadata":{"f:touched":{}},"data":{"touched":"17"}}}"#, Some(Some(17))),
            (r#"{"type":"MODIFIED","object":{"data":{"touched":"again"}}}"#, Some(None)),
            (r#"{"type":"ADDED","object":{}}"#, Some(None)),
            (r#"{"type":"MODIFIED","object":{"data":{"touched":"17"#, None),
            (r#"{"type":"ERROR","object":{"message":"too old"}}"#, None),
        ] {
            assert_eq!(moment(format!("{line}\n").as_bytes()).ok().map(|found| found.map(|at| at.as_micros())), expected, "{line}");
        }
    }
}
