//! Reads and writes histories as JSON Lines, one entry per line.

use super::{Entry, History};
use std::io::{BufRead, Error, ErrorKind, Result, Write};

/// Writes a history.
pub fn write(history: &History, mut to: impl Write) -> Result<()> {
    for entry in &history.entries {
        serde_json::to_writer(&mut to, entry)?;
        to.write_all(b"\n")?;
    }
    to.flush()
}

/// Reads a history, skipping empty lines. An error names the invalid line.
pub fn read(from: impl BufRead) -> Result<History> {
    let mut history = History::default();
    for (number, line) in from.lines().enumerate() {
        let line = line?;
        if line.trim().is_empty() {
            continue;
        }
        let entry: Entry = serde_json::from_str(&line)
            .map_err(|error| Error::new(ErrorKind::InvalidData, format!("line {} is not a history entry: {error}", number + 1)))?;
        history.entries.push(entry);
    }
    Ok(history)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Phase, Process};
    use serde_json::json;

    #[test]
    fn history_round_trips() {
        let entry = |index, process, phase, value| Entry {
            index,
            time: 7,
            process,
            node: Some("s1".into()),
            phase,
            f: "kv".into(),
            value,
            error: None,
        };
        let entries = vec![
            entry(0, Process::Client(3), Phase::Invoke, json!({"range": {"key": "a\nb"}})),
            entry(1, Process::Nemesis, Phase::Info, json!(null)),
        ];
        let history = History { entries };
        let mut text = Vec::new();
        write(&history, &mut text).unwrap();
        assert_eq!(text.iter().filter(|byte| **byte == b'\n').count(), 2);
        assert_eq!(read(text.as_slice()).unwrap(), history);
        assert!(read(&b"{}\n"[..]).unwrap_err().to_string().starts_with("line 1 is not a history entry"));
    }
}
