//! `/etc/tricorn/config.yaml`, whose keys are the names of flags. Flags take precedence over environment variables, and those over the file.
//!
//! Each key that the command takes is inserted into its command line, so clap checks it like a flag.

mod document;
mod invocation;
mod keys;
mod unused;
mod values;
mod variables;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail};
use clap::builder::Resettable;
use clap::error::{ContextKind, ContextValue};
use clap::{ArgMatches, Command};

use document::{Document, Entry};
use invocation::Invocation;
use keys::Keys;
pub use keys::worker_keys;

/// `TRICORN_CONFIG` overrides it.
pub const DEFAULT_PATH: &str = "/etc/tricorn/config.yaml";
/// These are needed to repair a host, so they report what is wrong with the file and use the rest of it.
const TOLERANT_COMMANDS: [&str; 3] = ["version", "doctor", "uninstall"];
/// The output of these is the same on every host.
const UNCONFIGURED_COMMANDS: [&str; 2] = ["manual", "completion"];

/// The settings of a command, from all three sources.
pub struct Settings {
    pub matches: ArgMatches,
    /// What is wrong with the file, if the command runs anyway.
    pub problems: Vec<String>,
    /// The settings of a server or agent that have no effect.
    pub unused: Vec<String>,
}

/// Parses `arguments` together with the environment and the file. A mistake on the command line, or a request for help, is a
/// [`clap::Error`].
pub fn parse(command: Command, arguments: Vec<OsString>) -> Result<Settings> {
    let named = std::env::var_os("TRICORN_CONFIG").filter(|path| !path.is_empty());
    let file = File { is_optional: named.is_none(), path: named.map_or_else(|| DEFAULT_PATH.into(), PathBuf::from) };
    parse_with(&file, command, arguments)
}

/// The keys in `text`, each with the values that its flag in one of `commands` would get. A key without such a flag has no values.
pub fn read(text: &str, commands: &[Command]) -> Result<BTreeMap<String, Vec<String>>> {
    let Document { entries, problems } = Document::parse(text);
    if let Some((line, problem)) = problems.first() {
        bail!("line {line}: {problem}");
    }
    let with_values = |entry: Entry| {
        let flag = commands.iter().flat_map(Command::get_arguments).find(|flag| flag.get_long() == Some(entry.key.as_str()));
        let values =
            flag.map(|flag| values::of(&entry, flag)).transpose().with_context(|| format!("line {}: {}", entry.line, entry.key))?;
        Ok((entry.key, values.unwrap_or_default()))
    };
    entries.into_iter().filter(Entry::is_set).map(with_values).collect()
}

struct File {
    path: PathBuf,
    is_optional: bool,
}

fn parse_with(file: &File, command: Command, arguments: Vec<OsString>) -> Result<Settings> {
    let typed = command.clone().ignore_errors(true).try_get_matches_from(&arguments)?;
    let invocation = Invocation::new(&command, &typed, &arguments);
    let is_tolerant = TOLERANT_COMMANDS.contains(&invocation.name());
    let mut problems = Vec::new();
    let mut document = Document::default();
    if !invocation.levels.is_empty() && !UNCONFIGURED_COMMANDS.contains(&invocation.name()) {
        match tricorn_cluster::text_file::read(&file.path) {
            Ok(text) => document = Document::parse(&text),
            Err(error) if file.is_optional && error.kind() == ErrorKind::NotFound => {}
            Err(error) => {
                problems.push(format!("failed to read the configuration {}: {error}", file.path.display()));
                // Only root can read a file that holds a token, but any user may run a client.
                let is_client = invocation.role().is_none() && invocation.name() != "etcd";
                if !(is_tolerant || (is_client && file.is_optional && error.kind() == ErrorKind::PermissionDenied)) {
                    bail!(problems.concat());
                }
            }
        }
    }
    let Document { entries, problems: mut mistakes } = document;
    let keys = Keys::new(&command, &entries);
    mistakes.extend(entries.iter().filter_map(|entry| Some((entry.line, keys.refusal(&entry.key, invocation.name())?))));
    let Selection { mut inserted, mut unused } = select(&invocation, &keys, &entries, &worker_keys(&command), &mut mistakes);
    mistakes.sort();
    problems.extend(mistakes.iter().map(|(line, text)| at(&file.path, *line, text)));
    if !mistakes.is_empty() && !is_tolerant {
        bail!(problems.join("\n"));
    }

    // `--token-file` overrides the variable of `--token` too.
    let has_token_file = invocation.is_typed("token-file");
    let command = variables::adapt(command, &|flag| {
        if has_token_file && flag.get_long() == Some("token") { flag.env(Resettable::Reset) } else { flag }
    });
    let matches = loop {
        let mut line = arguments.clone();
        // From the back, so that the positions stay valid.
        for one in inserted.iter().rev() {
            line.splice(one.position..one.position, one.arguments.iter().map(OsString::from));
        }
        let error = match command.clone().try_get_matches_from(line) {
            Ok(matches) => break matches,
            Err(error) => error,
        };
        let Some(index) = inserted.iter().position(|one| is_about(&error, &one.entry.key)) else { return Err(error.into()) };
        let problem = at(&file.path, inserted.remove(index).entry.line, &summary(&error));
        if !is_tolerant {
            return Err(anyhow!(problem));
        }
        problems.push(problem);
    };
    if invocation.name() == "server"
        && let Some((_, server)) = matches.subcommand()
    {
        let line_of = |key| inserted.iter().find(|one| one.entry.key == key).map(|one| one.entry.line);
        unused.extend(unused::cluster_settings(server).into_iter().map(|(key, text)| (line_of(key), text)));
    }
    let unused = unused.into_iter().map(|(line, text)| line.map_or_else(|| format!("--{text}"), |line| at(&file.path, line, &text)));
    Ok(Settings { matches, problems, unused: unused.collect() })
}

