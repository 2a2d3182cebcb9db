//! Runs system tools (ip, nsenter, iptables, ebtables) with a timeout and readable errors.

use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};

use crate::error::{Error, Result};

const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);

/// Runs `argv`, gives it `input`, and returns its standard output.
pub(crate) async fn run_with(what: &str, argv: &[&str], input: Option<&str>) -> Result<String> {
    let command = argv.join(" ");
    let fail = |outcome: String| Error::Command { what: what.to_owned(), command: command.clone(), outcome };
    let (program, args) = argv.split_first().ok_or_else(|| fail("has no program".to_owned()))?;
    let mut child = Command::new(program)
        .args(args)
        .stdin(if input.is_some() { Stdio::piped() } else { Stdio::null() })
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(|e| fail(format!("could not be started: {e}")))?;
    if let (Some(text), Some(mut stdin)) = (input, child.stdin.take()) {
        stdin.write_all(text.as_bytes()).await.map_err(|e| fail(format!("did not read its input: {e}")))?;
    }
    let output = tokio::time::timeout(COMMAND_TIMEOUT, child.wait_with_output())
        .await
        .map_err(|_| fail(format!("did not finish within {} s", COMMAND_TIMEOUT.as_secs())))?
        .map_err(|e| fail(format!("could not be waited for: {e}")))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let stderr_text = String::from_utf8_lossy(&output.stderr);
    Err(fail(format!("failed ({}): {}", output.status, stderr_text.trim())))
}

/// Runs `argv` and returns its standard output. `what` names the operation in errors.
pub(crate) async fn run(what: &str, argv: &[&str]) -> Result<String> {
    run_with(what, argv, None).await
}

/// The end of a [holder](spawn_holder) script. It reports readiness, then reaps orphans until its standard input closes, which happens when
/// its parent dies.
pub(crate) const HOLD: &str = "echo ready; exec env --ignore-signal=CHLD cat >/dev/null";

/// Starts a command that ends in [`HOLD`] and so keeps its namespaces and mounts alive, and waits until it is ready. Dropping the child
/// kills it.
pub(crate) async fn spawn_holder(what: &str, command: &mut Command, timeout: Duration) -> Result<Child> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0).kill_on_drop(true);
    let mut child = command.spawn().map_err(|e| Error::io(what, e))?;
    let mut line = String::new();
    if let Some(mut out) = child.stdout.take().map(BufReader::new) {
        let timed_out = |_| Error::Timeout { what: what.to_owned(), after: timeout, hint_text: String::new() };
        tokio::time::timeout(timeout, out.read_line(&mut line)).await.map_err(timed_out)?.map_err(|e| Error::io(what, e))?;
    }
    if line.trim() == "ready" {
        return Ok(child);
    }
    drop(child.stdin.take());
    let output = child.wait_with_output().await.map_err(|e| Error::io(what, e))?;
    let outcome = format!("failed ({}): {}", output.status, String::from_utf8_lossy(&output.stderr).trim());
    Err(Error::Command { what: what.to_owned(), command: format!("{} … sh", command.as_std().get_program().display()), outcome })
}

/// Whether `program` is on PATH or in the standard system directories.
pub(crate) fn is_installed(program: &str) -> bool {
    let path = std::env::var("PATH").unwrap_or_default();
    path.split(':')
        .chain(["/usr/sbin", "/sbin", "/usr/bin", "/bin"])
        .any(|dir| !dir.is_empty() && std::path::Path::new(dir).join(program).is_file())
}
