//! Runs the controllers and the scheduler on the server that is the Raft leader.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use kube::api::{Api, PostParams};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tricorn_apiserver::ApiServer;
use tricorn_client::leader::{self, Leadership};
use tricorn_client::{Clock, Informers, Recorder};
use tricorn_meta::UserInfo;
use tricorn_store::Store;

use super::metrics::leader::{Leading, REQUESTS};

/// The renewal interval and duration of the Leases that name the leader. They are informational: Raft alone decides who leads.
const LEASE_RENEWAL: Duration = Duration::from_secs(10);
const LEASE_SECONDS: i32 = 30;
/// Delay before a Lease that could not be written is tried again.
const LEASE_RETRY: Duration = Duration::from_secs(1);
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
        let api = self.api.clone();
        let connect = move |user| REQUESTS.client(api.local_service(user, Some(term)), "default");
        let manager = connect(tricorn_controllers::manager_user());
        let scheduler = connect(UserInfo::new("system:kube-scheduler", ["system:authenticated"]));
        let informers = Informers::new(manager.clone(), token.clone());
        let (recorder, recording) = Recorder::new(manager.clone(), "controllermanager", "", token.clone());
        let (scheduler_recorder, scheduler_recording) = Recorder::new(scheduler.clone(), "default-scheduler", "", token.clone());
        let leases = [("kube-controller-manager", manager), ("kube-scheduler", scheduler.clone())];
        let controllers = tricorn_controllers::Environment {
            connect: Arc::new(connect),
            informers: informers.clone(),
            config: self.controllers.clone(),
            recorder,
            clock: Clock::default(),
            shutdown: token.clone(),
        };
        let scheduling = tricorn_scheduler::Context {
            client: scheduler,
            informers: informers.clone(),
            recorder: scheduler_recorder,
            shutdown: token.clone(),
        };
        // Separate tasks: an in-process request runs on its caller's task, and scheduling must not wait for events.
        let recorders = JoinSet::from_iter([recording, scheduler_recording]);
        // Cancelled even during a request, which without a quorum would delay the next term until it times out.
        let announce = token.run_until_cancelled(async {
            let _leading = Leading::new(informers.of());
            self.publish(leases).await;
        });
        tokio::join!(tricorn_controllers::run(controllers), tricorn_scheduler::run(scheduling), recorders.join_all(), announce);
        informers.stopped().await;
    }

    /// Renews the Leases that name the leader, each as the component that holds it upstream.
    async fn publish(&self, leases: [(&str, kube::Client); 2]) {
        loop {
            let mut delay = LEASE_RENEWAL;
            for (name, client) in &leases {
                if let Err(error) = self.publish_one(&Api::namespaced(client.clone(), "kube-system"), name).await {
                    tracing::debug!(lease = name, %error, "failed to renew the leader's Lease");
                    delay = LEASE_RETRY;
                }
            }
            tokio::time::sleep(delay).await;
        }
    }

    async fn publish_one(&self, leases: &Api<Lease>, name: &str) -> kube::Result<()> {
        let now = k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime(k8s_openapi::jiff::Timestamp::now());
        let existing = leases.get_opt(name).await?;
        let spec = existing.as_ref().and_then(|lease| lease.spec.clone()).unwrap_or_default();
        let same = spec.holder_identity.as_deref() == Some(&self.name);
        let transitions = spec.lease_transitions.unwrap_or(0) + i32::from(!same && existing.is_some());
        let acquired = spec.acquire_time.clone().filter(|_| same).unwrap_or_else(|| now.clone());
        let mut lease = existing.clone().unwrap_or_default();
        lease.metadata.name = Some(name.to_owned());
        lease.spec = Some(LeaseSpec {
            holder_identity: Some(self.name.clone()),
            lease_duration_seconds: Some(LEASE_SECONDS),
            acquire_time: Some(acquired),
            renew_time: Some(now),
            lease_transitions: Some(transitions),
            ..spec
        });
        match existing {
            Some(_) => leases.replace(name, &PostParams::default(), &lease).await?,
            None => leases.create(&PostParams::default(), &lease).await?,
        };
        Ok(())
    }
}
