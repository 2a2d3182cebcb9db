//! What is logged, and how.

use std::fmt;
use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context, Result, anyhow};
use serde_json::{Map, Value};
use tracing::{Event, Subscriber};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::{JsonFields, Writer};
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;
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
        builder.event_format(Json).try_init()
    } else {
        let wants_color = std::env::var_os("NO_COLOR").is_none_or(|said| said.is_empty());
        builder.with_ansi(is_plain && wants_color && io::stderr().is_terminal()).try_init()
    };
    started.map_err(|error| anyhow!("logging could not be started: {error}"))
}

fn filter(level: Option<&str>) -> String {
    match level {
        Some("error") => "error".to_owned(),
        level => format!("{},{QUIET}", level.unwrap_or("info")),
    }
}

/// Lines with the keys that etcd's have, by which collectors of logs go: `level`, `ts`, `caller` and `msg`, and the event's fields beside them.
struct Json;

impl<S: Subscriber + for<'a> LookupSpan<'a>, N: for<'a> FormatFields<'a> + 'static> FormatEvent<S, N> for Json {
    fn format_event(&self, _context: &FmtContext<'_, S, N>, mut writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let (mut fields, mut time, about) = (String::new(), String::new(), event.metadata());
        JsonFields::new().format_fields(Writer::new(&mut fields), event)?;
        SystemTime.format_time(&mut Writer::new(&mut time))?;
        let mut fields: Map<String, Value> = serde_json::from_str(&fields).map_err(|_| fmt::Error)?;
        let message = fields.remove("message").unwrap_or_else(|| "".into());
        let (level, caller) = (about.level().as_str().to_lowercase(), Value::from(about.target()));
        write!(writer, r#"{{"level":"{level}","ts":"{time}","caller":{caller},"msg":{message}"#)?;
        fields.into_iter().try_for_each(|(name, value)| write!(writer, ",{}:{value}", Value::from(name)))?;
        writeln!(writer, "}}")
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
    fn json_has_the_keys_of_etcd() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt().event_format(Json).with_writer(file.reopen().unwrap()).finish();
        tracing::subscriber::with_default(subscriber, || tracing::warn!("remote-addr" = %"a", tries = 2, "say \"no\"\n"));
        let text = std::fs::read_to_string(file.path()).unwrap();
        let mut line: Value = serde_json::from_str(&text).unwrap();
        assert!(line["ts"].take().as_str().unwrap().ends_with('Z') && text.lines().count() == 1, "{text}");
        let caller = module_path!();
        assert_eq!(
            line,
            serde_json::json!({"level": "warn", "ts": null, "caller": caller, "msg": "say \"no\"\n", "remote-addr": "a", "tries": 2})
        );
    }

    #[test]
    fn a_level_does_not_wake_the_libraries() {
        assert!(filter(None).starts_with("info,openraft=error"));
        assert!(filter(Some("debug")).starts_with("debug,openraft=error"));
        assert_eq!(filter(Some("error")), "error");
    }
}
