//! Sets up `tracing`: the filter, the line format, the rate limit and the outputs.

mod format;
mod outputs;
mod rate_limit;

use std::io::{self, IsTerminal};
use std::sync::{Arc, OnceLock};

use anyhow::{Result, anyhow};
use clap::ValueEnum;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tricorn_apiserver::Rotation;

use format::Formatter;
pub use format::LogFormat;
use outputs::Outputs;

/// The log filter in `tracing`'s syntax, such as `info` or `tricorn_store=debug`. Release builds have no `trace` level.
const FILTER_VARIABLE: &str = "TRICORN_LOG";
const FORMAT_VARIABLE: &str = "TRICORN_LOG_FORMAT";
/// Libraries whose info lines are of no use to an operator. openraft also warns about every attempt to reach a member that is down.
const LIBRARY_FILTER: &str = "openraft=error,h2=warn,hyper=warn,tower=warn,rustls=warn,kube=error,rocksdb=warn";

/// Warnings from before the log's format was known.
static EARLY_WARNINGS: OnceLock<Vec<String>> = OnceLock::new();

// The logging flags of all commands but `tricorn etcd`, which has etcd's. Not a doc comment, which clap would show as the command's help.
#[derive(clap::Args)]
pub struct LogFlags {
    /// Log format [default: text]
    #[arg(long, env = FORMAT_VARIABLE, value_name = "FORMAT")]
    log_format: Option<LogFormat>,
}

impl LogFlags {
    /// Starts logging to standard error.
    pub fn start(&self) -> Result<()> {
        start(&LogConfig { format: self.log_format.unwrap_or_default(), ..LogConfig::default() })
    }

    /// The `arguments` of a child process, plus this process's `--log-format` unless they have their own.
    pub fn passed_on(&self, arguments: &[String]) -> Vec<String> {
        let has_own = arguments.iter().any(|argument| argument.starts_with("--log-format"));
        let format = self.log_format.filter(|_| !has_own).and_then(|format| format.to_possible_value());
        arguments.iter().cloned().chain(format.map(|format| format!("--log-format={}", format.get_name()))).collect()
    }
}

impl LogFormat {
    /// The value of `TRICORN_LOG_FORMAT`, if it is set.
    pub fn from_environment() -> Result<Option<Self>> {
        let Some(name) = std::env::var(FORMAT_VARIABLE).ok().filter(|name| !name.is_empty()) else { return Ok(None) };
        Self::from_str(&name, false).map(Some).map_err(|_| anyhow!("{FORMAT_VARIABLE}={name}: expected text or json"))
    }
}

/// What to log, how and where.
#[derive(Default)]
pub struct LogConfig<'a> {
    /// The minimum level: `debug`, `info`, `warn` or `error`. `TRICORN_LOG` overrides it.
    pub level: Option<&'a str>,
    pub format: LogFormat,
    /// File names, `stderr` or `stdout`. Empty means standard error.
    pub outputs: &'a [String],
    /// When to rotate the outputs that are files; `None` for never.
    pub rotation: Option<Rotation>,
}

/// Has [`start`] log `warnings`. Only the first call counts.
pub fn warn_at_start(warnings: Vec<String>) {
    EARLY_WARNINGS.get_or_init(|| warnings);
}

/// Installs the global subscriber.
pub fn start(config: &LogConfig<'_>) -> Result<()> {
    let filter = EnvFilter::try_from_env(FILTER_VARIABLE).unwrap_or_else(|_| EnvFilter::new(filter(config.level)));
    let is_stderr = config.outputs.is_empty();
    let writer = if is_stderr {
        BoxMakeWriter::new(io::stderr)
    } else {
        BoxMakeWriter::new(Arc::new(Outputs::open(config.outputs, config.rotation)?))
    };
    let use_color = is_stderr && io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    let subscriber = tracing_subscriber::fmt().with_env_filter(filter).with_writer(writer).with_ansi(use_color);
    // A failed write would be reported with `eprintln!`, which panics if standard error is what failed, as it does once a terminal closes.
    let subscriber = subscriber.log_internal_errors(!is_stderr).event_format(Formatter::new(config.format));
    subscriber.try_init().map_err(|error| anyhow!("failed to start logging: {error}"))?;
    let warnings = EARLY_WARNINGS.get().map_or(&[][..], Vec::as_slice);
    // Many warnings share lines, or the rate limit would drop some.
    for line in warnings.chunks(warnings.len().div_ceil(format::WARNING_BURST as usize).max(1)) {
        tracing::warn!("{}", line.join("; "));
    }
    Ok(())
}

fn filter(level: Option<&str>) -> String {
    match level {
        Some("error") => "error".to_owned(),
        level => format!("{},{LIBRARY_FILTER}", level.unwrap_or("info")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_does_not_enable_the_libraries() {
        assert!(filter(None).starts_with("info,openraft=error"));
        assert!(filter(Some("debug")).starts_with("debug,openraft=error"));
        assert_eq!(filter(Some("error")), "error");
    }

    #[test]
    fn a_child_gets_the_format_unless_it_has_its_own() {
        let json = LogFlags { log_format: Some(LogFormat::Json) };
        assert_eq!(json.passed_on(&["--a".into()]), ["--a", "--log-format=json"]);
        assert_eq!(json.passed_on(&["--log-format=text".into()]), ["--log-format=text"]);
        assert!(LogFlags { log_format: None }.passed_on(&[]).is_empty());
    }
}
