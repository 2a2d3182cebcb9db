//! Formats each event as one line of text or JSON, unless the rate limiter drops it.
//!
//! Messages and fields may contain input from clients, so both formats escape line breaks and control characters.

use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use serde_json::Value;
use tracing::callsite::Identifier;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

use super::rate_limit::{Decision, RateLimiter};

/// The number of different warnings or errors that one call site may print at once.
pub const WARNING_BURST: u32 = 20;
/// The same for info lines. A node that starts all its pods logs a line for each from one call site.
const INFO_BURST: u32 = 200;

/// The value of `--log-format`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum LogFormat {
    // `console` is etcd's name for it. The empty string is an environment variable that is set to nothing.
    #[default]
    #[value(aliases = ["console", ""])]
    Text,
    Json,
}

/// The event formatter of the global subscriber.
pub struct Formatter {
    format: LogFormat,
    limiter: Mutex<RateLimiter<Identifier>>,
    hasher: RandomState,
}

impl Formatter {
    pub fn new(format: LogFormat) -> Self {
        Self { format, limiter: Mutex::new(RateLimiter::new()), hasher: RandomState::new() }
    }

    fn decide(&self, event: &Event<'_>, record: &Record) -> Decision {
        let burst = match record.level {
            Level::ERROR | Level::WARN => WARNING_BURST,
            Level::INFO => INFO_BURST,
            _ => return Decision::Print { suppressed: 0 },
        };
        let hash = self.hasher.hash_one((&record.message, &record.fields));
        let mut limiter = self.limiter.lock().unwrap_or_else(PoisonError::into_inner);
        limiter.decide(event.metadata().callsite(), hash, burst, Instant::now())
    }
}

impl<S: Subscriber + for<'a> LookupSpan<'a>, N: for<'a> FormatFields<'a> + 'static> FormatEvent<S, N> for Formatter {
    fn format_event(&self, _context: &FmtContext<'_, S, N>, mut writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let mut record = Record::of(event);
        match self.decide(event, &record) {
            Decision::Suppress => return Ok(()),
            Decision::Print { suppressed: 0 } => {}
            Decision::Print { suppressed } => record.fields.push(("suppressed", suppressed.into())),
        }
        let time = jiff::Timestamp::now();
        match self.format {
            LogFormat::Text => record.write_text(&mut writer, time),
            LogFormat::Json => record.write_json(&mut writer, time),
        }
    }
}

/// The content of one event.
struct Record {
    level: Level,
    target: String,
    message: String,
    fields: Vec<(&'static str, Value)>,
}

impl Record {
    fn of(event: &Event<'_>) -> Self {
        let metadata = event.metadata();
        let mut record =
            Self { level: *metadata.level(), target: metadata.target().to_owned(), message: String::new(), fields: Vec::new() };
        event.record(&mut record);
        record
    }

    /// `TIME LEVEL target: message key=value ...`. A value is quoted unless it is a single word.
    fn write_text(&self, writer: &mut Writer<'_>, time: jiff::Timestamp) -> fmt::Result {
        let Self { level, target, message, fields } = self;
        if writer.has_ansi_escapes() {
            write!(writer, "\x1b[2m{time:.6}\x1b[0m \x1b[{}m{level:>5}\x1b[0m \x1b[2m{target}:\x1b[0m ", ansi_color(*level))?;
        } else {
            write!(writer, "{time:.6} {level:>5} {target}: ")?;
        }
        for letter in message.chars() {
            if needs_escape(letter) { write!(writer, "{}", letter.escape_default())? } else { writer.write_char(letter)? }
        }
        for (name, value) in fields {
            match value {
                Value::String(text) if is_single_word(text) => write!(writer, " {name}={text}")?,
                Value::String(text) => write!(writer, " {name}={text:?}")?,
                value => write!(writer, " {name}={value}")?,
            }
        }
        writeln!(writer)
    }

