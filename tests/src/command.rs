//! Runs commands and asserts on their output.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;

/// The default timeout of a command.
const DEADLINE: Duration = Duration::from_secs(300);

/// The result of a command.
#[derive(Debug)]
pub struct CommandOutput {
    /// The command line.
    pub line: String,
    /// Its exit code; `None` if a signal killed it.
    pub code: Option<i32>,
    /// Its standard output.
    pub out: String,
    /// Its standard error.
    pub err: String,
}

impl CommandOutput {
    /// The standard output of a command that must have succeeded.
    ///
    /// # Panics
    /// If it failed, with all its output.
    #[track_caller]
    pub fn ok(self) -> String {
        assert_eq!(self.code, Some(0), "`{}` failed:\n{}{}", self.line, self.out, self.err);
        self.out
    }

    /// Standard output on success and standard error on failure, for [`until`](crate::until).
    ///
    /// # Errors
    /// If the command failed.
    pub fn result(self) -> Result<String, String> {
        if self.code == Some(0) { Ok(self.out) } else { Err(self.err) }
    }

    /// Asserts that the command exited with `code` and printed all of `words`. Returns its combined output.
    ///
    /// # Panics
    /// If it did not, or if it panicked.
    #[track_caller]
    pub fn fails(self, code: i32, words: &[&str]) -> String {
        let text = format!("{}{}", self.out, self.err);
        assert_eq!(self.code, Some(code), "`{}` should have failed with {code}:\n{text}", self.line);
        for word in words {
            assert!(text.contains(word), "`{}` did not print {word:?}:\n{text}", self.line);
        }
        assert!(!text.contains("panicked"), "`{}` panicked:\n{text}", self.line);
        text
    }
}

/// The binary under test: `TRICORN_BINARY`, or the one in the same Cargo profile directory as the tests.
///
/// # Panics
/// If it does not exist.
pub fn binary() -> PathBuf {
    if let Some(path) = std::env::var_os("TRICORN_BINARY") {
        return path.into();
    }
    let tests = std::env::current_exe().expect("the test's own path");
    let profile = tests.ancestors().find(|dir| dir.ends_with("debug") || dir.ends_with("release"));
    let built = profile.expect("tests are built with the dev or the release profile").join("tricorn");
    assert!(built.is_file(), "no binary at {}: run `make test`, or set TRICORN_BINARY", built.display());
    built
}

/// Runs a program with extra environment variables.
pub async fn run<S: AsRef<OsStr>>(program: impl AsRef<OsStr>, arguments: &[S], variables: &[(&str, &Path)]) -> CommandOutput {
    run_within(DEADLINE, program, arguments, variables).await
}

/// Runs a program with a timeout.
///
/// # Panics
/// If it fails to start or times out.
pub async fn run_within<S: AsRef<OsStr>>(
    deadline: Duration,
    program: impl AsRef<OsStr>,
    arguments: &[S],
    variables: &[(&str, &Path)],
) -> CommandOutput {
    let mut command = Command::new(program.as_ref());
    command.args(arguments).envs(variables.iter().copied()).kill_on_drop(true);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let line = std::iter::once(program.as_ref()).chain(arguments.iter().map(AsRef::as_ref)).map(OsStr::to_string_lossy);
    let line = line.collect::<Vec<_>>().join(" ");
    let output = tokio::time::timeout(deadline, command.output()).await;
    let output = output.unwrap_or_else(|_| panic!("`{line}` did not exit within {deadline:?}"));
    let output = output.unwrap_or_else(|error| panic!("`{line}` could not be started: {error}"));
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
    CommandOutput { line, code: output.status.code(), out: text(output.stdout), err: text(output.stderr) }
}
