//! Which commands take which keys. One file serves all commands, and some use the same flag name for different things.

use std::collections::{BTreeMap, BTreeSet};

use clap::{Arg, Command};

use super::document::Entry;
use crate::admin::DATA_DIR_FLAG;

/// A confirmation is worth something only when it is typed.
const FLAGS_ONLY: [&str; 3] = ["purge", "yes", "force"];
/// A file with one of these describes a server or an agent.
const ROLE_KEYS: [&str; 5] = ["cluster-init", "join", "server", "worker", "vip"];
/// These say who this host is. To other commands, such a flag names the thing that they act on.
const IDENTITY_KEYS: [&str; 5] = ["name", "server", "token", "token-file", "worker"];
/// In a command that also has `--kubeconfig`, these flags select a different cluster, so they are taken only from the command line.
const ENDPOINT_KEYS: [&str; 6] = ["endpoints", "cacert", "cert", "key", "user", "password-file"];
/// The commands that act on the server or agent of this host. They take only its keys.
const HOST_COMMANDS: [&str; 6] = ["server", "agent", "install", "uninstall", "doctor", "restore"];
/// The commands that run something else, which must not get the name or the data directory of a server or an agent.
const STANDALONE_COMMANDS: [&str; 6] = ["up", "down", "host", "image", "bench", "etcd"];
/// The names that k3s and the kubelet have for some settings.
const SYNONYMS: [(&str, &str); 6] = [
    ("node-name", "name"),
    ("hostname-override", "name"),
    ("https-listen-port", "api-port"),
    ("node-labels", "node-label"),
    ("register-with-taints", "node-taint"),
    ("default-local-storage-path", "local-storage-dir"),
];
/// The least similarity, from 0 to 1, at which a key is suggested.
const MIN_SIMILARITY: f64 = 0.6;

/// The keys that a server uses only with `--worker`: the agent's flags that it lists under a heading, unlike `--name` or `--token`.
pub fn worker_keys(root: &Command) -> Vec<&str> {
    let flags = |name| root.find_subcommand(name).into_iter().flat_map(Command::get_arguments);
    let under_heading = flags("server").filter(|flag| flag.get_help_heading().is_some()).filter_map(Arg::get_long);
    under_heading.filter(|long| flags("agent").any(|flag| flag.get_long() == Some(long))).collect()
}

/// The keys of all commands.
pub struct Keys {
    /// For each flag, the outermost subcommands that have it.
    commands: BTreeMap<String, BTreeSet<String>>,
    /// The flags that some command takes from a file.
    known: BTreeSet<String>,
    describes_host: bool,
}

impl Keys {
    pub fn new(root: &Command, entries: &[Entry]) -> Self {
        fn visit<'a>(name: &'a str, command: &'a Command, flags: &mut Vec<(&'a str, &'a Command, &'a Arg)>) {
            flags.extend(command.get_arguments().map(|flag| (name, command, flag)));
            command.get_subcommands().for_each(|inner| visit(name, inner, flags));
        }
        let mut flags = Vec::new();
        root.get_subcommands().for_each(|command| visit(command.get_name(), command, &mut flags));
        let mut keys = Self { commands: BTreeMap::new(), known: BTreeSet::new(), describes_host: false };
        for (name, long) in flags.iter().filter_map(|(name, _, flag)| Some((*name, flag.get_long()?))) {
            keys.commands.entry(long.to_owned()).or_default().insert(name.to_owned());
        }
        keys.known = flags.iter().filter_map(|(name, command, flag)| keys.key_of(name, command, flag)).map(str::to_owned).collect();
        keys.describes_host = entries.iter().any(|entry| ROLE_KEYS.contains(&entry.key.as_str()));
        keys
    }

    /// The outermost subcommands that have a flag `--key`.
    pub fn commands(&self, key: &str) -> impl Iterator<Item = &str> {
        self.commands.get(key).into_iter().flatten().map(String::as_str)
    }

    /// Whether a server or an agent takes `key`.
    fn is_host_key(&self, key: &str) -> bool {
        self.commands(key).any(|name| name == "server" || name == "agent")
    }

    /// The key that sets `flag` of `command`, whose outermost subcommand is `name`.
    pub fn key_of<'a>(&self, name: &str, command: &Command, flag: &'a Arg) -> Option<&'a str> {
        let key = flag.get_long().map(|long| if long == DATA_DIR_FLAG { "data-dir" } else { long })?;
        let is_taken = match (name, key) {
            _ if FLAGS_ONLY.contains(&key) => false,
            _ if HOST_COMMANDS.contains(&name) => self.is_host_key(key),
            _ if STANDALONE_COMMANDS.contains(&name) && self.is_host_key(key) => !self.describes_host,
            // A stray key must not choose what is revoked or rotated.
            ("certs", _) => ["data-dir", "kubeconfig", "output"].contains(&key),
            ("snapshot", "name") | ("status", "server") => true,
            // The file's `ttl` is that of join tokens.
            ("kubeconfig", "ttl") => false,
            _ if ENDPOINT_KEYS.contains(&key) => !command.get_arguments().any(|flag| flag.get_long() == Some("kubeconfig")),
            _ => !IDENTITY_KEYS.contains(&key),
        };
        is_taken.then_some(key)
    }

    /// Why `key` is not allowed in the file, if it is not. `name` is the running subcommand.
    pub fn refusal(&self, key: &str, name: &str) -> Option<String> {
        if self.known.contains(key) {
            return None;
        }
        if self.commands.contains_key(key) {
            return Some(format!("{key} cannot be set in the file: pass --{key} to the command"));
        }
        Some(match self.nearest(key, name, false) {
            Some(nearest) => format!("unknown key {key:?}: did you mean {nearest}?"),
            None => format!("unknown key {key:?}: `tricorn manual config` lists the keys"),
        })
    }

    /// The key that is most like `key`. Of equally close ones, that of the subcommand `name` or else of a server or agent wins.
    pub fn nearest(&self, key: &str, name: &str, only_its_own: bool) -> Option<&str> {
        let letters = |text: &str| text.to_lowercase().replace(['-', '_', ' '], "");
        let wanted = letters(SYNONYMS.iter().find(|(other, _)| *other == key).map_or(key, |(_, ours)| ours));
        let is_own = |known: &str| self.commands(known).any(|command| command == name);
        let scored = self.known.iter().filter(|known| !only_its_own || is_own(known));
        let scored = scored.map(|known| (strsim::normalized_damerau_levenshtein(&wanted, &letters(known)), known.as_str()));
        let rank = |known| (is_own(known), self.is_host_key(known));
        let best = scored.max_by(|one, other| one.0.total_cmp(&other.0).then_with(|| rank(one.1).cmp(&rank(other.1))));
        best.filter(|(similarity, _)| *similarity >= MIN_SIMILARITY).map(|(_, known)| known)
    }
}
