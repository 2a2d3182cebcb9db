//! One task a pod: observe, plan, report, act, wait for something to change.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use k8s_openapi::api::node::v1::RuntimeClass;
use k8s_openapi::jiff::Timestamp;
use kube::Api;
use kube::api::{DeleteParams, Patch, PatchParams, Preconditions};
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tricorn_client::EventKind::{Normal, Warning};
use tricorn_proto::cri::Image;

use super::backoff::Backoff;
use super::observed::{Failure, Observed, ProbeResults, State, Waiting};
use super::plan::{self, Action, Plan};
use super::spec::{self, Member, Role};
use super::status;
use super::{admission, exec, image, observed::Memory};
use crate::context::Context;
use crate::error::{Error, Result};
use crate::probe::{Kind, Prober, Report};

/// How long after an error the next attempt is made.
const RETRY: Duration = Duration::from_secs(2);
/// How often contents of volumes are compared with the API.
const REFRESH: Duration = Duration::from_secs(60);
/// Without any sign of change, the runtime is looked at this often.
const LOOK: Duration = Duration::from_secs(60);
/// A status is told again, where the API has another, no sooner than this: two kubelets of one name would else take turns without a pause.
const INSIST: Duration = Duration::from_secs(10);
/// After containerd has told of a container's end, CRI is asked this often until it says the same, and no longer than that.
const LAG: Duration = Duration::from_millis(25);
const LAG_LIMIT: Duration = Duration::from_secs(5);
/// How long a step waits for an image. A pull goes on after that, and the other containers are looked after meanwhile.
const IMAGE_PATIENCE: Duration = Duration::from_millis(250);
const REPORTS_LIMIT: usize = 64;
/// Actions that follow each other without waiting for a change.
const STEPS_AT_ONCE: usize = 32;

/// A pod's worker, from outside.
pub struct Handle {
    pods: watch::Sender<Arc<Pod>>,
    wake: Arc<Notify>,
    ended: Ended,
    forgotten: CancellationToken,
    task: tokio::task::JoinHandle<()>,
}

/// Containers whose end was told of, and when: until the runtime's list shows it.
type Ended = Arc<Mutex<HashMap<String, Instant>>>;

impl Handle {
    /// Starts a worker.
    pub fn start(context: Arc<Context>, pod: Arc<Pod>, stop: CancellationToken) -> Self {
        let what = format!("pod {}", spec::display(&pod));
        let (pods, receiver) = watch::channel(pod);
        let (wake, ended) = (Arc::new(Notify::new()), Ended::default());
        let forgotten = CancellationToken::new();
        let signs = (wake.clone(), ended.clone(), forgotten.clone());
        let work = move || Worker::new(context.clone(), receiver.clone(), signs.clone()).run();
        // A pod without a worker would be taken for one that the API no longer has, and be ended.
        let task = tokio::spawn(async move {
            stop.run_until_cancelled(tricorn_client::persist(what, stop.clone(), work)).await;
        });
        Self { pods, wake, ended, forgotten, task }
    }

    /// The pod changed in the API.
    pub fn update(&self, pod: Arc<Pod>) {
        self.pods.send_replace(pod);
    }

    /// The pod as last seen.
    pub fn pod(&self) -> Arc<Pod> {
        self.pods.borrow().clone()
    }

    /// The pod is gone from the API, and whoever removed it has not waited.
    pub fn forget(&self) {
        self.pods.send_modify(|pod| Arc::make_mut(pod).metadata.deletion_grace_period_seconds = Some(0));
        self.miss();
    }

    /// The pod is no longer listed, as after a restore: it has its usual time to end.
    pub fn miss(&self) {
        self.forgotten.cancel();
    }

    /// Something changed in the runtime.
    pub fn wake(&self) {
        self.wake.notify_one();
    }

    /// A container of the pod has ended, or one of its sandboxes.
    pub fn ended(&self, id: &str) {
        self.ended.lock().insert(id.to_owned(), Instant::now());
        self.wake.notify_one();
    }

    /// Whether the worker has ended.
    pub fn finished(&self) -> bool {
        self.task.is_finished()
    }

    /// Whether the API has the pod no more.
    pub fn is_past(&self) -> bool {
        self.forgotten.is_cancelled() || self.finished()
    }

