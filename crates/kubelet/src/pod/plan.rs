//! The pod state machine: from what is wanted, what is observed and what is remembered, to what to do now. Pure.

use std::net::IpAddr;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::{SignedDuration, Timestamp};

use super::backoff::go_duration;
use super::observed::{Instance, Memory, Observed, Sandbox, State, Waiting};
use super::spec::{self, Member, RestartPolicy, Role};

/// Shortest time between SIGTERM and SIGKILL, seconds.
const GRACE_LEAST_SECONDS: i64 = 2;
/// Shortest life of a sandbox that is replaced for its address.
const RELOCATION: SignedDuration = SignedDuration::from_secs(2);

/// One thing to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Make directories, volumes and cgroup, and run a sandbox.
    CreateSandbox {
        /// Which one of the pod it is.
        attempt: u32,
    },
    /// Create and start a container.
    Start {
        /// Its name.
        name: String,
        /// How many of its name were before it.
        attempt: u32,
    },
    /// Stop a container.
    Kill {
        /// The runtime's id.
        id: String,
        /// Its name.
        name: String,
        /// Time from SIGTERM to SIGKILL, with the preStop hook in it.
        grace: Duration,
        /// For the Killing event.
        message: String,
    },
    /// Stop a sandbox.
    StopSandbox {
        /// The runtime's id.
        id: String,
    },
    /// Remove a dead container that nobody will ask for.
    RemoveContainer {
        /// The runtime's id.
        id: String,
    },
    /// Remove a sandbox that was replaced.
    RemoveSandbox {
        /// The runtime's id.
        id: String,
    },
    /// Everything has ended: take volumes down; when the pod is being deleted, remove all of it and tell the API.
    Finish {
        /// Whether the pod is being deleted.
        deleted: bool,
    },
}

impl std::fmt::Display for Action {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::CreateSandbox { attempt } => write!(formatter, "create sandbox {attempt}"),
            Self::Start { name, attempt } => write!(formatter, "start {name} ({attempt})"),
            Self::Kill { name, grace, .. } => write!(formatter, "kill {name} within {}", go_duration(*grace)),
            Self::StopSandbox { .. } => formatter.write_str("stop sandbox"),
            Self::RemoveContainer { id } => write!(formatter, "remove container {id}"),
            Self::RemoveSandbox { id } => write!(formatter, "remove sandbox {id}"),
            Self::Finish { deleted: true } => formatter.write_str("finish and delete"),
            Self::Finish { deleted: false } => formatter.write_str("finish"),
        }
    }
}

/// What to do now, what to show, and when to look again at the latest.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Plan {
    /// In this order.
    pub actions: Vec<Action>,
    /// Containers that wait for something worth showing, by name.
    pub waiting: Vec<(String, Waiting)>,
    /// When time alone will change the plan.
    pub wake: Option<Timestamp>,
    /// No container will be started again.
    pub terminating: bool,
    /// No container runs and none will be started again.
    pub over: bool,
    /// The pod is to end: its reason and message.
    pub ending: Option<Waiting>,
}

/// What a plan is made from.
#[derive(Debug, Clone, Copy)]
pub struct Input<'a> {
    /// What is wanted.
    pub pod: &'a Pod,
    /// Its containers with their places.
    pub members: &'a [Member],
    /// What is there.
    pub observed: &'a Observed,
    /// What happened before.
    pub memory: &'a Memory,
    /// The time.
    pub now: Timestamp,
}

/// Makes the plan.
pub fn plan(input: Input<'_>) -> Plan {
    let mut planner = Planner { input, plan: Plan::default() };
    planner.make();
    planner.hide_interruptions();
    planner.plan
}

struct Planner<'a> {
    input: Input<'a>,
    plan: Plan,
}

impl<'a> Planner<'a> {
    /// The API lets no container run again that it has once been told has ended well.
    fn hide_interruptions(&mut self) {
        for member in self.input.members {
            let name = &member.container.name;
            let is_shown = self.plan.waiting.iter().any(|(waiting, _)| waiting == name);
            if !self.plan.terminating
                && !is_shown
                && self.input.observed.latest(name).is_some_and(|last| self.was_interrupted(member, last))
            {
                self.plan.waiting.push((name.clone(), Waiting { reason: "ContainerCreating".into(), message: String::new() }));
            }
        }
    }