fn at(path: &Path, line: usize, text: &str) -> String {
    format!("{}, line {line}: {text}", path.display())
}

/// Whether `error` refuses the flag `--key`.
fn is_about(error: &clap::Error, key: &str) -> bool {
    use clap::error::ErrorKind::{ArgumentConflict, InvalidValue, ValueValidation};
    let is_key = |flag: &String| flag.trim_start_matches('-').split([' ', '=', '[']).next() == Some(key);
    matches!(error.kind(), InvalidValue | ValueValidation | ArgumentConflict)
        && matches!(error.get(ContextKind::InvalidArg), Some(ContextValue::String(flag)) if is_key(flag))
}

/// clap's message on one line, without the usage.
fn summary(error: &clap::Error) -> String {
    let text = error.render().to_string();
    let lines = text.trim_start_matches("error: ").lines().take_while(|line| !line.is_empty());
    lines.map(str::trim).collect::<Vec<_>>().join(" ")
}

/// A key as arguments.
struct Inserted<'a> {
    entry: &'a Entry,
    position: usize,
    arguments: Vec<String>,
}

struct Selection<'a> {
    /// Ordered by position.
    inserted: Vec<Inserted<'a>>,
    /// Each with its line.
    unused: Vec<(Option<usize>, String)>,
}

/// Decides which keys go into the command line. A value of the wrong shape is added to `mistakes`.
fn select<'a>(
    invocation: &Invocation<'_>,
    keys: &Keys,
    entries: &'a [Entry],
    worker_keys: &[&str],
    mistakes: &mut Vec<(usize, String)>,
) -> Selection<'a> {
    let find = |key: &str| entries.iter().find(|entry| entry.key == key && entry.is_set());
    let role = invocation.role();
    let has_worker = invocation.switch("worker").or_else(|| find("worker").and_then(Entry::boolean)).unwrap_or(false);
    let (mut inserted, mut unused) = (Vec::new(), Vec::new());
    for entry in entries.iter().filter(|entry| entry.is_set()) {
        let key = entry.key.as_str();
        let flags: Vec<_> =
            invocation.flags().filter(|(level, flag)| keys.key_of(invocation.name(), &level.command, flag) == Some(key)).collect();
        let reason = match role {
            Some(role) if flags.is_empty() => unused::foreign_key(key, role, keys),
            Some("server") if !has_worker && worker_keys.contains(&key) => {
                Some(format!("{key} has no effect on a server without `worker: true`"))
            }
            Some(_) if key == "token-file" && find("token").is_some() => Some(format!("{key} has no effect, because token is set")),
            _ => None,
        };
        if let Some(reason) = reason {
            unused.push((Some(entry.line), reason));
            continue;
        }
        for (level, flag) in flags {
            let is_given = level.is_typed(flag) || variables::value(flag).is_some() || invocation.turned_off.contains(&entry.key);
            if is_given || level.is_displaced(flag) {
                continue;
            }
            match values::arguments(entry, flag) {
                Ok(arguments) => inserted.push(Inserted { entry, position: level.position, arguments }),
                Err(error) => mistakes.push((entry.line, format!("{key}: {error}"))),
            }
        }
    }
    inserted.sort_by_key(|one| one.position);
    Selection { inserted, unused }
}

#[cfg(test)]
mod tests;
