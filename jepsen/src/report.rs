//! Writes the results of a run: its history, its verdicts and an HTML report.

mod operations;
mod page;
mod plot;
mod timeline;

#[cfg(test)]
mod tests;

use crate::check::contents::not_replayed;
use crate::check::{Validity, Verdict};
use crate::history::{History, edn, json};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::fs::{self, File};
use std::io::{self, BufWriter};
use std::path::Path;

/// The parameters of a run.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct RunInfo {
    /// The run's name.
    pub name: String,
    /// The system under test.
    pub target: String,
    /// The workload's name.
    pub workload: String,
    /// The faults, separated by commas.
    pub nemesis: String,
    /// The random seed.
    pub seed: u64,
    /// The start time, in Unix seconds.
    pub started: u64,
    /// How long it took.
    pub seconds: f64,
}

/// A run in one line.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Summary {
    /// The worst result of any checker.
    pub valid: Validity,
    /// The line.
    pub line: String,
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.line)
    }
}

#[derive(Serialize)]
struct Results<'a> {
    run: &'a RunInfo,
    summary: &'a Summary,
    verdicts: &'a [Verdict],
}

/// Summarizes a run. Invalid takes precedence over unknown, and unknown over valid.
pub fn summary(run: &RunInfo, history: &History, verdicts: &[Verdict]) -> Summary {
    let worst = [Validity::Invalid, Validity::Unknown, Validity::Valid];
    let valid = worst.into_iter().find(|worst| verdicts.iter().any(|verdict| verdict.valid == *worst)).unwrap_or(Validity::NothingToCheck);
    let of = |valid| {
        let names: Vec<&str> = verdicts.iter().filter(|verdict| verdict.valid == valid).map(|verdict| verdict.checker.as_str()).collect();
        names.join(", ")
    };
    let operations = operations::operations(history);
    let ok = operations.iter().filter(|operation| operation.end == operations::Completion::Ok).count();
    let mut line = format!(
        "{} {}: {} on {} with {}, seed {}, {:.0} s, {} operations, {ok} ok",
        valid,
        run.name,
        run.workload,
        run.target,
        run.nemesis,
        run.seed,
        run.seconds,
        operations.len()
    );
    match valid {
        Validity::Invalid | Validity::Unknown => line.push_str(&format!("; {valid}: {}", of(valid))),
        Validity::Valid | Validity::NothingToCheck => line.push_str(&format!("; checked: {}", of(Validity::Valid))),
    }
    if let Some(why) = not_replayed(history) {
        line.push_str(&format!("; replay on etcd skipped: {why}"));
    }
    Summary { valid, line }
}

/// The log files of a run, relative to its directory.
fn logs(folder: &Path) -> io::Result<Vec<String>> {
    let saved = folder.join("logs");
    if !saved.is_dir() {
        return Ok(Vec::new());
    }
    let mut logs = Vec::new();
    for file in fs::read_dir(saved)? {
        logs.push(format!("logs/{}", file?.file_name().to_string_lossy()));
    }
    logs.sort_unstable();
    Ok(logs)
}

/// Writes `results.json`, `history.jsonl`, `history.edn` and `index.html`. The page links the files that are already in `logs/`.
pub fn write(folder: &Path, run: &RunInfo, history: &History, verdicts: &[Verdict]) -> io::Result<Summary> {
    fs::create_dir_all(folder)?;
    let create = |name: &str| File::create(folder.join(name)).map(BufWriter::new);
    let summary = summary(run, history, verdicts);
    json::write(history, create("history.jsonl")?)?;
    edn::write(history, create("history.edn")?)?;
    let results = serde_json::to_vec_pretty(&Results { run, summary: &summary, verdicts })?;
    fs::write(folder.join("results.json"), results)?;
    fs::write(folder.join("index.html"), page::page(&page::Run { run, history, verdicts, line: &summary.line, logs: &logs(folder)? }))?;
    Ok(summary)
}

/// Reads a run that [`write`] saved, to check it again.
pub fn read(folder: &Path) -> io::Result<(RunInfo, History)> {
    #[derive(Deserialize)]
    struct SavedResults {
        run: RunInfo,
    }
    let saved: SavedResults = serde_json::from_slice(&fs::read(folder.join("results.json"))?)?;
    let history = json::read(io::BufReader::new(File::open(folder.join("history.jsonl"))?))?;
    Ok((saved.run, history))
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}