    fn make(&mut self) {
        let pod = self.input.pod;
        if pod.metadata.deletion_timestamp.is_some() || self.input.memory.forgotten {
            return self.terminate(spec::deletion_grace_seconds(pod), true);
        }
        if self.input.memory.ending.is_some() {
            return self.terminate(self.own_grace(), false);
        }
        if spec::ended(pod) || self.all_done() {
            return self.terminate(self.own_grace(), false);
        }
        if let Some(deadline) = spec::deadline(pod) {
            if self.input.now >= deadline {
                self.plan.ending = Some(Waiting {
                    reason: "DeadlineExceeded".into(),
                    message: "Pod was active on the node longer than the specified deadline".into(),
                });
                return self.terminate(self.own_grace(), false);
            }
            self.wake_at(deadline);
        }
        match self.input.observed.sandbox() {
            Some(sandbox) if is_misplaced(pod, self.input.observed, self.input.memory) => self.relocate(sandbox),
            Some(sandbox) if sandbox.ready && (spec::host_network(pod) || !sandbox.addresses.is_empty()) => {
                let id = sandbox.id.clone();
                self.run(&id);
                self.prune();
            }
            _ => self.new_sandbox(0),
        }
    }

    fn own_grace(&self) -> i64 {
        self.input.pod.spec.as_ref().and_then(|spec| spec.termination_grace_period_seconds).unwrap_or(30)
    }

    fn wake_at(&mut self, time: Timestamp) {
        self.plan.wake = Some(self.plan.wake.map_or(time, |earlier| earlier.min(time)));
    }

    /// Whether no container will ever run again: the pod has succeeded or failed.
    fn all_done(&self) -> bool {
        let failed_init = self.with_role(Role::Init).any(|member| self.last_code(member).is_some_and(|code| code != 0));
        failed_init || self.with_role(Role::Main).all(|member| self.last_code(member).is_some())
    }

    /// The exit code of a container that has ended for good, whichever sandbox it was in.
    fn last_code(&self, member: &Member) -> Option<i32> {
        let instance = self.input.observed.latest(&member.container.name)?;
        self.over(instance).filter(|code| !spec::restarts(self.input.pod, member, *code) && !self.was_interrupted(member, instance))
    }

    /// Whether a container has ended well only because it was told to, as after a failed probe. Its work is not done, and a Job must not count it.
    fn was_interrupted(&self, member: &Member, instance: &Instance) -> bool {
        let policy = spec::container_restart_policy(self.input.pod, member);
        policy == RestartPolicy::OnFailure && instance.exit_code() == Some(0) && self.input.memory.killed.contains(&instance.id)
    }

