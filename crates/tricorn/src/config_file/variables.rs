//! Environment variables as units and containers set them: an empty one is unset, and a switch may be 1, yes or on.

use clap::builder::{BoolishValueParser, Resettable};
use clap::{Arg, Command};

use super::values;

/// The value of the flag's variable, if that is set.
pub fn value(flag: &Arg) -> Option<String> {
    let text = std::env::var_os(flag.get_env()?)?.to_string_lossy().into_owned();
    values::is_set(flag.get_long().unwrap_or_default(), &text).then_some(text)
}

/// Whether the variable counts as giving the flag. One that turns a switch off does not, so it conflicts with nothing.
pub fn is_in_effect(flag: &Arg) -> bool {
    value(flag).is_some_and(|text| flag.get_action().takes_values() || values::boolean(&text) != Some(false))
}

/// Applies these rules and `also` to the flags of all commands but `tricorn etcd`, which has etcd's rules.
pub fn adapt(command: Command, also: &dyn Fn(Arg) -> Arg) -> Command {
    if command.get_name() == "etcd" {
        return command;
    }
    let command = command.mut_args(|flag| {
        let flag = if values::has_type::<bool>(&flag) { flag.value_parser(BoolishValueParser::new()) } else { flag };
        also(if is_in_effect(&flag) { flag } else { flag.env(Resettable::Reset) })
    });
    command.mut_subcommands(|inner| adapt(inner, also))
}