    /// Waits for the worker's end.
    pub async fn join(self) {
        let _ = self.task.await;
    }
}

struct Worker {
    context: Arc<Context>,
    pods: watch::Receiver<Arc<Pod>>,
    wake: Arc<Notify>,
    ended: Ended,
    forgotten: CancellationToken,
    range: watch::Receiver<Option<IpNet>>,
    memory: Memory,
    observed: Observed,
    looked: Instant,
    first: bool,
    /// Whether admission has accepted or rejected the pod.
    checked: bool,
    probes: HashMap<(String, Kind), AbortOnDropHandle<()>>,
    reports: (mpsc::Sender<Report>, mpsc::Receiver<Report>),
    kills: JoinSet<String>,
    graces: HashMap<String, Duration>,
    hooks: JoinSet<(String, bool)>,
    /// By the name of the container that waits for it.
    pulls: HashMap<String, Pull>,
    posted: Option<PodStatus>,
    /// The version of the pod that was known then, until another has been seen.
    posted_over: Option<String>,
    posted_at: Instant,
    /// What was last told of each container.
    told: HashMap<String, String>,
    refreshed: Option<Instant>,
}

/// An image that is on its way.
struct Pull {
    name: Option<String>,
    image: oneshot::Receiver<Result<Image, Waiting>>,
    _task: AbortOnDropHandle<()>,
}

/// What to do after a step.
enum Next {
    /// Look again at once.
    Again,
    /// Wait for a change, or until then.
    Wait(Instant),
    /// Nothing is left.
    Done,
}

impl Worker {
    fn new(
        context: Arc<Context>,
        pods: watch::Receiver<Arc<Pod>>,
        (wake, ended, forgotten): (Arc<Notify>, Ended, CancellationToken),
    ) -> Self {
        Self {
            range: context.pod_range.subscribe(),
            context,
            pods,
            wake,
            ended,
            forgotten,
            memory: Memory::default(),
            observed: Observed::default(),
            looked: Instant::now(),
            first: true,
            checked: false,
            probes: HashMap::new(),
            reports: mpsc::channel(REPORTS_LIMIT),
            kills: JoinSet::new(),
            graces: HashMap::new(),
            hooks: JoinSet::new(),
            pulls: HashMap::new(),
            posted: None,
            posted_over: None,
            posted_at: Instant::now(),
            told: HashMap::new(),
            refreshed: None,
        }
    }

    async fn run(mut self) {
        let mut steps = 0;
        loop {
            // First: the pod is told its grace before that.
            self.memory.forgotten = self.forgotten.is_cancelled();
            self.memory.range = *self.range.borrow_and_update();
            let pod = self.pods.borrow_and_update().clone();
            let until = match Box::pin(self.step(&pod)).await {
                Ok(Next::Done) => return,
                Ok(Next::Again) if steps < STEPS_AT_ONCE => {
                    steps += 1;
                    continue;
                }
                Ok(Next::Again) => Instant::now() + RETRY,
                Ok(Next::Wait(until)) => until,
                Err(error) => {
                    tracing::warn!(pod = spec::display(&pod), %error, "pod step failed");
                    Instant::now() + RETRY
                }
            };
            steps = 0;
            self.wait(until).await;
        }
    }

    async fn wait(&mut self, until: Instant) {
        tokio::select! {
            // A closed channel means that the manager is going: the task is stopped from outside.
            changed = self.pods.changed() => if changed.is_err() { std::future::pending::<()>().await },
            () = self.forgotten.cancelled(), if !self.memory.forgotten => {}
            () = self.wake.notified() => {}
            Ok(()) = self.range.changed() => {}
            Some(report) = self.reports.1.recv() => self.take(report),
            Some(killed) = self.kills.join_next() => {
                if let Ok(id) = killed {
                    self.graces.remove(&id);
                }
            }
            Some(hooked) = self.hooks.join_next() => {
                if let Ok((id, well)) = hooked {
                    self.memory.hooking.remove(&id);
                    self.memory.hooked.extend(well.then_some(id));
                }
            }
            () = tokio::time::sleep_until(until) => {}
        }
    }

