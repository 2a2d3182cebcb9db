//! What is told of a run that could not go on. Its folder may be gone with the machine before anybody looks, so the error itself has to say
//! what came before, how far each member is, and what it has last said.

use crate::check::available;
use crate::history::History;
use crate::target::System;

/// Faults that are named.
const FAULTS: usize = 3;
/// Lines of each log, and characters of each line: whoever reports on tests shows only so much of them.
const LINES: usize = 4;
const CHARACTERS: usize = 240;

/// A line for the last faults, and some for each member.
pub(crate) async fn describe(group: &dyn System, history: &History) -> String {
    let faults: Vec<String> = available::faults(history).iter().map(|fault| format!("{} {}", fault.f, fault.value)).collect();
    let mut lines = vec![format!("the last faults: {}", last(&faults, FAULTS).join("; "))];
    for name in group.names() {
        lines.push(format!("{name}: {}", state(group, &name).await));
        let log = std::fs::read(group.log(&name)).unwrap_or_default();
        lines.extend(last_words(&String::from_utf8_lossy(&log)));
    }
    lines.join("\n")
}

async fn state(group: &dyn System, name: &str) -> String {
    let Some(client) = group.member(name) else {
        return group.answers(name).await.map_or_else(|failure| failure.to_string(), |()| "answers".into());
    };
    match client.status().await {
        Ok(is) => format!(
            "member {}, led by {} in term {}, has applied {} of {}, {} bytes, {:?}",
            is.header.unwrap_or_default().member_id,
            is.leader,
            is.raft_term,
            is.raft_applied_index,
            is.raft_index,
            is.db_size,
            is.errors
        ),
        Err(failure) => failure.to_string(),
    }
}

fn last<T>(all: &[T], count: usize) -> &[T] {
    &all[all.len().saturating_sub(count)..]
}

fn last_words(log: &str) -> Vec<String> {
    let short = |line: &&str| format!("    {}", line.chars().take(CHARACTERS).collect::<String>());
    last(&log.lines().collect::<Vec<_>>(), LINES).iter().map(short).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_a_log_the_beginnings_of_the_last_lines_are_told() {
        assert!(last_words("").is_empty());
        let told = last_words(&format!("1\n2\n3\n4\n{}\n", "é".repeat(1000)));
        assert_eq!(told, ["2", "3", "4", &"é".repeat(CHARACTERS)].map(|line| format!("    {line}")));
    }
}
