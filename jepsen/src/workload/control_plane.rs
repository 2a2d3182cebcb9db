//! Control plane workload: clients churn objects on simulated nodes, and an observer records what the controllers make of them.
//!
//! Clients decide from the observer's view, which may be stale, so every request of theirs is a write.

mod addresses;
mod budgets;
mod capacity;
mod cronjobs;
mod garbage;
mod jobs;
mod observer;
mod requests;
mod session;
mod statefulsets;
mod volumes;

use super::{RequiredApi, Worker, Workload};
use crate::check::control_plane::{self as check, PLANTED, Promise, REQUEST, Request, State};
use crate::history::Recorder;
use crate::target::System;
use async_trait::async_trait;
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use session::Session;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

const DEFAULT_STEPS_PER_SECOND: u32 = 8;
/// The share of steps in which a planted bug acts.
const PLANT_PROBABILITY: f64 = 0.3;
/// How long clients may go on after the faults, for promises that too little has happened to.
const EXERCISE_TIMEOUT: Duration = Duration::from_secs(90);
/// How long the control plane may take to finish its work. Its controllers back off for up to a minute.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The options of the `control-plane` workload.
#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "Options of the control-plane workload")]
pub struct ControlPlaneOptions {
    /// Promises to test, separated by commas; all when not given.
    #[arg(long, value_delimiter = ',', default_values = Promise::ALL.map(Promise::name), hide_default_value = true)]
    pub promises: Vec<Promise>,
    /// Run a faulty controller that breaks these promises, to see their checkers fail.
    #[arg(long, value_delimiter = ',')]
    pub plant: Vec<Promise>,
    /// The most steps a second of all clients together. A step is one to three writes for one promise.
    #[arg(long, default_value_t = DEFAULT_STEPS_PER_SECOND, value_parser = clap::value_parser!(u32).range(1..))]
    pub rate: u32,
}

impl Default for ControlPlaneOptions {
    fn default() -> Self {
        Self { promises: Promise::ALL.to_vec(), plant: Vec::new(), rate: DEFAULT_STEPS_PER_SECOND }
    }
}

/// The clients of one promise, as pure functions of what they see. They work in the namespace that has the promise's name.
trait Generator: Sync {
    /// Objects to create before the first fault.
    fn setup(&self) -> Vec<Request> {
        Vec::new()
    }

    /// Writes to send at the same time, each to a random server. The number of objects must stay bounded.
    fn step(&self, view: &State, rng: &mut StdRng) -> Vec<Request>;

    /// What a faulty controller would write, in order.
    fn planted_bug(&self, view: &State, rng: &mut StdRng) -> Option<Vec<Request>>;

    /// Writes that let the control plane come to rest.
    fn wind_down(&self, _view: &State) -> Vec<Request> {
        Vec::new()
    }
}

fn generator(promise: Promise) -> &'static dyn Generator {
    match promise {
        Promise::Garbage => &garbage::Garbage,
        Promise::Capacity => &capacity::Capacity,
        Promise::Statefulsets => &statefulsets::StatefulSets,
        Promise::Jobs => &jobs::Jobs,
        Promise::Cronjobs => &cronjobs::CronJobs,
        Promise::Volumes => &volumes::Volumes,
        Promise::Budgets => &budgets::Budgets,
        Promise::Addresses => &addresses::Addresses,
    }
}

/// The `control-plane` workload.
pub struct ControlPlane {
    options: ControlPlaneOptions,
    /// The current run's.
    session: Mutex<Option<Arc<Session>>>,
}

impl ControlPlane {
    /// Creates the workload. A promise with a planted bug is tested too.
    pub fn new(mut options: ControlPlaneOptions) -> Self {
        let is_tested = |promise: &Promise| options.promises.contains(promise) || options.plant.contains(promise);
        options.promises = Promise::ALL.into_iter().filter(is_tested).collect();
        Self { options, session: Mutex::default() }
    }

    async fn exercise(&self, session: &Session, promise: Promise, rng: &mut StdRng) {
        let (generator, view) = (generator(promise), session.observer.view());
        if self.options.plant.contains(&promise) && rng.random_bool(PLANT_PROBABILITY) {
            for request in generator.planted_bug(&view, rng).unwrap_or_default() {
                session.send(PLANTED, vec![request], rng).await;
            }
        } else {
            session.send(REQUEST, generator.step(&view, rng), rng).await;
        }
    }

    fn is_finished(&self, state: &State) -> bool {
        self.options.promises.iter().all(|promise| promise.unfinished(state).is_empty())
    }

    /// Waits until the control plane has no work left, or the time is up, and records the final state.
    async fn settle(&self, session: &Session, rng: &mut StdRng) {
        // A planted bug may leave work that is never done.
        let deadline = Instant::now() + if self.options.plant.is_empty() { SETTLE_TIMEOUT } else { Duration::ZERO };
        loop {
            let (view, is_late) = (session.observer.view(), Instant::now() > deadline);
            let requests: Vec<Request> = self.options.promises.iter().flat_map(|promise| generator(*promise).wind_down(&view)).collect();
            if is_late || (requests.is_empty() && self.is_finished(&view)) {
                match session.observer.list().await {
                    Ok((revision, state)) if is_late || self.is_finished(&state) => return session.observer.end(revision, &state).await,
                    Ok(_) => {}
                    Err(failure) => return session.observer.report_gap(&format!("failed to list the final state: {failure}")),
                }
            }
            session.send(REQUEST, requests, rng).await;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

#[async_trait]
impl Workload for ControlPlane {
    fn name(&self) -> &'static str {
        "control-plane"
    }

    fn needs(&self) -> RequiredApi {
        RequiredApi::Api
    }

    async fn prepare(&self, worker: &mut Worker) -> anyhow::Result<()> {
        let promises = &self.options.promises;
        let session = Session::start(worker.system.as_ref(), &worker.recorder, promises).await?;
        for promise in promises {
            for request in requests::namespace(promise.name()).into_iter().chain(generator(*promise).setup()) {
                session.create(&request).await?;
            }
        }
        *self.session.lock() = Some(Arc::new(session));
        Ok(())
    }

    async fn step(&self, worker: &mut Worker) {
        let Some(session) = self.session.lock().clone() else { return };
        let interval = worker.processes as f64 / f64::from(self.options.rate);
        tokio::time::sleep(Duration::from_secs_f64(interval * worker.rng.random_range(0.5..1.5))).await;
        if let Some(promise) = self.options.promises.choose(&mut worker.rng).filter(|_| !session.observer.has_gap()) {
            self.exercise(&session, *promise, &mut worker.rng).await;
        }
    }

    async fn background(&self, _system: Arc<dyn System>, _recorder: Recorder, stop: CancellationToken) {
        stop.cancelled().await;
        self.session.lock().take();
    }

    async fn finish(&self, worker: &mut Worker) {
        let Some(session) = self.session.lock().clone() else { return };
        session.probe_servers(&worker.system.names()).await;
        let deadline = Instant::now() + EXERCISE_TIMEOUT;
        while Instant::now() < deadline && !session.observer.has_gap() {
            let unexercised = check::unexercised(&worker.recorder.history());
            if unexercised.is_empty() {
                break;
            }
            for promise in unexercised {
                self.exercise(&session, promise, &mut worker.rng).await;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        if !session.observer.has_gap() {
            self.settle(&session, &mut worker.rng).await;
        }
    }
}