    fn take(&mut self, report: Report) {
        let pod = self.pods.borrow().clone();
        if let Some(failure) = &report.failure {
            let message = format!("{} probe {failure}", report.kind.title());
            self.context.recorder.event_about(spec::reference(&pod, Some(&report.container)), Warning, "Unhealthy", message);
        }
        if let Some(warning) = &report.warning {
            let message = format!("{} probe warning: {warning}", report.kind.title());
            self.context.recorder.event_about(spec::reference(&pod, Some(&report.container)), Warning, "ProbeWarning", message);
        }
        if let Some(decision) = report.decision {
            let results = self.memory.probes.entry(report.container_id).or_default();
            match report.kind {
                Kind::Startup => results.startup = Some(decision),
                Kind::Liveness => results.liveness = Some(decision && results.liveness != Some(false)),
                Kind::Readiness => results.readiness = Some(decision),
            }
        }
    }

    async fn step(&mut self, pod: &Arc<Pod>) -> Result<Next> {
        // While servers are silent a step takes longer than probes do.
        while let Ok(report) = self.reports.1.try_recv() {
            self.take(report);
        }
        self.looked = Instant::now();
        self.observed = exec::observe(&self.context, spec::uid(pod), &self.observed).await?;
        let members = spec::members(pod);
        if std::mem::take(&mut self.first) {
            self.adopt(pod, &members);
        }
        self.admit(pod).await?;
        let mut plan = self.plan(pod, &members);
        if let Some(ending) = plan.ending.take() {
            if !ending.reason.is_empty() {
                self.context.recorder.event_about(spec::reference(pod, None), Normal, &ending.reason, ending.message.clone());
            }
            self.memory.ending = Some(ending);
            plan = self.plan(pod, &members);
        }
        if plan.terminating {
            self.memory.terminating_since.get_or_insert_with(Timestamp::now);
        }
        self.sync_probes(pod, &members);
        self.tell(pod, &plan);
        let reported = if self.memory.forgotten { Ok(()) } else { self.report(pod, &members, &plan).await };
        // Containers are looked after while no server answers. Only the pod's end waits: with it goes what there is to tell.
        plan.actions.retain(|action| reported.is_ok() || !matches!(action, Action::Finish { .. }));
        let acted = self.carry_out(pod, &members, &plan.actions).await;
        if matches!(acted, Ok(Next::Done | Next::Again)) {
            return acted;
        }
        if reported.is_ok() {
            // Also beside a dead container that cannot be removed.
            self.refresh(pod, &plan).await;
        }
        acted.and(reported).map(|()| Next::Wait(self.next_look(&plan)))
    }

    /// Fails a new pod that admission rejects. A pod that already has a sandbox goes on, whichever version of the kubelet started it.
    async fn admit(&mut self, pod: &Pod) -> Result<()> {
        let is_ending = spec::ended(pod) || pod.metadata.deletion_timestamp.is_some() || self.memory.forgotten;
        if self.checked || is_ending || !self.observed.sandboxes.is_empty() {
            return Ok(());
        }
        let mut handler = None;
        if let Some(name) = spec::runtime_class(pod) {
            let class = Api::<RuntimeClass>::all(self.context.client.clone()).get_opt(name).await;
            handler = class.map_err(Error::api("get", format!("RuntimeClass {name}")))?.map(|class| class.handler);
        }
        if let Err(Waiting { reason, message }) = admission::check_pod(pod, handler.as_deref(), &self.context.features) {
            self.context.recorder.event_about(spec::reference(pod, None), Warning, &reason, message.clone());
            self.memory.ending = Some(Waiting { reason, message: format!("{}{message}", admission::REJECTED) });
        }
        self.checked = true;
        Ok(())
    }

    async fn carry_out(&mut self, pod: &Arc<Pod>, members: &[Member], actions: &[Action]) -> Result<Next> {
        self.pulls.retain(|waiting, _| actions.iter().any(|action| matches!(action, Action::Start { name, .. } if name == waiting)));
        let (mut next, mut is_held_up) = (Next::Wait(Instant::now()), false);
        for action in actions {
            // Containers begin in their order. One that has had its turn before waits for nobody.
            if is_held_up && matches!(action, Action::Start { name, attempt: 0 } if !self.pulls.contains_key(name)) {
                continue;
            }
            tracing::debug!(pod = spec::display(pod), %action, "act");
            match self.act(pod, members, action).await? {
                Next::Done => return Ok(Next::Done),
                Next::Again => next = Next::Again,
                Next::Wait(_) => is_held_up |= matches!(action, Action::Start { attempt: 0, .. }),
            }
        }
        Ok(next)
    }

