//! What the command line and the environment say, before the file is added.

use std::ffi::OsString;

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};

use super::{values, variables};

/// Keys that yield to another setting if that is a flag or a variable, although clap accepts both. A server that is told to join must not
/// create a cluster because of an old key.
const YIELDS_TO: [(&str, &str); 3] = [("token", "token-file"), ("token-file", "token"), ("cluster-init", "join")];

/// The subcommands on the command line, outermost first.
pub struct Invocation<'a> {
    pub levels: Vec<Level<'a>>,
    /// The switches that `tricorn etcd` was told to leave off. They are missing from its rewritten command line.
    pub turned_off: Vec<String>,
}

pub struct Level<'a> {
    pub command: Command,
    typed: &'a ArgMatches,
    /// The index of the argument after the subcommand's name.
    pub position: usize,
}

impl<'a> Invocation<'a> {
    pub fn new(root: &Command, mut typed: &'a ArgMatches, arguments: &[OsString]) -> Self {
        let (mut levels, mut turned_off) = (Vec::<Level<'_>>::new(), Vec::new());
        while let Some((name, matches)) = typed.subcommand() {
            let (parent, start) = levels.last().map_or((root, 1), |level| (&level.command, level.position));
            let Some(mut command) = parent.find_subcommand(name).cloned() else { break };
            if levels.is_empty() {
                let is_off = |flag: &&Arg| !flag.get_action().takes_values() && !flag.get_default_values().is_empty();
                turned_off = command.get_arguments().filter(is_off).filter_map(Arg::get_long).map(str::to_owned).collect();
                // Copies global flags into the subcommands.
                command.build();
            }
            let needs_value = |word: &OsString| {
                let long = word.to_str().and_then(|word| word.strip_prefix("--"));
                long.is_some() && parent.get_arguments().any(|flag| flag.get_long() == long && flag.get_action().takes_values())
            };
            let is_name = |word: &OsString| parent.find_subcommand(word).is_some_and(|found| found.get_name() == name);
            let Some(index) = (start..arguments.len()).find(|&at| is_name(&arguments[at]) && !needs_value(&arguments[at - 1])) else {
                break;
            };
            levels.push(Level { command, typed: matches, position: index + 1 });
            typed = matches;
        }
        Self { levels, turned_off }
    }

    /// The outermost subcommand.
    pub fn name(&self) -> &str {
        self.levels.first().map_or("", |level| level.command.get_name())
    }

    /// `server` or `agent`, if that is the command.
    pub fn role(&self) -> Option<&str> {
        Some(self.name()).filter(|name| ["server", "agent"].contains(name))
    }

    /// The flags that the file may set, innermost first.
    pub fn flags(&self) -> impl Iterator<Item = (&Level<'a>, &Arg)> {
        let levels = self.levels.iter().rev().enumerate();
        let open = levels.filter(|(depth, level)| *depth == 0 || !level.command.is_args_conflicts_with_subcommands_set());
        open.flat_map(|(depth, level)| {
            level.command.get_arguments().filter(move |flag| depth == 0 || !flag.is_global_set()).map(move |flag| (level, flag))
        })
    }

    pub fn is_typed(&self, long: &str) -> bool {
        self.flags().any(|(level, flag)| flag.get_long() == Some(long) && level.is_typed(flag))
    }

    /// Whether a flag or a variable turns the switch on or off.
    pub fn switch(&self, long: &str) -> Option<bool> {
        let (level, flag) = self.flags().find(|(_, flag)| flag.get_long() == Some(long))?;
        if level.is_typed(flag) {
            return level.typed.try_get_one(flag.get_id().as_str()).ok()?.copied();
        }
        values::boolean(&variables::value(flag)?)
    }
}

impl Level<'_> {
    pub fn is_typed(&self, flag: &Arg) -> bool {
        let id = flag.get_id().as_str();
        self.typed.ids().any(|known| known == id) && self.typed.value_source(id) == Some(ValueSource::CommandLine)
    }

    /// Whether `flag` yields to another that is given as a flag or a variable.
    pub fn is_displaced(&self, flag: &Arg) -> bool {
        let excludes = |one: &Arg, other: &Arg| self.command.get_arg_conflicts_with(one).iter().any(|it| it.get_id() == other.get_id());
        let yields_to = |other: &Arg| flag.get_long().zip(other.get_long()).is_some_and(|pair| YIELDS_TO.contains(&pair));
        let mut given = self.command.get_arguments().filter(|other| self.is_typed(other) || variables::is_in_effect(other));
        given.any(|other| yields_to(other) || excludes(flag, other) || excludes(other, flag))
    }
}
