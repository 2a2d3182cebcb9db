//! Turns the entries of a CRI log file into the text that a client asked for.

use k8s_openapi::jiff::Timestamp;

/// One line of a log file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct LogLine<'a> {
    /// The time as written.
    time: &'a str,
    /// `stdout` or `stderr`.
    stream: &'a str,
    /// Whether the next entry continues this line.
    partial: bool,
    /// The text, without the line end.
    text: &'a [u8],
}

/// Reads `TIME STREAM TAGS TEXT`.
fn parse(line: &[u8]) -> Option<LogLine<'_>> {
    let mut parts = line.splitn(4, |byte| *byte == b' ');
    let time = std::str::from_utf8(parts.next()?).ok()?;
    let stream = std::str::from_utf8(parts.next()?).ok()?;
    let tags = parts.next()?;
    let text = parts.next().unwrap_or_default();
    Some(LogLine { time, stream, partial: tags.split(|byte| *byte == b':').any(|tag| tag == b"P"), text })
}

/// The options of a log request.
#[derive(Debug, Clone, Default)]
pub struct LogOptions {
    /// Keep streaming while the container runs.
    pub follow: bool,
    /// Only the last lines.
    pub tail: Option<usize>,
    /// Only from this time on.
    pub since: Option<Timestamp>,
    /// Prefix each line with its timestamp.
    pub timestamps: bool,
    /// At most this many bytes.
    pub limit_bytes: Option<usize>,
    /// `stdout` or `stderr`; none is both.
    pub stream: Option<String>,
}

/// Formats the entries of one log in order.
#[derive(Debug, Default)]
pub(super) struct Formatter {
    pub options: LogOptions,
    /// Whether the last entry ended in the middle of a line.
    is_in_line: bool,
}

impl Formatter {
    pub fn new(options: LogOptions) -> Self {
        Self { options, is_in_line: false }
    }

    /// Appends the text of the whole entries in `entries` to `out`, and returns their length.
    pub fn append(&mut self, entries: &[u8], out: &mut Vec<u8>) -> usize {
        let Some(end) = entries.iter().rposition(|byte| *byte == b'\n') else { return 0 };
        for line in entries[..end].split(|byte| *byte == b'\n').filter_map(parse) {
            let LogOptions { stream, since, timestamps, .. } = &self.options;
            let is_too_old = since.is_some_and(|since| line.time.parse::<Timestamp>().is_ok_and(|time| time < since));
            if is_too_old || stream.as_deref().is_some_and(|stream| stream != line.stream) {
                continue;
            }
            if *timestamps && !self.is_in_line {
                out.extend_from_slice(with_nine_decimals(line.time).as_bytes());
                out.push(b' ');
            }
            out.extend_from_slice(line.text);
            out.extend((!line.partial).then_some(b'\n'));
            self.is_in_line = line.partial;
        }
        end + 1
    }
}

/// The runtime drops trailing zeros. With them, timestamps line up and sort as text.
fn with_nine_decimals(time: &str) -> String {
    let Some((seconds, rest)) = time.split_at_checked("2026-01-01T00:00:00".len()) else { return time.to_owned() };
    let rest = rest.trim_start_matches('.');
    let (decimals, zone) = rest.split_at(rest.bytes().take_while(u8::is_ascii_digit).count());
    format!("{seconds}.{decimals:0<9}{zone}")
}
