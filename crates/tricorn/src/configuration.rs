//! `/etc/tricorn/config.yaml`: a key for every flag, below flags and variables in rank.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result, bail};
use clap::Command;
use clap::builder::ArgPredicate;

/// Where the file is, unless `TRICORN_CONFIG` says otherwise.
const FILE: &str = "/etc/tricorn/config.yaml";
/// These choose between two clusters where there is `--kubeconfig`, too: there they count on the command line only.
const ENDPOINT_FLAGS: [&str; 6] = ["endpoints", "cacert", "cert", "key", "user", "password_file"];

/// Puts the file's values under the flags of the same name, in `command` and all its subcommands.
pub fn apply(command: Command) -> Result<Command> {
    let named = std::env::var_os("TRICORN_CONFIG");
    let path = named.as_ref().map_or(Path::new(FILE), Path::new);
    let text = match std::fs::read_to_string(path) {
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound && named.is_none() => return Ok(command),
        Err(error) => return Err(error).with_context(|| format!("read the configuration {}", path.display())),
    };
    under(command, &text).with_context(|| format!("use the configuration {}", path.display()))
}

fn under(command: Command, text: &str) -> Result<Command> {
    let file: BTreeMap<String, serde_yaml_ng::Value> =
        if text.trim().is_empty() { BTreeMap::new() } else { serde_yaml_ng::from_str(text).context("it is no YAML mapping")? };
    let mut values = BTreeMap::new();
    for (key, value) in file {
        values.insert(key.clone(), plain(&value).with_context(|| format!("key {key}"))?);
    }
    let known = flags(&command);
    if let Some(unknown) = values.keys().find(|key| !known.contains(key)) {
        bail!("key {unknown}: no subcommand has a flag --{unknown}");
    }
    Ok(with_defaults(command, &values))
}

/// The values of a key as a flag takes them.
fn plain(value: &serde_yaml_ng::Value) -> Result<Vec<String>> {
    use serde_yaml_ng::Value;
    Ok(match value {
        Value::Bool(value) => vec![value.to_string()],
        Value::Number(value) => vec![value.to_string()],
        Value::String(value) => vec![value.clone()],
        Value::Sequence(values) => values.iter().map(plain).collect::<Result<Vec<_>>>()?.concat(),
        _ => bail!("want a word, a number, true or false, or a list of them"),
    })
}

fn flags(command: &Command) -> Vec<String> {
    let own = command.get_arguments().filter_map(|flag| flag.get_long().map(str::to_owned));
    own.chain(command.get_subcommands().flat_map(flags)).collect()
}

fn with_defaults(command: Command, values: &BTreeMap<String, Vec<String>>) -> Command {
    let takes_kubeconfig = command.get_arguments().any(|flag| flag.get_id() == "kubeconfig");
    let command = command.mut_args(|flag| match flag.get_long().and_then(|name| values.get(name)) {
        Some(found) if flag.get_id() == "token" => {
            flag.default_values(found.clone()).hide_default_value(true).default_value_if("token_file", ArgPredicate::IsPresent, None)
        }
        // What a file says for loads must not have a member of another cluster removed.
        Some(_) if takes_kubeconfig && ENDPOINT_FLAGS.contains(&flag.get_id().as_str()) => flag,
        // A flag that the file sets is no longer asked for.
        Some(found) => flag.default_values(found.clone()).required(false),
        None => flag,
    });
    command.mut_subcommands(|sub| with_defaults(sub, values))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use clap::{Arg, ArgAction};

    fn command() -> Command {
        let server = Command::new("server")
            .arg(Arg::new("name").long("name").env("TRICORN_TEST_NAME_THAT_NOBODY_SETS"))
            .arg(Arg::new("tls-san").long("tls-san").action(ArgAction::Append))
            .arg(Arg::new("cluster-init").long("cluster-init").action(ArgAction::SetTrue));
        Command::new("tricorn").subcommand(server)
    }

    #[test]
    fn flags_stand_above_the_file() {
        let text = "name: s1\ncluster-init: true\ntls-san: [a, b]\n";
        let matches = under(command(), text).unwrap().get_matches_from(["tricorn", "server", "--name", "s2"]);
        let server = matches.subcommand().unwrap().1;
        assert_eq!(server.get_one::<String>("name").unwrap(), "s2");
        assert!(server.get_flag("cluster-init"));
        assert_eq!(server.get_many::<String>("tls-san").unwrap().collect::<Vec<_>>(), ["a", "b"]);
    }

    #[test]
    fn a_token_in_the_file_is_not_shown_and_gives_way_to_a_token_file() {
        let agent = Command::new("agent").args([Arg::new("token").long("token"), Arg::new("token_file").long("token-file")]);
        let mut agent = under(agent, "token: swordfish").unwrap();
        assert!(!agent.render_long_help().to_string().contains("swordfish"));
        let token = |line: &[&str]| agent.clone().get_matches_from(line).get_one::<String>("token").cloned();
        assert_eq!((token(&["agent"]).as_deref(), token(&["agent", "--token-file", "a"])), (Some("swordfish"), None));
    }

    #[test]
    fn endpoints_in_the_file_do_not_take_the_place_of_a_kubeconfig() {
        let load = Command::new("load").arg(Arg::new("endpoints").long("endpoints"));
        let member = load.clone().arg(Arg::new("kubeconfig").long("kubeconfig"));
        let is_set = |command| under(command, "endpoints: a").unwrap().get_matches_from(["tricorn"]).contains_id("endpoints");
        assert_eq!((is_set(load), is_set(member)), (true, false));
    }

    #[test]
    fn a_key_that_nothing_takes_is_an_error() {
        assert!(format!("{:#}", under(command(), "nam: s1").unwrap_err()).contains("no subcommand has a flag --nam"));
        assert!(format!("{:#}", under(command(), "- a").unwrap_err()).contains("no YAML mapping"));
        assert!(format!("{:#}", under(command(), "name: {a: b}").unwrap_err()).contains("key name"));
        under(command(), "").unwrap();
    }
}