    /// An object with the keys of etcd's log, which log collectors rely on (`level`, `ts`, `caller`, `msg`), and then the fields.
    fn write_json(&self, writer: &mut Writer<'_>, time: jiff::Timestamp) -> fmt::Result {
        let (level, caller, message) = (self.level.as_str().to_lowercase(), Value::from(&*self.target), Value::from(&*self.message));
        write!(writer, r#"{{"level":"{level}","ts":"{time:.6}","caller":{caller},"msg":{message}"#)?;
        self.fields.iter().try_for_each(|(name, value)| write!(writer, ",{}:{value}", Value::from(*name)))?;
        writeln!(writer, "}}")
    }

    fn add(&mut self, field: &Field, value: impl Into<Value>) {
        match (field.name(), value.into()) {
            ("message", Value::String(message)) => self.message = message,
            // Events from the `log` crate carry their origin in fields.
            ("log.target", Value::String(target)) => self.target = target,
            (name, _) if name.starts_with("log.") => {}
            (name, value) => self.fields.push((name.trim_start_matches("r#"), value)),
        }
    }
}

impl Visit for Record {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.add(field, format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.add(field, value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field, value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add(field, value);
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.add(field, value);
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add(field, value);
    }
}

/// Whether a character could start a new line or a terminal escape sequence.
fn needs_escape(letter: char) -> bool {
    letter.is_control() || matches!(letter, '\u{2028}' | '\u{2029}')
}

fn is_single_word(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic() && !b"\"=\\".contains(&byte))
}

fn ansi_color(level: Level) -> u8 {
    match level {
        Level::ERROR => 31,
        Level::WARN => 33,
        Level::INFO => 32,
        _ => 34,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The output of `log` in this format.
    fn logged(format: LogFormat, log: impl FnOnce()) -> String {
        let file = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt().with_ansi(false).with_max_level(Level::DEBUG).with_writer(file.reopen().unwrap());
        tracing::subscriber::with_default(subscriber.event_format(Formatter::new(format)).finish(), log);
        std::fs::read_to_string(file.path()).unwrap()
    }

    #[test]
    fn json_has_the_keys_of_etcd() {
        let text = logged(LogFormat::Json, || tracing::warn!("remote-addr" = %"a", tries = 2, "say \"no\"\n"));
        let mut line: Value = serde_json::from_str(&text).unwrap();
        assert!(line["ts"].take().as_str().unwrap().ends_with('Z') && text.lines().count() == 1, "{text}");
        let caller = module_path!();
        assert_eq!(
            line,
            serde_json::json!({"level": "warn", "ts": null, "caller": caller, "msg": "say \"no\"\n", "remote-addr": "a", "tries": 2})
        );
    }

    #[test]
    fn input_cannot_forge_a_line_or_a_field() {
        let input = "x\r\nERROR \u{1b}[2J\u{2028}\" admin=true";
        let text = logged(LogFormat::Text, || tracing::warn!(plain = "a:1", string = input, display = %input, "got {input}"));
        let escaped = r#""x\r\nERROR \u{1b}[2J\u{2028}\" admin=true""#;
        assert!(text.ends_with(&format!(" plain=a:1 string={escaped} display={escaped}\n")), "{text}");
        assert_eq!(text.chars().filter(|letter| needs_escape(*letter)).count(), 1, "{text}");
        assert!(text.contains(&format!("Z  WARN {}: got x\\r\\nERROR", module_path!())), "{text}");
    }

    #[test]
    fn repeats_are_dropped_and_counted_in_both_formats_except_at_debug_level() {
        for (format, count) in [(LogFormat::Text, " peer=b suppressed=2"), (LogFormat::Json, r#""peer":"b","suppressed":2}"#)] {
            let text = logged(format, || {
                for peer in ["a", "a", "a", "b"] {
                    tracing::debug!("connecting");
                    tracing::warn!(peer, "unreachable");
                }
            });
            assert_eq!((text.matches("connecting").count(), text.matches("unreachable").count()), (4, 2), "{text}");
            assert!(text.trim_end().ends_with(count), "{text}");
        }
    }
}
