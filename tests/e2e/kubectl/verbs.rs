//! Checks that the other suites have run every kubectl command.

use crate::kubectl::client::Kubectl;

/// The commands that have subcommands, starting with kubectl itself.
const GROUPS: [&str; 13] = [
    "",
    "apply",
    "auth",
    "certificate",
    "cluster-info",
    "config",
    "create",
    "create secret",
    "create service",
    "plugin",
    "rollout",
    "set",
    "top",
];

pub async fn all(k: &Kubectl) {
    // Older clients have commands that use removed APIs.
    if !k.supports(28, "all verbs that its completion lists") {
        return;
    }
    for group in GROUPS {
        // Each line is a command, a tab and a description. The last line is a directive for the shell.
        let listed = k.succeeds(&format!("__complete {group} ''"), &[":4"]).await;
        for (verb, _) in listed.lines().filter_map(|line| line.split_once('\t')) {
            let verb = format!("{group} {verb}");
            if !k.has_run(verb.trim()) {
                k.fail(format!("no suite runs `kubectl {}`", verb.trim()));
            }
        }
    }
}
