//! Starts each controller under its own identity, and restarts one that fails or panics.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use kube::Client;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::error;
use tricorn_client::{Clock, Informers, Objects, Recorder, RequestError, catch_panic};
use tricorn_meta::UserInfo;
use tricorn_net::Backoff;

use super::builder::Activity;
use crate::Config;

/// The delays before a controller that keeps failing is restarted.
const RESTART_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
/// A controller that has run for longer than this starts again at the shortest delay.
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(60);
/// How long a controller may take to stop before it is dropped.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// The user that the shared informers and the event recorder act as.
pub fn manager_user() -> UserInfo {
    UserInfo::new("system:kube-controller-manager", ["system:authenticated"])
}

/// What the controllers need from the process that runs them, for one term of leadership.
#[derive(Clone)]
pub struct Environment {
    /// Makes a client that acts as the given user.
    pub connect: Arc<dyn Fn(UserInfo) -> Client + Send + Sync>,
    /// The shared informers.
    pub informers: Informers,
    /// Settings.
    pub config: Arc<Config>,
    /// Records events.
    pub recorder: Recorder,
    /// The clock, which tests can advance.
    pub clock: Clock,
    /// Cancelled to stop the controllers.
    pub shutdown: CancellationToken,
}

/// What one controller is given.
#[derive(Clone)]
pub(crate) struct Context {
    /// The name of its service account.
    name: &'static str,
    /// Acts as that service account.
    pub(crate) client: Client,
    /// Acts as [`manager_user`].
    manager: Client,
    pub(crate) informers: Informers,
    pub(crate) config: Arc<Config>,
    /// Records events with the controller's name as their source.
    pub(crate) recorder: Recorder,
    pub(crate) clock: Clock,
    /// Cancelled at shutdown, and when this run of the controller has failed.
    pub(crate) shutdown: CancellationToken,
    pub(super) activity: Activity,
}

impl Context {
    /// Typed requests, with the controller's name as the field manager.
    pub(crate) fn objects(&self) -> Objects {
        self.objects_as(self.name)
    }

    /// Typed requests as [`manager_user`], for the token controller, which has no role of its own in Kubernetes.
    pub(crate) fn objects_of_manager(&self) -> Objects {
        Objects::new(self.manager.clone(), "kube-controller-manager")
    }

    /// Typed requests under the controller's identity but another field manager.
    pub(crate) fn objects_as(&self, field_manager: &str) -> Objects {
        Objects::new(self.client.clone(), field_manager)
    }
}

/// A fatal error of a controller, after which the manager restarts it.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ControllerError {
    /// A request that the controller needs in order to start has failed.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// Its settings are invalid.
    #[error("invalid controller settings: {0}")]
    Config(String),
}

pub(crate) type Run = Box<dyn Fn(Context) -> BoxFuture<'static, Result<(), ControllerError>> + Send + Sync>;

/// The registered controllers.
#[derive(Default)]
pub(crate) struct Manager {
    pub(crate) controllers: Vec<(&'static str, Run)>,
    pub(super) activity: Activity,
}

impl Manager {
    /// Registers a controller that acts as `system:serviceaccount:kube-system:NAME`, and so has the role `system:controller:NAME`.
    pub(crate) fn add<R>(&mut self, name: &'static str, run: impl Fn(Context) -> R + Send + Sync + 'static)
    where
        R: Future<Output = Result<(), ControllerError>> + Send + 'static,
    {
        self.controllers.push((name, Box::new(move |context| run(context).boxed())));
    }

    /// Runs all controllers until shutdown.
    pub(crate) async fn run(self, environment: Environment) {
        let (mut tasks, manager) = (JoinSet::new(), (environment.connect)(manager_user()));
        for (name, run) in self.controllers {
            let context = Context {
                name,
                client: (environment.connect)(UserInfo::service_account("kube-system", name)),
                manager: manager.clone(),
                informers: environment.informers.clone(),
                config: environment.config.clone(),
                recorder: environment.recorder.named(name),
                clock: environment.clock.clone(),
                shutdown: environment.shutdown.clone(),
                activity: self.activity.clone(),
            };
            tasks.spawn(supervise(context, run));
        }
        environment.shutdown.cancelled().await;
        let _ = tokio::time::timeout(STOP_TIMEOUT, async { while tasks.join_next().await.is_some() {} }).await;
        tasks.shutdown().await;
    }
}

/// Runs one controller until shutdown, restarting it whenever it ends earlier.
async fn supervise(context: Context, run: Run) {
    let (controller, mut failures) = (context.name, 0);
    loop {
        let (started, shutdown) = (context.clock.instant(), context.shutdown.child_token());
        let outcome = catch_panic(controller, async { run(Context { shutdown: shutdown.clone(), ..context.clone() }).await }).await;
        shutdown.cancel();
        if context.shutdown.is_cancelled() {
            return;
        }
        if context.clock.instant() - started > BACKOFF_RESET_AFTER {
            failures = 0;
        }
        let delay = RESTART_BACKOFF.delay(failures);
        failures += 1;
        match outcome {
            Some(Err(error)) => error!(controller, delay_seconds = delay.as_secs(), %error, "controller failed; restarting it"),
            _ => error!(controller, delay_seconds = delay.as_secs(), "controller stopped unexpectedly; restarting it"),
        }
        if context.shutdown.run_until_cancelled(context.clock.sleep(delay)).await.is_none() {
            return;
        }
    }
}
