//! What is logged, and how.

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context, Result, anyhow};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tricorn_apiserver::{RotatedFile, Rotation};

/// The variable that says what is logged, in the syntax of `tracing`'s filters: `info`, `tricorn_store=debug`, ... There is no `trace`.
const VARIABLE: &str = "TRICORN_LOG";
/// The variable that says how: `json`, or anything else for people.
const FORMAT: &str = "TRICORN_LOG_FORMAT";
/// Libraries that say at "info" what only their authors want to know; openraft warns at each try to reach a member that is away.
const QUIET: &str = "openraft=error,h2=warn,hyper=warn,tower=warn,rustls=warn,kube=warn,rocksdb=warn";

/// What the command line says of the log. The variables count more.
#[derive(Default)]
pub struct Logging<'a> {
    /// The least that is logged: `debug`, `info`, `warn` or `error`.
    pub level: Option<&'a str>,
    /// `json`, or anything else for people.
    pub format: Option<&'a str>,
    /// Where to: names of files, or `stderr` and `stdout`. Nothing stands for standard error.
    pub outputs: &'a [String],
    /// When those that are files are put aside; without it, never.
    pub rotation: Option<Rotation>,
}

/// Logs to standard error from now on: lines for people, or JSON with `TRICORN_LOG_FORMAT=json`.
pub fn start() {
    if let Err(error) = start_as(&Logging::default()) {
        eprintln!("tricorn: {error:#}");
    }
}

/// Logs from now on as somebody wants it.
pub fn start_as(wanted: &Logging<'_>) -> Result<()> {
    let filter = EnvFilter::try_from_env(VARIABLE).unwrap_or_else(|_| EnvFilter::new(filter(wanted.level)));
    let is_plain = wanted.outputs.is_empty();
    let writer = if is_plain {
        BoxMakeWriter::new(io::stderr)
    } else {
        BoxMakeWriter::new(Arc::new(Outputs::open(wanted.outputs, wanted.rotation)?))
    };
    let builder = tracing_subscriber::fmt().with_env_filter(filter).with_writer(writer);
    let format = std::env::var(FORMAT).ok();
    let started = if format.as_deref().or(wanted.format) == Some("json") {
        builder.json().try_init()
    } else {
        builder.with_ansi(is_plain && io::stderr().is_terminal()).try_init()
    };
    started.map_err(|error| anyhow!("logging could not be started: {error}"))
}

fn filter(level: Option<&str>) -> String {
    match level {
        Some("error") => "error".to_owned(),
        level => format!("{},{QUIET}", level.unwrap_or("info")),
    }
}

/// Every line goes to all of them.
struct Outputs(Vec<Output>);

enum Output {
    Plain(File),
    Rotated(Mutex<RotatedFile>),
}

impl Outputs {
    /// Opens them by etcd's names. Files are written on at their end, so that somebody else may cut them.
    fn open(names: &[String], rotation: Option<Rotation>) -> Result<Self> {
        let open = |name: &String| match (name.as_str(), rotation) {
            // systemd gives the journal what a unit says there.
            ("default" | "stderr" | "systemd/journal", _) => io::stderr().as_fd().try_clone_to_owned().map(File::from).map(Output::Plain),
            ("stdout", _) => io::stdout().as_fd().try_clone_to_owned().map(File::from).map(Output::Plain),
            (path, None) => File::options().create(true).append(true).open(path).map(Output::Plain),
            (path, Some(rotation)) => RotatedFile::open(path.into(), rotation).map(Mutex::new).map(Output::Rotated),
        };
        let opened: Result<_> = names.iter().map(|name| open(name).with_context(|| format!("log to {name}"))).collect();
        opened.map(Self)
    }
}

impl Write for &Outputs {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut outcome = Ok(line.len());
        for output in &self.0 {
            let written = match output {
                Output::Plain(file) => (&*file).write_all(line),
                Output::Rotated(file) => file.lock().unwrap_or_else(PoisonError::into_inner).append(line),
            };
            // One that is full does not keep the line from the others.
            if let Err(error) = written {
                outcome = Err(error);
            }
        }
        outcome
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_line_goes_to_all_files_behind_what_is_there() {
        let dir = tempfile::tempdir().unwrap();
        let names = ["a", "b"].map(|name| dir.path().join(name).display().to_string());
        for line in ["1\n", "2\n"] {
            let outputs = Outputs::open(&names, None).unwrap();
            (&outputs).write_all(line.as_bytes()).unwrap();
        }
        for name in &names {
            assert_eq!(std::fs::read_to_string(name).unwrap(), "1\n2\n");
        }
        let nowhere = dir.path().join("none/c").display().to_string();
        assert!(Outputs::open(&[nowhere], None).err().unwrap().to_string().starts_with("log to "));
    }

    #[test]
    fn a_level_does_not_wake_the_libraries() {
        assert!(filter(None).starts_with("info,openraft=error"));
        assert!(filter(Some("debug")).starts_with("debug,openraft=error"));
        assert_eq!(filter(Some("error")), "error");
    }
}