    fn with_role(&self, role: Role) -> impl Iterator<Item = &'a Member> {
        self.input.members.iter().filter(move |member| member.role == role)
    }

    /// The exit code of a container that has ended. One that the runtime lost, or that was left in a dead sandbox before
    /// it started, counts as killed.
    fn over(&self, instance: &Instance) -> Option<i32> {
        match &instance.state {
            State::Exited { code, .. } => Some(*code),
            State::Unknown => Some(137),
            _ => None,
        }
    }

    fn terminate(&mut self, grace: i64, deleted: bool) {
        self.plan.terminating = true;
        let alive = || self.input.observed.containers.iter().filter(|container| container.alive());
        let is_of = |instance: &Instance, member: &Member| member.container.name == instance.name;
        let mut next: Vec<&Instance> =
            alive().filter(|instance| !self.with_role(Role::Sidecar).any(|member| is_of(instance, member))).collect();
        let mut grace = grace;
        if next.is_empty() {
            // Sidecars end after all others, the last first, in what those have left of the grace period.
            next.extend(self.with_role(Role::Sidecar).filter_map(|member| alive().find(|instance| is_of(instance, member))).last());
            grace -= self.seconds_spent_ending();
        }
        if !next.is_empty() {
            let grace = Duration::from_secs(grace.max(GRACE_LEAST_SECONDS) as u64);
            self.plan.actions =
                next.iter().map(|instance| self.kill(instance, grace, format!("Stopping container {}", instance.name))).collect();
            return;
        }
        self.plan.over = true;
        if !self.stop_sandboxes() && (deleted || !self.input.memory.cleaned) {
            self.plan.actions = vec![Action::Finish { deleted }];
        }
    }

    /// How long the containers that have ended took to do so. It does not go by the clock, so that the plan stays the same while one ends.
    fn seconds_spent_ending(&self) -> i64 {
        let Some(since) = self.input.memory.terminating_since else { return 0 };
        let spent = self.input.observed.containers.iter().map(|instance| match instance.state {
            State::Exited { finished, .. } => finished.duration_since(since).as_secs(),
            _ => 0,
        });
        spent.fold(0, i64::max)
    }

    /// Stops the sandboxes that still stand or hold anything. Whether there are any.
    fn stop_sandboxes(&mut self) -> bool {
        let left = self.input.observed.sandboxes.iter().filter(|sandbox| sandbox.ready || !self.input.memory.stopped.contains(&sandbox.id));
        let stops: Vec<Action> = left.map(|sandbox| Action::StopSandbox { id: sandbox.id.clone() }).collect();
        let any = !stops.is_empty();
        if any {
            self.plan.actions = stops;
        }
        any
    }

    fn kill(&self, instance: &Instance, grace: Duration, message: String) -> Action {
        Action::Kill { id: instance.id.clone(), name: instance.name.clone(), grace, message }
    }

    /// Replaces a sandbox that is sound but for its address: its containers have their time.
    fn relocate(&mut self, sandbox: &Sandbox) {
        let Input { pod, observed, now, .. } = self.input;
        // It must not pass for done because it has ended well when it was told to.
        if spec::restart_policy(pod) == RestartPolicy::Never && !observed.containers.is_empty() {
            let message = "Pod's address is no longer in the pod range of its node".into();
            self.plan.ending = Some(Waiting { reason: "PodCIDRChanged".into(), message });
            return self.terminate(self.own_grace(), false);
        }
        // The runtime may not have read the new range yet.
        if now.duration_since(sandbox.created).abs() < RELOCATION {
            self.wake_at(now.checked_add(RELOCATION).unwrap_or(now));
            return self.prune();
        }
        self.new_sandbox(self.own_grace());
    }

    fn new_sandbox(&mut self, grace: i64) {
        let observed = self.input.observed;
        // Containers of a sandbox that went away go with it.
        let grace = Duration::from_secs(grace.max(GRACE_LEAST_SECONDS) as u64);
        let running = observed.containers.iter().filter(|container| container.running());
        let alive: Vec<Action> =
            running.map(|instance| self.kill(instance, grace, "Pod sandbox changed, it will be killed and re-created.".into())).collect();
        if !alive.is_empty() {
            self.plan.actions = alive;
            return;
        }
        if self.stop_sandboxes() {
            return;
        }
        if let Some(failure) = &self.input.memory.pod_failure
            && self.input.now < failure.retry_at
        {
            let at = failure.retry_at;
            return self.wake_at(at);
        }
        let attempt = observed.sandbox().map_or(0, |sandbox| sandbox.attempt + 1);
        if attempt > 0 && spec::restart_policy(self.input.pod) == RestartPolicy::Never && !observed.containers.is_empty() {
            self.plan.ending = Some(Waiting { reason: String::new(), message: String::new() });
            return;
        }
        self.plan.actions = vec![Action::CreateSandbox { attempt }];
    }

    /// The sandbox is up: init containers in order, then all others.
    fn run(&mut self, sandbox: &str) {
        let observed = self.input.observed;
        let initialized = self.with_role(Role::Main).any(|member| observed.latest_in(&member.container.name, sandbox).is_some());
        let (mut blocked, mut is_hooking) = (false, false);
        for member in self.input.members {
            match member.role {
                Role::Init if !initialized && !blocked => blocked = !self.init(member, sandbox),
                Role::Sidecar if !blocked => {
                    self.keep(member, sandbox);
                    blocked = !initialized && !self.started(member, sandbox);
                }
                // Charts count on it: a proxy's hook returns when it serves, and only then the application begins.
                Role::Main if is_hooking && observed.latest_in(&member.container.name, sandbox).is_none() => {}
                Role::Main | Role::Ephemeral if !blocked => {
                    self.keep(member, sandbox);
                    is_hooking |= self.is_hooking(member);
                }
                _ => {}
            }
        }
    }

    /// Whether a container's postStart hook is under way, or about to be.
    fn is_hooking(&self, member: &Member) -> bool {
        let own = &member.container.name;
        let begins = self.plan.actions.iter().any(|action| matches!(action, Action::Start { name, .. } if name == own));
        let latest = self.input.observed.latest(own);
        member.post_start().is_some() && (begins || latest.is_some_and(|instance| self.input.memory.hooking.contains(&instance.id)))
    }

    fn started(&self, member: &Member, sandbox: &str) -> bool {
        let Some(instance) = self.input.observed.latest_in(&member.container.name, sandbox) else { return false };
        started(self.input.memory, member, instance)
    }

    /// Drives one init container; true when it is done.
    fn init(&mut self, member: &'a Member, sandbox: &str) -> bool {
        let name = &member.container.name;
        match self.input.observed.latest_in(name, sandbox) {
            None => self.start(member),
            Some(instance) => match self.over(instance) {
                Some(0) => return true,
                Some(code) if spec::restarts(self.input.pod, member, code) => self.start(member),
                _ if matches!(instance.state, State::Created) => self.stale(instance),
                _ => {}
            },
        }
        false
    }

    /// Keeps a container running as its policy says. What has ended for good does not come back with a new sandbox.
    fn keep(&mut self, member: &'a Member, sandbox: &str) {
        if self.last_code(member).is_some() {
            return;
        }
        let Some(instance) = self.input.observed.latest_in(&member.container.name, sandbox) else { return self.start(member) };
        match &instance.state {
            State::Running { .. } => self.supervise(member, instance),
            State::Created => self.stale(instance),
            State::Exited { .. } | State::Unknown => self.start(member),
        }
    }

    /// A container that was created and never started is left from a start that failed or was cut short.
    fn stale(&mut self, instance: &Instance) {
        self.plan.actions.push(Action::RemoveContainer { id: instance.id.clone() });
    }

    fn supervise(&mut self, member: &Member, instance: &Instance) {
        let name = &member.container.name;
        let probes = self.input.memory.probes.get(&instance.id).copied().unwrap_or_default();
        let (message, probe) = if member.role != Role::Ephemeral && instance.hash != spec::container_hash(&member.container) {
            (format!("Container {name} definition changed, will be restarted"), None)
        } else if !is_hooked(self.input.memory, member, instance) && !self.input.memory.hooking.contains(&instance.id) {
            ("FailedPostStartHook".to_owned(), None)
        } else if probes.startup == Some(false) {
            (format!("Container {name} failed startup probe, will be restarted"), member.container.startup_probe.as_ref())
        } else if probes.liveness == Some(false) {
            (format!("Container {name} failed liveness probe, will be restarted"), member.container.liveness_probe.as_ref())
        } else {
            return;
        };
        let grace = probe.and_then(|probe| probe.termination_grace_period_seconds).unwrap_or(self.own_grace());
        let action = self.kill(instance, Duration::from_secs(grace.max(GRACE_LEAST_SECONDS) as u64), message);
        self.plan.actions.push(action);
    }

    /// Starts a container unless a back-off says to wait.
    fn start(&mut self, member: &'a Member) {
        let name = &member.container.name;
        let now = self.input.now;
        // In whichever sandbox: a container can take its own down with it.
        let last = self.input.observed.latest(name);
        // It may still run, on the same volumes.
        if let Some(lost) = last.filter(|instance| instance.state == State::Unknown) {
            let message = format!("Container {name} is in an unknown state, will be restarted");
            return self.plan.actions.push(self.kill(lost, Duration::from_secs(GRACE_LEAST_SECONDS as u64), message));
        }
        if let Some(instance) = last
            && let Some(backoff) = self.input.memory.restarts.get(name)
        {
            let finished = match &instance.state {
                State::Exited { finished, .. } => *finished,
                _ => instance.created,
            };
            if let Some(until) = backoff.until(finished, now) {
                let message = format!(
                    "back-off {} restarting failed container={name} pod={}",
                    go_duration(backoff.delay),
                    spec::display(self.input.pod)
                );
                self.plan.waiting.push((name.clone(), Waiting { reason: "CrashLoopBackOff".into(), message }));
                return self.wake_at(until);
            }
        }
        if let Some(failure) = self.input.memory.failures.get(name) {
            self.plan.waiting.push((name.clone(), failure.waiting.clone()));
            if now < failure.retry_at {
                let at = failure.retry_at;
                return self.wake_at(at);
            }
        }
        let attempt = last.map_or(0, |instance| instance.attempt + 1);
        self.plan.actions.push(Action::Start { name: name.clone(), attempt });
    }

    /// Of each name the newest container and the one before it are kept; of sandboxes the newest.
    fn prune(&mut self) {
        let observed = self.input.observed;
        for member in self.input.members {
            let dead = observed.containers.iter().filter(|instance| instance.name == member.container.name).skip(2);
            for instance in dead.filter(|instance| !instance.running()) {
                self.plan.actions.push(Action::RemoveContainer { id: instance.id.clone() });
            }
        }
        for sandbox in observed.sandboxes.iter().skip(1).filter(|sandbox| !sandbox.ready) {
            if !observed.containers.iter().any(|instance| instance.sandbox == sandbox.id) {
                self.plan.actions.push(Action::RemoveSandbox { id: sandbox.id.clone() });
            }
        }
    }
}

