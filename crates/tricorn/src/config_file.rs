//! `/etc/tricorn/config.yaml`: a key for every flag. Flags and environment variables take precedence over it.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result, bail};
use clap::Command;
use clap::builder::ArgPredicate;
use serde_json::Value;

use crate::yaml;

/// `TRICORN_CONFIG` overrides it.
const DEFAULT_PATH: &str = "/etc/tricorn/config.yaml";
/// In a command that also has `--kubeconfig`, these flags select a different cluster, so they are taken only from the command line.
const ENDPOINT_FLAGS: [&str; 6] = ["endpoints", "cacert", "cert", "key", "user", "password_file"];

/// Makes the file's values the defaults of the flags with the same names, in `command` and all its subcommands.
pub fn apply(command: Command) -> Result<Command> {
    let from_variable = std::env::var_os("TRICORN_CONFIG");
    let path = from_variable.as_ref().map_or(Path::new(DEFAULT_PATH), Path::new);
    let text = match std::fs::read_to_string(path) {
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound && from_variable.is_none() => return Ok(command),
        Err(error) => return Err(error).with_context(|| format!("read the configuration {}", path.display())),
    };
    apply_text(command, &text).with_context(|| format!("use the configuration {}", path.display()))
}

fn apply_text(command: Command, text: &str) -> Result<Command> {
    let mut values = BTreeMap::new();
    for (key, value) in yaml::mapping(text)? {
        values.insert(key.clone(), flag_values(&value).with_context(|| format!("key {key}"))?);
    }
    let known = flags(&command);
    if let Some(unknown) = values.keys().find(|key| !known.contains(key)) {
        bail!("key {unknown}: no subcommand has a flag --{unknown}");
    }
    Ok(with_defaults(command, &values))
}

/// A key's value as flag values.
fn flag_values(value: &Value) -> Result<Vec<String>> {
    Ok(match value {
        Value::Bool(value) => vec![value.to_string()],
        Value::Number(value) => vec![value.to_string()],
        Value::String(value) => vec![value.clone()],
        Value::Array(values) => values.iter().map(flag_values).collect::<Result<Vec<_>>>()?.concat(),
        _ => bail!("expected a string, a number, true or false, or a list of them"),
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
        // Endpoints that the file sets for `bench` must not redirect `member remove` to another cluster.
        Some(_) if takes_kubeconfig && ENDPOINT_FLAGS.contains(&flag.get_id().as_str()) => flag,
        // The file's `ttl` is that of join tokens.
        Some(_) if flag.get_id() == "user_ttl" => flag,
        // A flag that the file sets is no longer required.
        Some(found) => flag.default_values(found.clone()).required(false),
        None => flag,
    });
    command.mut_subcommands(|sub| with_defaults(sub, values))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::{Arg, ArgAction};

    fn command() -> Command {
        let server = Command::new("server")
            .arg(Arg::new("name").long("name").env("TRICORN_TEST_NAME_UNSET"))
            .arg(Arg::new("tls-san").long("tls-san").action(ArgAction::Append))
            .arg(Arg::new("cluster-init").long("cluster-init").action(ArgAction::SetTrue));
        Command::new("tricorn").subcommand(server)
    }

    #[test]
    fn flags_override_the_file() {
        let text = "name: s1\ncluster-init: true\ntls-san: [a, b]\n";
        let matches = apply_text(command(), text).unwrap().get_matches_from(["tricorn", "server", "--name", "s2"]);
        let server = matches.subcommand().unwrap().1;
        assert_eq!(server.get_one::<String>("name").unwrap(), "s2");
        assert!(server.get_flag("cluster-init"));
        assert_eq!(server.get_many::<String>("tls-san").unwrap().collect::<Vec<_>>(), ["a", "b"]);
    }

    #[test]
    fn a_token_in_the_file_is_hidden_from_help_and_yields_to_token_file() {
        let agent = Command::new("agent").args([Arg::new("token").long("token"), Arg::new("token_file").long("token-file")]);
        let mut agent = apply_text(agent, "token: swordfish").unwrap();
        assert!(!agent.render_long_help().to_string().contains("swordfish"));
        let token = |line: &[&str]| agent.clone().get_matches_from(line).get_one::<String>("token").cloned();
        assert_eq!((token(&["agent"]).as_deref(), token(&["agent", "--token-file", "a"])), (Some("swordfish"), None));
    }

    #[test]
    fn endpoints_in_the_file_do_not_override_a_kubeconfig() {
        let load = Command::new("load").arg(Arg::new("endpoints").long("endpoints"));
        let member = load.clone().arg(Arg::new("kubeconfig").long("kubeconfig"));
        let is_set = |command| apply_text(command, "endpoints: a").unwrap().get_matches_from(["tricorn"]).contains_id("endpoints");
        assert_eq!((is_set(load), is_set(member)), (true, false));
    }

    #[test]
    fn unknown_keys_and_invalid_values_are_refused() {
        assert!(format!("{:#}", apply_text(command(), "nam: s1").unwrap_err()).contains("no subcommand has a flag --nam"));
        assert!(format!("{:#}", apply_text(command(), "- a").unwrap_err()).contains("not a YAML mapping"));
        assert!(format!("{:#}", apply_text(command(), "name: {a: b}").unwrap_err()).contains("key name"));
        apply_text(command(), "").unwrap();
    }

    #[test]
    fn the_log_format_is_a_key_for_every_command_that_logs() {
        use clap::CommandFactory;
        for name in ["server", "agent", "etcd", "up"] {
            let matches = apply_text(crate::cli::Cli::command(), "log-format: json").unwrap().get_matches_from(["tricorn", name]);
            assert_eq!(matches.subcommand().unwrap().1.get_one("log_format"), Some(&crate::logging::LogFormat::Json), "{name}");
        }
    }
}
