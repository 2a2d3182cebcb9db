//! Runs the external programs that the proxy needs: iptables, conntrack and modprobe.

use std::process::Stdio;
use std::time::Duration;

use tokio::io::AsyncWriteExt;

use crate::error::{Error, Result};

const BASE_TIMEOUT_SECONDS: u64 = 30;
/// The timeout grows with the input. With a fixed timeout, a very large ruleset would fail on every retry.
const INPUT_LINES_PER_EXTRA_SECOND: u64 = 1000;

/// Runs `program` with `input` on its standard input, and returns its standard output.
pub(crate) async fn run(operation: &'static str, program: &str, args: &[&str], input: Option<&str>) -> Result<String> {
    let fail = |cause: String| Error::Program { operation, program: program.to_owned(), cause };
    let mut child = tokio::process::Command::new(program)
        .args(args)
        .stdin(if input.is_some() { Stdio::piped() } else { Stdio::null() })
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| fail(format!("could not be started: {error}")))?;
    let stdin = child.stdin.take();
    let write_input = async {
        if let (Some(mut stdin), Some(text)) = (stdin, input) {
            // If the program rejects its input, its standard error explains more than the broken pipe does.
            let _ = stdin.write_all(text.as_bytes()).await;
        }
    };
    let finished = async { tokio::join!(write_input, child.wait_with_output()).1 };
    let seconds = BASE_TIMEOUT_SECONDS + input.map_or(0, |text| text.lines().count() as u64 / INPUT_LINES_PER_EXTRA_SECOND);
    let output = tokio::time::timeout(Duration::from_secs(seconds), finished)
        .await
        .map_err(|_| fail(format!("timed out after {seconds} s")))?
        .map_err(|error| fail(error.to_string()))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(fail(format!("{}: {}", output.status, String::from_utf8_lossy(&output.stderr).trim())))
}
