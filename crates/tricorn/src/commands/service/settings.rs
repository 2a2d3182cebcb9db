//! The flags of a server or an agent as values that can be compared, and written as a command line or as a configuration file.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command, ValueHint};
use serde_json::Value;

use crate::commands::{agent, server};

/// Values by the long name of their flag.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Settings(BTreeMap<String, Vec<String>>);

/// The parser of `T`'s flags.
pub(super) fn parser<T: clap::Args>() -> Command {
    T::augment_args(Command::new("tricorn").no_binary_name(true))
}

fn flag<'a>(command: &'a Command, key: &str) -> Option<&'a Arg> {
    command.get_arguments().find(|flag| flag.get_long() == Some(key))
}

fn is_switch(flag: &Arg) -> bool {
    matches!(flag.get_action(), ArgAction::SetTrue)
}

impl Settings {
    /// The flags of `command` that were given as arguments or variables. Paths become absolute, since a service starts in `/`.
    pub(super) fn given(command: &Command, matches: &ArgMatches) -> Result<Self> {
        let mut settings = Self::default();
        for (flag, key) in command.get_arguments().filter_map(|flag| Some((flag, flag.get_long()?))) {
            let id = flag.get_id().as_str();
            if !matches!(matches.value_source(id), Some(ValueSource::CommandLine | ValueSource::EnvVariable)) {
                continue;
            }
            let is_path = matches!(flag.get_value_hint(), ValueHint::AnyPath | ValueHint::FilePath | ValueHint::DirPath);
            let text = |value: &OsStr| {
                let value = if is_path && value != "-" { std::path::absolute(value)?.into_os_string() } else { value.to_owned() };
                value.into_string().ok().with_context(|| format!("--{key}: the value is not valid UTF-8"))
            };
            settings.0.insert(key.to_owned(), matches.get_raw(id).into_iter().flatten().map(text).collect::<Result<_>>()?);
        }
        Ok(settings)
    }

    /// The keys of a configuration file.
    pub(super) fn from_yaml(text: &str) -> Result<Self> {
        Ok(Self(crate::config_file::read(text, &[parser::<server::Args>(), parser::<agent::Args>()])?))
    }

    /// The text of a configuration file.
    pub(super) fn to_yaml(&self, command: &Command) -> Result<String> {
        let value = |key: &str, values: &[String]| match values {
            [one] if flag(command, key).is_some_and(is_switch) => Value::Bool(one == "true"),
            [one] => Value::from(one.as_str()),
            several => Value::from(several),
        };
        let keys: BTreeMap<_, _> = self.0.iter().map(|(key, values)| (key, value(key, values))).collect();
        let header = "# Written by `tricorn install`. `tricorn manual config` lists all keys. Restart the service after a change.\n";
        Ok(header.to_owned() + &crate::yaml::to_string(&keys)?)
    }

    /// The arguments for those of the flags that `command` has.
    pub(super) fn arguments(&self, command: &Command) -> Vec<String> {
        let mut arguments = Vec::new();
        for (key, values) in &self.0 {
            match flag(command, key) {
                Some(flag) if is_switch(flag) => arguments.extend(self.is_on(key).then(|| format!("--{key}"))),
                Some(_) => arguments.extend(values.iter().map(|value| format!("--{key}={value}"))),
                None => {}
            }
        }
        arguments
    }

    /// Parses those of the flags that `T` has.
    pub(super) fn parse<T: clap::Args>(&self) -> Result<T> {
        let command = parser::<T>();
        let arguments = self.arguments(&command);
        match command.try_get_matches_from(arguments).and_then(|matches| T::from_arg_matches(&matches)) {
            Ok(parsed) => Ok(parsed),
            Err(error) => bail!("{}", error.to_string().split("\n\n").next().unwrap_or_default().trim_start_matches("error: ")),
        }
    }

    /// Whether a switch is set.
    pub(super) fn is_on(&self, key: &str) -> bool {
        self.0.get(key).is_some_and(|values| values == &["true"])
    }

