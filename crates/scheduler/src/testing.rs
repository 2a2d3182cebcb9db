//! Objects for tests, and a driver that runs the scheduler without an API server.

use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use serde_json::{Value, from_value, json};

use crate::cache::{Delta, PodInfo, Templates};
use crate::config::Config;
use crate::framework::{Profile, TieBreak};
use crate::scheduler::{Action, Outcome, Scheduler, Update};

pub(crate) fn default_profile() -> &'static Profile {
    static CONFIG: LazyLock<Config> = LazyLock::new(Config::default);
    &CONFIG.profiles[0]
}

/// Parses a KubeSchedulerConfiguration with these fields.
pub(crate) fn config(fields: Value) -> Result<Config, String> {
    let file = with(with(fields, "/apiVersion", json!("kubescheduler.config.k8s.io/v1")), "/kind", json!("KubeSchedulerConfiguration"));
    Config::parse(&file.to_string())
}

/// The fields of a configuration that gives one plugin its arguments.
pub(crate) fn plugin_args(name: &str, args: Value) -> Value {
    json!({"profiles": [{"pluginConfig": [{"name": name, "args": args}]}]})
}

/// Sets the field at a path such as `/spec/nodeName`.
pub(crate) fn with(mut object: Value, path: &str, value: Value) -> Value {
    *path.split('/').skip(1).fold(&mut object, |parent, field| &mut parent[field]) = value;
    object
}

pub(crate) fn delta<K: tricorn_client::Kind>(object: Value) -> Delta<K> {
    Delta { object: Arc::new(from_value(object).unwrap()), deleted: false }
}

pub(crate) fn info(pod: Value) -> Arc<PodInfo> {
    Arc::new(PodInfo::new(delta(pod).object, &mut Templates::default()))
}

/// A node with 4 CPUs and its name as the label `host`.
pub(crate) fn node(name: &str) -> Value {
    let allocatable = json!({"cpu": "4", "memory": "8Gi", "pods": "10"});
    json!({"kind": "Node", "metadata": {"name": name, "labels": {"host": name}}, "status": {"allocatable": allocatable}})
}

pub(crate) fn pod(name: &str, priority: i32, cpu: &str) -> Value {
    json!({"kind": "Pod", "metadata": {"name": name, "namespace": "default", "uid": name},
        "spec": {"priority": priority, "containers": [{"name": "a", "resources": {"requests": {"cpu": cpu}}}]}})
}

pub(crate) fn on(node: &str, pod: Value) -> Value {
    with(pod, "/spec/nodeName", json!(node))
}

/// A scheduler with the nodes `w1` and `w2`. Its clock moves only by [`Driver::wait`].
pub(crate) struct Driver {
    pub(crate) scheduler: Scheduler,
    pub(crate) config: Arc<Config>,
    pub(crate) now: Instant,
}

impl Driver {
    pub(crate) fn new(objects: impl IntoIterator<Item = Value>) -> Self {
        Self::configured(json!({}), objects)
    }

    /// With these fields of a KubeSchedulerConfiguration.
    pub(crate) fn configured(fields: Value, objects: impl IntoIterator<Item = Value>) -> Self {
        let config = Arc::new(config(fields).unwrap());
        let mut driver = Self { scheduler: Scheduler::new(config.clone()), config, now: Instant::now() };
        [node("w1"), node("w2")].into_iter().chain(objects).for_each(|object| driver.apply(object));
        driver
    }

    pub(crate) fn apply(&mut self, object: Value) {
        self.change(object, false);
    }

    pub(crate) fn delete(&mut self, object: Value) {
        self.change(object, true);
    }

