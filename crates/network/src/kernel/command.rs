//! Runs the external programs that the node's network needs: iptables and modprobe.

use std::io::ErrorKind;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::AsyncWriteExt;

use crate::error::{Error, Result};

const BASE_TIMEOUT_SECONDS: u64 = 60;
/// The timeout grows with the input. With a fixed timeout, a very large ruleset would fail on every retry.
const INPUT_BYTES_PER_EXTRA_SECOND: u64 = 50_000;

/// A program on the `PATH`.
#[derive(Clone, Debug)]
pub(super) struct Program {
    pub(super) name: String,
    /// The package that distributions ship it in.
    pub(super) package: &'static str,
}

impl Program {
    pub(super) fn is_installed(&self) -> bool {
        std::env::var_os("PATH").is_some_and(|path| std::env::split_paths(&path).any(|folder| folder.join(&self.name).is_file()))
    }

    /// Runs the program with `input` on its standard input, and returns its standard output.
    pub(super) async fn run(&self, operation: &'static str, args: &[&str], input: Option<&str>) -> Result<String> {
        let fail = |cause: String| Error::Program { operation, program: self.name.clone(), cause };
        let mut child = tokio::process::Command::new(&self.name)
            .args(args)
            .stdin(if input.is_some() { Stdio::piped() } else { Stdio::null() })
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .map_err(|error| match error.kind() {
                ErrorKind::NotFound => fail(format!("not found on the PATH; install the package {}", self.package)),
                _ => fail(format!("could not be started: {error}")),
            })?;
        let stdin = child.stdin.take();
        let write_input = async {
            if let (Some(mut stdin), Some(text)) = (stdin, input) {
                // If the program rejects its input, its standard error explains more than the broken pipe does.
                let _ = stdin.write_all(text.as_bytes()).await;
            }
        };
        let finished = async { tokio::join!(write_input, child.wait_with_output()).1 };
        let seconds = BASE_TIMEOUT_SECONDS + input.map_or(0, |text| text.len() as u64 / INPUT_BYTES_PER_EXTRA_SECOND);
        let output = tokio::time::timeout(Duration::from_secs(seconds), finished)
            .await
            .map_err(|_| fail(format!("timed out after {seconds} s")))?
            .map_err(|error| fail(error.to_string()))?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        // A transaction can fail once for each of its rules, and the error ends up in a condition of the Node.
        let stderr = String::from_utf8_lossy(&output.stderr);
        let lines: Vec<&str> =
            stderr.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with("Try `")).take(4).collect();
        Err(fail(format!("{}: {}", output.status, lines.join(" "))))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn the_error_for_a_missing_program_names_its_package() {
        let program = Program { name: "tricorn-no-such-program".into(), package: "iptables" };
        assert!(!program.is_installed());
        let error = program.run("read rules", &[], None).await.unwrap_err();
        assert_eq!(error.to_string(), "read rules: tricorn-no-such-program: not found on the PATH; install the package iptables");
    }
}