    fn plan(&self, pod: &Pod, members: &[Member]) -> Plan {
        plan::plan(plan::Input { pod, members, observed: &self.observed, memory: &self.memory, now: Timestamp::now() })
    }

    fn next_look(&self, plan: &Plan) -> Instant {
        let now = Instant::now();
        let mut next = now + LOOK;
        if let Some(wake) = plan.wake {
            let left = Duration::try_from(wake.duration_since(Timestamp::now())).unwrap_or_default();
            next = next.min(now + left + Duration::from_millis(5));
        }
        if let Some(refreshed) = self.refreshed {
            next = next.min((refreshed + REFRESH).max(now));
        }
        if self.is_behind(now) { next.min(now + LAG) } else { next }
    }

    /// Whether a container is still listed as running whose end was told of.
    fn is_behind(&self, now: Instant) -> bool {
        let mut ended = self.ended.lock();
        let running = |id: &String| self.observed.containers.iter().any(|instance| instance.id == *id && instance.running());
        // What was told after the runtime was looked at is not known to be there yet.
        ended.retain(|id, told| now.duration_since(*told) < LAG_LIMIT && (*told > self.looked || running(id)));
        !ended.is_empty()
    }

    /// Containers that were running before this worker was have had their hooks, and their probes' results are in the
    /// pod's status.
    fn adopt(&mut self, pod: &Pod, members: &[Member]) {
        let status = pod.status.clone().unwrap_or_default();
        let known = || status.container_statuses.iter().chain(&status.init_container_statuses).flatten();
        for instance in self.observed.containers.iter().filter(|instance| instance.running()) {
            self.memory.hooked.insert(instance.id.clone());
            let Some(member) = members.iter().find(|member| member.container.name == instance.name) else { continue };
            let id = format!("containerd://{}", instance.id);
            let Some(before) = known().find(|status| status.container_id.as_deref() == Some(&id)) else { continue };
            let results = ProbeResults {
                startup: (member.container.startup_probe.is_some() && before.started == Some(true)).then_some(true),
                readiness: member.container.readiness_probe.is_some().then_some(before.ready),
                liveness: None,
            };
            self.memory.probes.insert(instance.id.clone(), results);
        }
        self.posted = pod.status.clone();
    }

    fn address(&self, pod: &Pod) -> Option<IpAddr> {
        if spec::host_network(pod) {
            return Some(self.context.config.node_ip);
        }
        self.observed.addresses().first().and_then(|address| address.parse().ok())
    }

    /// Starts the probes that running containers need and ends those of others.
    fn sync_probes(&mut self, pod: &Pod, members: &[Member]) {
        let ending = pod.metadata.deletion_timestamp.is_some() || self.memory.forgotten || self.memory.ending.is_some();
        let mut wanted = HashSet::new();
        for member in members.iter().filter(|member| matches!(member.role, Role::Main | Role::Sidecar)) {
            let Some(instance) = self.observed.latest(&member.container.name) else { continue };
            let State::Running { started } = instance.state else { continue };
            let up = plan::started(&self.memory, member, instance);
            let undecided = self.memory.probes.get(&instance.id).is_none_or(|results| results.startup.is_none());
            let container = &member.container;
            for (kind, probe, now) in [
                (Kind::Startup, &container.startup_probe, !ending && undecided && plan::is_hooked(&self.memory, member, instance)),
                (Kind::Liveness, &container.liveness_probe, !ending && up),
                (Kind::Readiness, &container.readiness_probe, up),
            ] {
                let (Some(probe), true, Some(address)) = (probe, now, self.address(pod)) else { continue };
                let key = (instance.id.clone(), kind);
                wanted.insert(key.clone());
                self.probes.entry(key).or_insert_with(|| {
                    let prober = Prober {
                        cri: self.context.cri.clone(),
                        container_id: instance.id.clone(),
                        container: container.clone(),
                        kind,
                        probe: probe.clone(),
                        address,
                        started,
                        reports: self.reports.0.clone(),
                    };
                    AbortOnDropHandle::new(tokio::spawn(prober.run()))
                });
            }
        }
        self.probes.retain(|key, _| wanted.contains(key));
        let there = |id: &String| self.observed.containers.iter().any(|instance| instance.id == *id);
        self.memory.probes.retain(|id, _| there(id));
        self.memory.hooked.retain(there);
        self.memory.killed.retain(there);
        self.memory.stopped.retain(|id| self.observed.sandboxes.iter().any(|sandbox| sandbox.id == *id));
    }

