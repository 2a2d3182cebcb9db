//! Tells systemd when a server or an agent has started, and what it is waiting for (sd_notify(3)). Without systemd this does nothing.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use sd_notify::NotifyState;

/// After this time the start is reported as complete even if the process still waits for other machines. The first server that returns
/// after a power cut has no quorum: systemd must not kill it for that, and the boot must go on.
const START_DEADLINE: Duration = Duration::from_secs(15);

/// A part of the process that must be ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Part {
    /// The store and the API server.
    Server,
    /// The kubelet and the node's network.
    Node,
}

/// What each part that is not ready says of itself.
static PROBLEMS: Mutex<BTreeMap<Part, String>> = Mutex::new(BTreeMap::new());

/// Begins the start of a process with these parts. Each then calls [`report`].
pub fn start(parts: &[Part]) {
    for part in parts {
        let problem = match part {
            Part::Server => "waiting for a quorum of servers",
            Part::Node => "starting the worker, or waiting for a server",
        };
        report(*part, Some(problem.to_owned()));
    }
    tokio::spawn(async {
        tokio::time::sleep(START_DEADLINE).await;
        send(&[NotifyState::Ready]);
    });
}

/// Records why a part is not ready, or with `None` that it is.
pub fn report(part: Part, problem: Option<String>) {
    let mut problems = PROBLEMS.lock().unwrap_or_else(PoisonError::into_inner);
    if problems.get(&part) == problem.as_ref() {
        return;
    }
    match problem {
        Some(problem) => problems.insert(part, problem),
        None => problems.remove(&part),
    };
    // The server comes first, since its worker waits for it. A line break would begin another assignment.
    match problems.values().next() {
        Some(problem) => send(&[NotifyState::Status(&problem.replace('\n', " "))]),
        None => send(&[NotifyState::Status("ready"), NotifyState::Ready]),
    }
}

fn send(states: &[NotifyState]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!(%error, "failed to notify systemd");
    }
}
