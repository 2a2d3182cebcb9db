//! Runs the controllers and the scheduler on the server that is the Raft leader.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tricorn_apiserver::ApiServer;
use tricorn_client::leader::{self, ComponentLease, Leadership};
use tricorn_client::{Clock, Informers, Recorder};
use tricorn_cluster::protocol::Addon;
use tricorn_meta::UserInfo;
use tricorn_store::Store;

use super::metrics::leader::{Active, Leading, REQUESTS};

/// How long the controllers wait for the API server to be ready, and how often they ask. They then start anyway, since a server
/// that is not ready, for example because its KMS is down, still serves most requests.
const READY_TIMEOUT: Duration = Duration::from_secs(5);
const READY_POLL: Duration = Duration::from_millis(20);

/// What the controllers and the scheduler need.
#[derive(Clone)]
pub struct LeaderComponents {
    /// This server's name.
    pub name: String,
    /// The API server in this process.
    pub api: ApiServer,
    /// Settings of the controllers.
    pub controllers: Arc<tricorn_controllers::Config>,
    /// Settings of the scheduler.
    pub scheduler: Arc<tricorn_scheduler::Config>,
    /// The components that are switched off.
    pub disabled: Vec<Addon>,
}

/// Runs the controllers and the scheduler whenever this server is the leader, until `stop` is cancelled.
pub async fn run(components: LeaderComponents, store: Store, stop: CancellationToken) {
    let (sender, leadership) = watch::channel(Leadership::default());
    let mut store_leadership = store.leadership();
    let follow = async {
        loop {
            let now = store_leadership.borrow_and_update().clone();
            sender.send_replace(Leadership { is_leader: now.is_leader, term: now.term });
            if store_leadership.changed().await.is_err() {
                return;
            }
        }
    };
    let work = leader::run(leadership, stop, move |term, token| Box::pin(components.clone().work(term, token)));
    tokio::pin!(work);
    tokio::select! {
        () = &mut work => return,
        () = follow => {}
    }
    work.await;
}

impl LeaderComponents {
    /// Runs for one Raft term. Every write carries the term, and the store refuses it in any other.
    async fn work(self, term: u64, token: CancellationToken) {
        // A new cluster refuses the controllers' requests until it has created their roles.
        let ready = async {
            while !self.api.is_ready() {
                tokio::time::sleep(READY_POLL).await;
            }
        };
        if token.run_until_cancelled(tokio::time::timeout(READY_TIMEOUT, ready)).await.is_none() {
            return;
        }
        let (sender, mut changes) = watch::channel(None);
        // Cancelled even during a request, which without a quorum would delay the next term until it times out.
        let leases = token.run_until_cancelled(self.keep_leases(term, &sender));
        let components = async {
            // Nothing runs before both Leases have been read.
            token.run_until_cancelled(changes.changed()).await;
            while !token.is_cancelled() {
                let (active, stop) = (changes.borrow_and_update().unwrap_or_default(), token.child_token());
                // A change is rare, and restarting everything also frees the caches that are no longer needed.
                let changed = async {
                    stop.run_until_cancelled(changes.changed()).await;
                    stop.cancel();
                };
                tokio::join!(self.run_active(active, term, &stop), changed);
            }
        };
        tokio::join!(leases, components);
    }

    /// Keeps the Leases, each as the user that holds it upstream, and publishes which components may run.
    async fn keep_leases(&self, term: u64, active: &watch::Sender<Option<Active>>) {
        let lease =
            |name, user, addon| ComponentLease::new(connect(&self.api, user, term), name, &self.name, !self.disabled.contains(&addon));
        let mut controllers = lease("kube-controller-manager", tricorn_controllers::manager_user(), Addon::Controllers);
        let mut scheduler = lease("kube-scheduler", scheduler_user(), Addon::Scheduler);
        loop {
            let delays = tokio::join!(controllers.sync(), scheduler.sync());
            let now = Some(Active { controllers: controllers.may_run(), scheduler: scheduler.may_run() });
            active.send_if_modified(|before| std::mem::replace(before, now) != now);
            tokio::time::sleep(delays.0.min(delays.1)).await;
        }
    }

    /// Runs the `active` components, and the controllers that upstream does not replace, until `stop` is cancelled.
    async fn run_active(&self, active: Active, term: u64, stop: &CancellationToken) {
        let api = self.api.clone();
        let connect = move |user| connect(&api, user, term);
        let (manager, scheduler) = (connect(tricorn_controllers::manager_user()), connect(scheduler_user()));
        let informers = Informers::new(manager.clone(), stop.clone());
        // Extenders are sent whole pods.
        if !self.scheduler.has_extenders() {
            informers.watch_compact_pods();
        }
        let (recorder, recording) = Recorder::new(manager, "controllermanager", "", stop.clone());
        let (scheduler_recorder, scheduler_recording) = Recorder::new(scheduler.clone(), "default-scheduler", "", stop.clone());
        let controllers = tricorn_controllers::Environment {
            connect: Arc::new(connect),
            informers: informers.clone(),
            config: self.controllers.clone(),
            recorder,
            clock: Clock::default(),
            shutdown: stop.clone(),
        };
        let run_controllers = if active.controllers { tricorn_controllers::run } else { tricorn_controllers::run_beside_upstream };
        let scheduling = tricorn_scheduler::Context {
            config: self.scheduler.clone(),
            client: scheduler,
            informers: informers.clone(),
            recorder: scheduler_recorder,
            shutdown: stop.clone(),
        };
        let run_scheduler = async {
            if active.scheduler {
                tricorn_scheduler::run(scheduling).await;
            }
        };
        // Separate tasks: an in-process request runs on its caller's task, and scheduling must not wait for events.
        let recorders = JoinSet::from_iter([recording, scheduler_recording]);
        let report = async {
            let _leading = Leading::new(active, informers.of());
            stop.cancelled().await;
        };
        tokio::join!(run_controllers(controllers), run_scheduler, recorders.join_all(), report);
        informers.stopped().await;
    }
}

/// An in-process client whose writes are fenced with `term`.
fn connect(api: &ApiServer, user: UserInfo, term: u64) -> kube::Client {
    REQUESTS.client(api.local_service(user, Some(term)), "default")
}

fn scheduler_user() -> UserInfo {
    UserInfo::new("system:kube-scheduler", ["system:authenticated"])
}