    /// Events for what waits, once for each message.
    fn tell(&mut self, pod: &Pod, plan: &Plan) {
        for (name, waiting) in &plan.waiting {
            let (kind, message) = match waiting.reason.as_str() {
                "CrashLoopBackOff" => (Warning, format!("Back-off restarting failed container {name} in pod {}", spec::display(pod))),
                image::IMAGE_PULL_BACK_OFF => (Normal, waiting.message.split(": ").next().unwrap_or_default().to_owned()),
                _ => continue,
            };
            if self.told.insert(name.clone(), waiting.message.clone()).as_ref() != Some(&waiting.message) {
                self.context.recorder.event_about(spec::reference(pod, Some(name)), kind, "BackOff", message);
            }
        }
    }

    /// Tells the API what there is, when that is news.
    async fn report(&mut self, pod: &Pod, members: &[Member], plan: &Plan) -> Result<()> {
        let node_ip = self.context.config.node_ip.to_string();
        let made = status::status(status::Input {
            pod,
            members,
            observed: &self.observed,
            memory: &self.memory,
            waiting: &plan.waiting,
            node_ip: &node_ip,
            over: plan.over,
            now: Timestamp::now(),
        });
        // The node controller writes `Ready` too, and a restore brings an old status back. Times are in seconds, so they may not tell of it.
        let is_unready = is_ready(&made) && !pod.status.as_ref().is_some_and(is_ready);
        let is_old = self.posted_at.elapsed() >= INSIST && pod.status.as_ref().is_none_or(|known| !is_of_the_same_run(known, &made));
        self.posted_over.take_if(|over| pod.metadata.resource_version.as_ref() != Some(over));
        let is_overruled = self.posted_over.is_none() && (is_unready || is_old);
        if !is_overruled && self.posted.as_ref().is_some_and(|posted| same(posted, &made)) {
            return Ok(());
        }
        let object = format!("status of pod {}", spec::display(pod));
        let fields = status::patch(&made, self.posted.as_ref().or(pod.status.as_ref()));
        let fields = fields.map_err(|error| Error::Invalid(format!("encode {object}: {error}")))?;
        let patch = json!({"metadata": {"uid": spec::uid(pod)}, "status": fields});
        let api: Api<Pod> = Api::namespaced(self.context.client.clone(), spec::namespace(pod));
        match api.patch_status(spec::name(pod), &PatchParams::default(), &Patch::Strategic(patch)).await {
            Ok(_) => {
                (self.posted, self.posted_over, self.posted_at) = (Some(made), pod.metadata.resource_version.clone(), Instant::now());
                Ok(())
            }
            // Gone, or another pod of that name: the watch will say so.
            Err(kube::Error::Api(status)) if status.code == 409 || tricorn_client::is_gone(&status) => Ok(()),
            // What the API does not take as a status still has to be looked after. It is told again with the next news.
            Err(kube::Error::Api(status)) if status.code == 422 => {
                tracing::warn!(%object, message = %status.message, "the API refuses it");
                Ok(())
            }
            Err(error) => Err(Error::api("patch", object)(error)),
        }
    }