    /// These settings without the keys that `is_dropped` accepts.
    pub(super) fn without(&self, is_dropped: impl Fn(&str) -> bool) -> Self {
        Self(self.0.iter().filter(|(key, _)| !is_dropped(key)).map(|(key, values)| (key.clone(), values.clone())).collect())
    }

    /// The keys that have another value, or none, in `other`.
    pub(super) fn differences(&self, other: &Self) -> Vec<String> {
        let differs = |key: &String, values: &[String]| other.0.get(key).is_none_or(|others| others.join(",") != values.join(","));
        self.0.iter().filter(|(key, values)| differs(key, values)).map(|(key, _)| key.clone()).collect()
    }

    /// Replaces each secret, such as `token`, with a file in `dir` for its flag `token-file`. Returns the files with their contents.
    pub(super) fn move_secrets(&mut self, command: &Command, dir: &Path) -> Result<Vec<(PathBuf, String)>> {
        let mut files = Vec::new();
        for key in command.get_arguments().filter(|flag| flag.is_hide_env_values_set()).filter_map(Arg::get_long) {
            let Some(secret) = self.0.remove(key) else { continue };
            let (file_key, file) = (format!("{key}-file"), dir.join(key));
            if flag(command, &file_key).is_none() {
                bail!("--{key} is a secret, which must not be in the configuration file: set its variable in /etc/default/tricorn");
            }
            self.0.insert(file_key, vec![file.to_string_lossy().into_owned()]);
            files.push((file, secret.join(",") + "\n"));
        }
        Ok(files)
    }
}

/// Quotes a word for a POSIX shell, if it needs that.
pub fn shell_word(word: &str) -> String {
    if !word.is_empty() && word.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_=/.,:@+".contains(letter)) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn given(line: &[&str]) -> Settings {
        let command = parser::<server::Args>();
        Settings::given(&command, &command.clone().get_matches_from(line)).unwrap()
    }

    #[test]
    fn flags_survive_the_file_whatever_their_text() {
        for name in ["no", "007", "1e3", "null", "a: b # c", "'\"\\", "a\nb: c", "[a]", "é\u{85}\u{2028}é"] {
            let settings = given(&["--name", name, "--cluster-init", "--tls-san", "a,b", "--tls-san", "c", "--api-port", "7443"]);
            let text = settings.to_yaml(&parser::<server::Args>()).unwrap();
            assert_eq!(Settings::from_yaml(&text).unwrap(), settings, "{text}");
            settings.parse::<server::Args>().unwrap();
        }
    }

    #[test]
    fn paths_become_absolute_and_the_token_moves_to_a_file() {
        let (command, mut settings) = (parser::<server::Args>(), given(&["--data-dir", "data", "--token", "swordfish"]));
        let files = settings.move_secrets(&command, Path::new("/etc/tricorn")).unwrap();
        assert_eq!(files, [("/etc/tricorn/token".into(), "swordfish\n".into())]);
        let data_dir = format!("--data-dir={}", std::env::current_dir().unwrap().join("data").display());
        assert_eq!(settings.arguments(&command), [&data_dir, "--token-file=/etc/tricorn/token"]);
    }

    #[test]
    fn only_keys_with_other_values_differ() {
        let file = Settings::from_yaml("api-port: 7443\ntls-san: a,b\nname: a\ncluster-init: true").unwrap();
        let settings = given(&["--api-port=7443", "--tls-san=a", "--tls-san=b", "--name=b", "--etcd-port=1"]);
        assert_eq!(settings.differences(&file), ["etcd-port", "name"]);
    }

    #[test]
    fn words_are_quoted_for_the_shell() {
        assert_eq!(["--vip=10.0.0.1", "a<b", "it's", ""].map(shell_word), ["--vip=10.0.0.1", "'a<b'", r"'it'\''s'", "''"]);
    }
}