    fn change(&mut self, object: Value, deleted: bool) {
        let update = match object["kind"].as_str().unwrap() {
            "Node" => Update::Node(Delta { deleted, ..delta(object) }),
            "Pod" => Update::Pod(Delta { deleted, ..delta(object) }),
            "PersistentVolumeClaim" => Update::Claim(Delta { deleted, ..delta(object) }),
            "PersistentVolume" => Update::Volume(Delta { deleted, ..delta(object) }),
            "StorageClass" => Update::StorageClass(Delta { deleted, ..delta(object) }),
            "CSINode" => Update::CsiNode(Delta { deleted, ..delta(object) }),
            "CSIDriver" => Update::CsiDriver(Delta { deleted, ..delta(object) }),
            "CSIStorageCapacity" => Update::StorageCapacity(Delta { deleted, ..delta(object) }),
            "VolumeAttachment" => Update::Attachment(Delta { deleted, ..delta(object) }),
            "DeviceClass" => Update::DeviceClass(Delta { deleted, ..delta(object) }),
            "ResourceSlice" => Update::ResourceSlice(Delta { deleted, ..delta(object) }),
            "ResourceClaim" => Update::ResourceClaim(Delta { deleted, ..delta(object) }),
            "DeviceTaintRule" => Update::DeviceTaintRule(Delta { deleted, ..delta(object) }),
            "Service" => Update::Service(Delta { deleted, ..delta(object) }),
            kind => panic!("unexpected kind {kind}"),
        };
        self.scheduler.apply(update, self.now);
    }

    pub(crate) fn wait(&mut self, seconds: u64) {
        self.now += Duration::from_secs(seconds);
    }

    pub(crate) fn next_action(&mut self) -> Option<(Arc<PodInfo>, Action)> {
        self.scheduler.next_action(TieBreak::default(), self.now)
    }

    /// Lets every action succeed until there is none, and returns one line for each.
    pub(crate) fn run(&mut self) -> Vec<String> {
        let mut lines = Vec::new();
        while let Some((pod, action)) = self.next_action() {
            lines.push(self.succeed(&pod, action));
        }
        lines
    }

    /// Like [`Driver::run`], but really asks the extenders.
    pub(crate) async fn run_with_extenders(&mut self) -> Vec<String> {
        let mut lines = Vec::new();
        while let Some((pod, action)) = self.next_action() {
            match action {
                Action::Ask(question) => match self.config.extenders.ask(&pod, question).await {
                    Ok(answer) => self.scheduler.finish(&pod, Outcome::Answered(answer), self.now),
                    Err(message) => lines.push(self.succeed(&pod, Action::ReportError { message })),
                },
                action => lines.push(self.succeed(&pod, action)),
            }
        }
        lines
    }

    fn succeed(&mut self, pod: &Arc<PodInfo>, action: Action) -> String {
        let (line, outcome) = match action {
            Action::Ask(_) => panic!("{} needs an extender", pod.key),
            Action::PreBind { .. } => ("pre-bind".to_owned(), Outcome::PreBindWritten),
            Action::Bind { node } => (format!("bind {node}"), Outcome::Bound),
            Action::Preempt { preemption, displaced, .. } => {
                let victims: Vec<&str> = preemption.victims.iter().map(|victim| victim.key.name.as_str()).collect();
                let displaced: String = displaced.iter().map(|other| format!(", displace {}", other.key.name)).collect();
                (format!("preempt {} on {}{displaced}", victims.join(", "), preemption.node), Outcome::Unschedulable)
            }
            Action::ReportUnschedulable { message, .. } => (message, Outcome::Unschedulable),
            Action::ReportError { message } | Action::Release { message, .. } => (message, Outcome::Failed),
        };
        self.scheduler.finish(pod, outcome, self.now);
        format!("{}: {line}", pod.key.name)
    }

    /// Asserts that [`Driver::run`] yields these lines, or lines that contain them.
    #[track_caller]
    pub(crate) fn expect(&mut self, expected: &[&str]) {
        let lines = self.run();
        let matches = lines.len() == expected.len() && lines.iter().zip(expected).all(|(line, part)| line.contains(part));
        assert!(matches, "expected {expected:#?}, got {lines:#?}");
    }
}