    async fn act(&mut self, pod: &Arc<Pod>, members: &[Member], action: &Action) -> Result<Next> {
        let context = self.context.clone();
        match action {
            Action::CreateSandbox { attempt } => {
                match exec::create_sandbox(&context, pod, *attempt).await {
                    Ok(()) => {
                        self.memory.pod_failure = None;
                        self.refreshed = Some(Instant::now());
                    }
                    Err(failed) => {
                        tracing::warn!(pod = spec::display(pod), error = failed.message, "prepare pod");
                        let retry_at = Timestamp::now().checked_add(RETRY).unwrap_or(Timestamp::MAX);
                        self.memory.pod_failure = Some(Failure { waiting: failed, retry_at });
                    }
                }
                Ok(Next::Again)
            }
            Action::Start { name, attempt } => {
                let Some(member) = members.iter().find(|member| member.container.name == *name) else { return Ok(Next::Again) };
                match self.image(pod, member).await {
                    None => return Ok(Next::Wait(Instant::now())),
                    Some(Ok(image)) => self.start(pod, member, *attempt, &image).await,
                    Some(Err(waiting)) => image::remember_failure(&mut self.memory, &member.container, waiting, Timestamp::now()),
                }
                Ok(Next::Again)
            }
            Action::Kill { id, name, grace, message } => {
                self.kill(pod, id, name, *grace, message);
                Ok(Next::Wait(Instant::now()))
            }
            Action::StopSandbox { id } => {
                let request = tricorn_proto::cri::StopPodSandboxRequest { pod_sandbox_id: id.clone() };
                context.cri.stop_pod_sandbox(id, request).await?;
                self.memory.stopped.insert(id.clone());
                Ok(Next::Again)
            }
            Action::RemoveContainer { id } => {
                if let Some(instance) = self.observed.containers.iter().find(|instance| instance.id == *id) {
                    exec::remove_container(&context, pod, instance).await?;
                }
                Ok(Next::Again)
            }
            Action::RemoveSandbox { id } => {
                let request = tricorn_proto::cri::RemovePodSandboxRequest { pod_sandbox_id: id.clone() };
                context.cri.remove_pod_sandbox(id, request).await?;
                Ok(Next::Again)
            }
            Action::Finish { deleted } => self.finish(pod, *deleted).await,
        }
    }

    /// The image of a container, or why there is none. Nothing while it is on its way: the worker is woken when it has come.
    async fn image(&mut self, pod: &Arc<Pod>, member: &Member) -> Option<Result<Image, Waiting>> {
        let container = &member.container;
        let mut pull = self.pulls.remove(&container.name).filter(|pull| pull.name == container.image).unwrap_or_else(|| {
            let (context, pod, wanted, wake) = (self.context.clone(), pod.clone(), container.clone(), self.wake.clone());
            let failed = self.memory.pulls.get(&container.name).cloned();
            let (come, image) = oneshot::channel();
            let task = tokio::spawn(async move {
                drop(come.send(image::ensure(&context, &pod, &wanted, failed.as_ref()).await));
                wake.notify_one();
            });
            Pull { name: container.image.clone(), image, _task: AbortOnDropHandle::new(task) }
        });
        let Ok(ended) = tokio::time::timeout(IMAGE_PATIENCE, &mut pull.image).await else {
            self.pulls.insert(container.name.clone(), pull);
            return None;
        };
        ended.ok()
    }

    async fn start(&mut self, pod: &Arc<Pod>, member: &Member, attempt: u32, image: &Image) {
        let name = &member.container.name;
        let now = Timestamp::now();
        if self.observed.latest(name).is_some_and(|last| last.exit_code().is_some()) {
            let next = Backoff::next(self.memory.restarts.get(name).copied(), now);
            self.memory.restarts.insert(name.clone(), next);
        }
        let mut pods = self.pods.clone();
        let deleted = pods.wait_for(|pod| pod.metadata.deletion_timestamp.is_some());
        let start = exec::Start { context: &self.context, pod, member, attempt, observed: &self.observed };
        // A pod that is deleted meanwhile does not wait for its volumes.
        let prepared = tokio::select! {
            biased;
            _ = deleted => return,
            () = self.forgotten.cancelled() => return,
            prepared = Box::pin(start.prepare(image)) => prepared,
        };
        match async { start.launch(prepared?).await }.await {
            Ok(id) => {
                self.memory.failures.remove(name);
                self.memory.pulls.remove(name);
                if member.post_start().is_none() {
                    return;
                }
                self.memory.hooking.insert(id.clone());
                let (context, pod, member, address) = (self.context.clone(), pod.clone(), member.clone(), self.address(pod));
                self.hooks.spawn(async move {
                    let well = exec::post_start(&context, &pod, &member, &id, address).await;
                    (id, well)
                });
            }
            Err(failed) => {
                tracing::info!(pod = spec::display(pod), container = name, error = failed.message, "start container");
                exec::remember_failure(&mut self.memory, name, failed, now);
            }
        }
    }

