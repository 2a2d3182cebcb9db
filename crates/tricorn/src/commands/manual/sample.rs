//! The sample configuration file.

use clap::{Arg, ArgAction, Command};

use super::{default_value, description, flags};

const INTRODUCTION: &str = "\
# Tricorn's configuration. Each key is a flag of `tricorn server` or `tricorn agent`; flags and environment variables override it.
# To set a key, remove the # before it. A key may appear only once. Restart the service after a change.
";
const LINE_WIDTH: usize = 120;

pub fn render(root: &Command) -> String {
    let [server, agent] = ["server", "agent"].map(|name| root.find_subcommand(name).into_iter().flat_map(flags).collect::<Vec<_>>());
    let has = |flags: &[&Arg], flag: &Arg| flags.iter().any(|other| other.get_long() == flag.get_long());
    let (shared, server_only): (Vec<&Arg>, Vec<&Arg>) = server.iter().partition(|flag| has(&agent, flag));
    let agent_only = agent.iter().copied().filter(|flag| !has(&server, flag)).collect();
    let worker_keys = crate::config_file::worker_keys(root);
    let (worker, all) = shared.into_iter().partition(|flag| worker_keys.iter().any(|key| flag.get_long() == Some(*key)));
    let mut text = INTRODUCTION.to_owned();
    for (title, flags) in
        [("All hosts", all), ("Agents", agent_only), ("Servers", server_only), ("Agents, and servers with `worker: true`", worker)]
    {
        text += &format!("\n### {title}\n");
        for flag in flags {
            text += &format!(
                "\n{}{}\n",
                comment(&description(flag)),
                format!("#{}: {}", flag.get_long().unwrap_or_default(), value(flag)).trim_end()
            );
        }
    }
    text
}

/// The default, or nothing if the flag has none.
fn value(flag: &Arg) -> String {
    let default = default_value(flag);
    let is_plain = default.chars().all(|letter| letter.is_ascii_alphanumeric() || "/._-,".contains(letter)) && default != "-";
    match flag.get_action() {
        ArgAction::SetTrue => "false".to_owned(),
        ArgAction::Append if default.is_empty() => "[]".to_owned(),
        _ if is_plain => default,
        _ => serde_json::Value::from(default).to_string(),
    }
}

fn comment(text: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut().filter(|line| line.len() + 1 + word.len() <= LINE_WIDTH) {
            Some(line) => *line += &format!(" {word}"),
            None => lines.push(format!("# {word}")),
        }
    }
    lines.into_iter().map(|line| line + "\n").collect()
}
