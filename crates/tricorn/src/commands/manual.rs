//! `tricorn manual`: documentation that is generated from the definitions of the flags.

mod man_page;
mod reference;
mod sample;

use std::io::{ErrorKind, Write};

use anyhow::Result;
use clap::{Arg, Command, ValueEnum};

/// Print the man page, the flag reference or a sample configuration
#[derive(clap::Args)]
#[command(after_help = "Examples:\n  tricorn manual man | man -l -\n  tricorn manual config > config.yaml")]
pub struct Args {
    /// What to print
    page: Page,
}

#[derive(Clone, Copy, ValueEnum)]
enum Page {
    /// The man page, in roff
    Man,
    /// The flags of all commands, in Markdown
    Flags,
    /// A configuration file with every key of a server and an agent commented out
    Config,
}

impl Args {
    /// Describes the top-level `command`.
    pub fn run(self, command: Command) -> Result<()> {
        let text = match self.page {
            Page::Man => man_page::render(&command)?,
            Page::Flags => reference::render(&command),
            Page::Config => sample::render(&command),
        };
        match std::io::stdout().write_all(text.as_bytes()) {
            // The reader, such as `head`, has seen enough.
            Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
            written => Ok(written?),
        }
    }
}

/// The visible commands below `parent`, each with its full name.
fn commands<'a>(name: &str, parent: &'a Command) -> Vec<(String, &'a Command)> {
    let visible = parent.get_subcommands().filter(|command| !command.is_hide_set());
    let with_descendants = |command: &'a Command| {
        let name = format!("{name} {}", command.get_name());
        let descendants = commands(&name, command);
        [(name, command)].into_iter().chain(descendants)
    };
    visible.flat_map(with_descendants).collect()
}

fn flags(command: &Command) -> impl Iterator<Item = &Arg> {
    command.get_arguments().filter(|flag| !flag.is_hide_set())
}

/// The flag's help on one line, with the values that it accepts.
fn description(flag: &Arg) -> String {
    let help = flag.get_help().map(ToString::to_string).unwrap_or_default().replace('\n', " ");
    let values = flag.get_possible_values();
    let names: Vec<&str> = values.iter().filter(|value| !value.is_hide_set()).map(|value| value.get_name()).collect();
    if names.len() < 2 || names == ["true", "false"] { help } else { format!("{help} [values: {}]", names.join(", ")) }
}

fn default_value(flag: &Arg) -> String {
    flag.get_default_values().iter().map(|value| value.to_string_lossy()).collect::<Vec<_>>().join(",")
}

fn value_name(flag: &Arg) -> String {
    flag.get_value_names().and_then(<[_]>::first).map_or_else(|| flag.get_id().as_str().to_uppercase(), ToString::to_string)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::cli::Cli;

    #[test]
    fn the_flag_reference_is_current() {
        let path = std::path::Path::new(&std::env::var("CARGO_MANIFEST_DIR").unwrap()).join("../../docs/flags.md");
        let is_current = std::fs::read_to_string(path).unwrap() == reference::render(&Cli::command());
        assert!(is_current, "docs/flags.md is stale: run `cargo run --bin tricorn -- manual flags > docs/flags.md`");
    }

    #[test]
    fn the_sample_sets_nothing_and_has_each_key_once() {
        let (root, text) = (Cli::command(), sample::render(&Cli::command()));
        assert!(crate::yaml::mapping(&text).unwrap().is_empty());
        let keys = text.lines().filter_map(|line| line.strip_prefix('#')).filter(|line| line.starts_with(char::is_alphabetic));
        let keys = crate::yaml::first_mapping(&keys.collect::<Vec<_>>().join("\n")).unwrap();
        for flag in ["server", "agent"].into_iter().flat_map(|name| flags(root.find_subcommand(name).unwrap())) {
            assert!(keys.contains_key(flag.get_long().unwrap()), "{}", flag.get_id());
        }
        assert_eq!(keys["api-port"], 6443);
    }

    #[test]
    fn the_man_page_has_a_section_for_each_command() {
        let text = man_page::render(&Cli::command()).unwrap();
        assert_eq!(text.matches("\n.TH ").count(), 1);
        for expected in [".SH \"TRICORN SERVER\"", ".SH \"TRICORN MEMBER LIST\"", r"\-\-cluster\-init"] {
            assert!(text.contains(expected), "{expected}");
        }
    }
}