    fn kill(&mut self, pod: &Arc<Pod>, id: &str, name: &str, grace: Duration, message: &str) {
        let again = match self.graces.get(id) {
            Some(before) if *before <= grace => return,
            before => before.is_some(),
        };
        if !again {
            self.context.recorder.event_about(spec::reference(pod, Some(name)), Normal, "Killing", message);
        }
        self.graces.insert(id.to_owned(), grace);
        self.memory.killed.insert(id.to_owned());
        // When the grace period was cut short, the hook is under way already.
        let member = spec::members(pod).into_iter().find(|member| member.container.name == name && !again);
        let (context, pod, id, address) = (self.context.clone(), pod.clone(), id.to_owned(), self.address(pod));
        self.kills.spawn(async move {
            if let Err(error) = exec::kill(&context, &pod, member.as_ref(), &id, grace, address).await {
                tracing::warn!(pod = spec::display(&pod), %error, "kill container");
                tokio::time::sleep(RETRY).await;
            }
            id
        });
    }

    async fn finish(&mut self, pod: &Arc<Pod>, deleted: bool) -> Result<Next> {
        if !deleted {
            self.context.volumes.tear_down(spec::uid(pod)).await?;
            self.memory.cleaned = true;
            self.refreshed = None;
            return Ok(Next::Wait(Instant::now()));
        }
        exec::remove(&self.context, pod, &self.observed).await?;
        if self.memory.forgotten {
            return Ok(Next::Done);
        }
        let api: Api<Pod> = Api::namespaced(self.context.client.clone(), spec::namespace(pod));
        let params = DeleteParams {
            grace_period_seconds: Some(0),
            preconditions: Some(Preconditions { uid: Some(spec::uid(pod).to_owned()), resource_version: None }),
            ..Default::default()
        };
        match api.delete(spec::name(pod), &params).await {
            Ok(_) => Ok(Next::Done),
            Err(kube::Error::Api(status)) if status.code == 404 || status.code == 409 => Ok(Next::Done),
            Err(error) => Err(Error::api("delete", format!("pod {}", spec::display(pod)))(error)),
        }
    }

    /// Brings volumes that show API objects up to date now and then.
    async fn refresh(&mut self, pod: &Pod, plan: &Plan) {
        if self.refreshed.is_some_and(|refreshed| refreshed.elapsed() < REFRESH) {
            return;
        }
        let quiet = plan.over || self.memory.forgotten;
        if quiet || !self.observed.containers.iter().any(super::observed::Instance::running) {
            // It is due when something runs again, and no reason to look before that.
            self.refreshed = None;
            return;
        }
        // One that is being deleted may take hours to end, and needs its token for that. What else it has mounted may be deleted with it.
        let ending = pod.metadata.deletion_timestamp.is_some().then(|| crate::volumes::with_tokens_only(pod));
        if let Err(failed) = exec::set_up_volumes(&self.context, ending.as_ref().unwrap_or(pod), self.observed.addresses()).await {
            tracing::warn!(pod = spec::display(pod), error = failed.message, "refresh volumes");
        }
        self.refreshed = Some(Instant::now());
    }
}

fn is_ready(status: &PodStatus) -> bool {
    status.conditions.iter().flatten().any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

/// Whether two statuses have the same phase, addresses and containers.
fn is_of_the_same_run(one: &PodStatus, other: &PodStatus) -> bool {
    let [these, those] = [one, other].map(|status| status.container_statuses.iter().flatten().map(|container| &container.container_id));
    (&one.phase, &one.pod_ips) == (&other.phase, &other.pod_ips) && these.eq(those)
}

/// Whether two statuses say the same, whatever the order of their conditions.
fn same(one: &PodStatus, other: &PodStatus) -> bool {
    let sorted = |status: &PodStatus| {
        let mut status = status.clone();
        if let Some(conditions) = &mut status.conditions {
            conditions.sort_by(|one, other| one.type_.cmp(&other.type_));
        }
        serde_json::to_value(status).unwrap_or_default()
    };
    sorted(one) == sorted(other)
}