/// Whether a pod's address is one that leads to another node, or nowhere. After a restore, or as a Node that was made anew, its own may have another range.
pub fn is_misplaced(pod: &Pod, observed: &Observed, memory: &Memory) -> bool {
    let address = observed.addresses().first().and_then(|address| address.parse::<IpAddr>().ok());
    !spec::host_network(pod) && memory.range.zip(address).is_some_and(|(range, address)| !range.contains(&address))
}

/// Whether a container has passed its postStart hook, or has none.
pub fn is_hooked(memory: &Memory, member: &Member, instance: &Instance) -> bool {
    member.post_start().is_none() || memory.hooked.contains(&instance.id)
}

/// Whether a container has passed its postStart hook and its startup probe.
pub fn started(memory: &Memory, member: &Member, instance: &Instance) -> bool {
    instance.running()
        && is_hooked(memory, member, instance)
        && (member.container.startup_probe.is_none() || memory.probes.get(&instance.id).is_some_and(|probes| probes.startup == Some(true)))
}

/// Whether a container counts as ready.
pub fn ready(memory: &Memory, member: &Member, instance: &Instance) -> bool {
    started(memory, member, instance)
        && (member.container.readiness_probe.is_none()
            || memory.probes.get(&instance.id).is_some_and(|probes| probes.readiness == Some(true)))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};

    use super::*;

    /// What a host that was off has of a pod: the containers of its first sandbox, by name and exit code, and a second sandbox.
    fn after_a_restart(ended: &[(&str, i32)]) -> Observed {
        let then = Timestamp::UNIX_EPOCH;
        let sandbox = |attempt: u32| Sandbox {
            id: attempt.to_string(),
            attempt,
            ready: attempt == 1,
            created: then,
            addresses: vec!["10.42.0.9".into()],
        };
        let left = |(name, code): &(&str, i32)| Instance {
            id: format!("id-{name}"),
            name: (*name).to_owned(),
            sandbox: "0".into(),
            attempt: 0,
            created: then,
            state: State::Exited { started: then, finished: then, code: *code, reason: String::new(), message: String::new() },
            image: String::new(),
            image_ref: String::new(),
            hash: String::new(),
            log_path: String::new(),
        };
        Observed { sandboxes: vec![sandbox(1), sandbox(0)], containers: ended.iter().map(left).collect() }
    }

    fn having_stopped(sandboxes: &[&str]) -> Memory {
        Memory { stopped: sandboxes.iter().map(ToString::to_string).collect(), ..Memory::default() }
    }

    /// These containers run in the second sandbox, as they are specified.
    fn running(pod: &Pod, names: &[&str]) -> Observed {
        let members = spec::members(pod);
        let mut observed = after_a_restart(&members.iter().map(|member| (member.container.name.as_str(), 0)).collect::<Vec<_>>());
        observed.sandboxes.truncate(1);
        for (instance, member) in observed.containers.iter_mut().zip(&members) {
            (instance.sandbox, instance.hash) = ("1".into(), spec::container_hash(&member.container));
            if names.contains(&instance.name.as_str()) {
                instance.state = State::Running { started: Timestamp::UNIX_EPOCH };
            }
        }
        observed
    }

    fn actions(pod: &Pod, observed: &Observed, memory: &Memory) -> Vec<String> {
        let made = plan(Input { pod, members: &spec::members(pod), observed, memory, now: Timestamp::UNIX_EPOCH });
        made.actions.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_sandbox_outside_of_the_range_of_its_node_is_replaced() {
        let (other, kill) = (Some("10.42.1.0/24"), Some("kill one within 30s"));
        for (range, host_network, policy, age, action, is_failed) in [
            (None, false, "Always", 9, None, false),
            (Some("10.42.0.0/24"), false, "Always", 9, None, false),
            (other, true, "Always", 9, None, false),
            (other, false, "Always", 9, kill, false),
            (other, false, "Always", 1, None, false),
            (other, false, "Never", 9, kill, true),
        ] {
            let spec = json!({"hostNetwork": host_network, "restartPolicy": policy, "containers": [{"name": "one"}]});
            let pod: Pod = serde_json::from_value(json!({"spec": spec})).unwrap();
            let memory = &Memory { range: range.map(|range| range.parse().unwrap()), ..Memory::default() };
            let (members, observed, now) = (&spec::members(&pod), &running(&pod, &["one"]), Timestamp::from_second(age).unwrap());
            let made = plan(Input { pod: &pod, members, observed, memory, now });
            assert_eq!(made.actions.first().map(ToString::to_string).as_deref(), action, "{range:?} {policy} {age}");
            assert_eq!(made.ending.is_some_and(|ending| !ending.reason.is_empty()), is_failed);
        }
    }

    /// The runtime answers "stopped" for such a container and leaves it as it is, so a plan that waits for its end waits for ever.
    #[test]
    fn a_container_that_was_never_started_does_not_keep_a_pod_from_ending() {
        let pod = json!({"metadata": {"deletionTimestamp": "1970-01-01T00:00:00Z"}, "spec": {"containers": [{"name": "one"}]}});
        let pod: Pod = serde_json::from_value(pod).unwrap();
        let mut observed = after_a_restart(&[("one", 0)]);
        observed.containers[0].state = State::Created;
        assert_eq!(actions(&pod, &observed, &having_stopped(&["0"])), ["stop sandbox"]);
        observed.sandboxes[0].ready = false;
        assert_eq!(actions(&pod, &observed, &having_stopped(&["0", "1"])), ["finish and delete"]);
    }

    /// The API server refuses it as well: "may not be transitioned to non-terminated state".
    #[test]
    fn what_has_ended_for_good_does_not_run_again_in_a_new_sandbox() {
        let rules = json!([{"action": "Restart", "exitCodes": {"operator": "In", "values": [42]}}]);
        let by_rule = json!({"restartPolicy": "Never", "restartPolicyRules": rules});
        let own = |policy: &str| json!({"restartPolicy": policy});
        for (policy, container, code, again) in [
            ("OnFailure", json!({}), 0, false),
            ("OnFailure", json!({}), 1, true),
            ("OnFailure", own("Always"), 0, true),
            ("Always", json!({}), 0, true),
            ("Always", own("OnFailure"), 0, false),
            ("Always", own("Never"), 1, false),
            ("Always", by_rule.clone(), 1, false),
            ("Always", by_rule, 42, true),
        ] {
            let mut one: Value = container.clone();
            one["name"] = "one".into();
            let pod: Pod = serde_json::from_value(json!({"spec": {
                "restartPolicy": policy,
                "containers": [one, {"name": "lasting", "restartPolicy": "Always"}],
                "ephemeralContainers": [{"name": "debug"}, {"name": "new"}],
            }}))
            .unwrap();
            let observed = after_a_restart(&[("one", code), ("lasting", 255), ("debug", 255)]);
            let first = again.then_some("start one (1)");
            let expected: Vec<&str> = first.into_iter().chain(["start lasting (1)", "start new (0)"]).collect();
            assert_eq!(actions(&pod, &observed, &Memory::default()), expected, "{policy} {container} {code}");
        }
    }

    #[test]
    fn a_sandbox_that_has_died_gives_back_what_it_holds_before_there_is_another() {
        let pod: Pod = serde_json::from_value(json!({"spec": {"containers": [{"name": "one"}]}})).unwrap();
        let mut observed = running(&pod, &[]);
        observed.sandboxes[0].ready = false;
        assert_eq!(actions(&pod, &observed, &Memory::default()), ["stop sandbox"]);
        assert_eq!(actions(&pod, &observed, &having_stopped(&["1"])), ["create sandbox 2"]);
    }

    #[test]
    fn a_container_whose_hook_has_not_passed_and_is_not_under_way_is_killed_until_it_is_gone() {
        let hooked = json!({"name": "one", "lifecycle": {"postStart": {"sleep": {"seconds": 1}}}});
        let pod: Pod = serde_json::from_value(json!({"spec": {"containers": [hooked, {"name": "plain"}]}})).unwrap();
        let (observed, one) = (running(&pod, &["one", "plain"]), || ["id-one".to_owned()].into());
        assert_eq!(actions(&pod, &observed, &Memory::default()), ["kill one within 30s"]);
        for memory in [Memory { hooking: one(), ..Memory::default() }, Memory { hooked: one(), ..Memory::default() }] {
            assert_eq!(actions(&pod, &observed, &memory), [""; 0]);
        }
    }

    #[test]
    fn sidecars_end_last_and_backwards_in_what_is_left_of_the_grace_period() {
        let sidecars = ["proxy", "logs"].map(|name| json!({"name": name, "restartPolicy": "Always"}));
        let pod = json!({"metadata": {"deletionTimestamp": "1970-01-01T00:00:00Z", "deletionGracePeriodSeconds": 30},
            "spec": {"initContainers": sidecars, "containers": [{"name": "main"}]}});
        let pod: Pod = serde_json::from_value(pod).unwrap();
        for (alive, spent, expected) in [
            (&["proxy", "logs", "main"][..], 0, "kill main within 30s"),
            (&["proxy", "logs"], 20, "kill logs within 10s"),
            (&["proxy"], 30, "kill proxy within 2s"),
        ] {
            let memory = Memory { terminating_since: Timestamp::from_second(-spent).ok(), ..Memory::default() };
            assert_eq!(actions(&pod, &running(&pod, alive), &memory), [expected]);
        }
    }

    /// A time to wake that is past is due again at once, for ever.
    #[test]
    fn a_deadline_is_nothing_to_a_pod_that_is_done() {
        let spec = json!({"activeDeadlineSeconds": 5, "restartPolicy": "Never", "containers": [{"name": "one"}]});
        let pod: Pod = serde_json::from_value(json!({"spec": spec, "status": {"startTime": "1970-01-01T00:00:00Z"}})).unwrap();
        let after = |seconds, names: &[&str]| {
            let (now, observed) = (Timestamp::from_second(seconds).unwrap(), running(&pod, names));
            let made = plan(Input { pod: &pod, members: &spec::members(&pod), observed: &observed, memory: &Memory::default(), now });
            (made.wake.map(Timestamp::as_second), made.ending.is_some())
        };
        assert_eq!([after(4, &["one"]), after(6, &["one"]), after(6, &[])], [(Some(5), false), (None, true), (None, false)]);
    }

    #[test]
    fn a_new_sandbox_is_no_way_around_the_back_off() {
        let pod: Pod = serde_json::from_value(json!({"spec": {"containers": [{"name": "one"}]}})).unwrap();
        let (observed, mut memory) = (after_a_restart(&[("one", 137)]), having_stopped(&["0"]));
        assert_eq!(actions(&pod, &observed, &memory), ["start one (1)"]);
        memory.restarts.insert("one".into(), super::super::backoff::Backoff::next(None, Timestamp::UNIX_EPOCH));
        assert!(actions(&pod, &observed, &memory).is_empty());
    }

    #[test]
    fn the_last_attempt_is_the_latest_though_the_clock_went_back() {
        let mut observed = after_a_restart(&[("one", 1), ("one", 1)]);
        (observed.containers[0].created, observed.containers[1].attempt) = (Timestamp::MAX, 1);
        observed.sort();
        assert_eq!(observed.latest("one").map(|instance| instance.attempt), Some(1));
    }

    #[test]
    fn a_container_that_was_told_to_end_has_not_succeeded() {
        let pod: Pod = serde_json::from_value(json!({"spec": {"restartPolicy": "OnFailure", "containers": [{"name": "one"}]}})).unwrap();
        let (observed, memory) = (running(&pod, &[]), Memory { killed: ["id-one".to_owned()].into(), ..Memory::default() });
        assert_eq!(actions(&pod, &observed, &Memory::default()), ["stop sandbox"]);
        assert_eq!(actions(&pod, &observed, &memory), ["start one (1)"]);
        let input = Input { pod: &pod, members: &spec::members(&pod), observed: &observed, memory: &memory, now: Timestamp::UNIX_EPOCH };
        assert_eq!(plan(input).waiting.len(), 1, "it would be reported as completed");
    }

    #[test]
    fn a_container_that_the_runtime_has_lost_is_stopped_before_there_is_another() {
        let pod: Pod = serde_json::from_value(json!({"spec": {"containers": [{"name": "one"}]}})).unwrap();
        let mut observed = running(&pod, &[]);
        observed.containers[0].state = State::Unknown;
        assert_eq!(actions(&pod, &observed, &Memory::default()), ["kill one within 2s"]);
    }

    #[test]
    fn a_container_begins_when_the_hook_of_the_one_before_has_returned() {
        let hooked = json!({"name": "one", "lifecycle": {"postStart": {"sleep": {"seconds": 1}}}});
        let pod: Pod = serde_json::from_value(json!({"spec": {"containers": [hooked, {"name": "plain"}]}})).unwrap();
        let (mut observed, one) = (running(&pod, &["one"]), || ["id-one".to_owned()].into());
        observed.containers.truncate(1);
        assert_eq!(actions(&pod, &observed, &Memory { hooking: one(), ..Memory::default() }), [""; 0]);
        assert_eq!(actions(&pod, &observed, &Memory { hooked: one(), ..Memory::default() }), ["start plain (0)"]);
        observed.containers.clear();
        assert_eq!(actions(&pod, &observed, &Memory::default()), ["start one (0)"]);
    }

    #[test]
    fn a_pod_that_is_no_longer_listed_has_its_grace() {
        let pod = json!({"spec": {"terminationGracePeriodSeconds": 300, "containers": [{"name": "one"}]}});
        let pod: Pod = serde_json::from_value(pod).unwrap();
        assert_eq!(actions(&pod, &running(&pod, &["one"]), &Memory { forgotten: true, ..Memory::default() }), ["kill one within 5m0s"]);
    }
}
