//! The storage version migrator: runs StorageVersionMigrations, one at a time for each resource, and one page of objects in each reconcile.
//!
//! Its position is kept in memory only. A new leader starts again at the first page, which writes no object twice.

mod plan;
mod rewriter;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::storagemigration::v1::StorageVersionMigration as Migration;
use kube::ResourceExt;
use kube::api::ListParams;
use parking_lot::Mutex;
use serde_json::json;
use tricorn_client::{Change, Clock, EventKind, Next, Objects, Recorder, RequestError};

use self::plan::Stage;
pub use self::rewriter::Rewriter;
use crate::framework::{Builder, Context, ControllerError, discovery};

/// For this long after its creation, a migration waits for its resource, whose CRD may have been applied at the same time.
const DISCOVERY_TIMEOUT: Duration = Duration::from_mins(1);
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(5);

/// How far a migration has come.
#[derive(Clone)]
struct Progress {
    /// The UID of the migration.
    uid: Option<String>,
    rewriter: Rewriter,
    objects: usize,
}

/// How one step of a migration ended.
enum Outcome {
    MorePages,
    /// The resource is not served yet.
    Waiting,
    Succeeded(Stage<'static>),
    Failed(String),
}

struct Controller {
    objects: Objects,
    recorder: Recorder,
    clock: Clock,
    /// By resource.
    progress: Mutex<HashMap<String, Progress>>,
}

/// Runs the controller until shutdown. Its keys are resources, such as `deployments.apps`.
pub(super) async fn run(context: Context) -> Result<(), ControllerError> {
    let mut builder = Builder::<String>::new(&context, "storage_version_migrator").workers(2);
    let migrations = builder.reads::<Migration>();
    builder.on_change(&migrations, |change, queue| {
        // A report of progress must not cut the back-off short.
        let identity = |migration: &Migration| (migration.uid(), plan::is_finished(migration));
        if !matches!(change, Change::Updated { old, new } if identity(old) == identity(new)) {
            change.old().into_iter().chain([change.latest()]).for_each(|migration| queue.add(plan::resource(migration)));
        }
    });
    let (objects, recorder, clock) = (context.objects(), context.recorder.clone(), context.clock.clone());
    builder.reconcile(Arc::new(Controller { objects, recorder, clock, progress: Mutex::default() }), Controller::reconcile).await
}

impl Controller {
    async fn reconcile(self: Arc<Self>, resource: String) -> Result<Next, RequestError> {
        // Not from the cache, in which a migration that has just finished would still be running.
        let all = self.objects.list::<Migration>(None, &ListParams::default()).await?.items;
        let Some(before) = plan::active(all, &resource) else {
            // A migration that was deleted while it ran must not leave its CRD marked.
            self.progress.lock().remove(&resource);
            return self.mark_definition(&resource, Stage::Failed).await.map(|()| Next::Done);
        };
        self.progress.lock().retain(|of, progress| *of != resource || progress.uid == before.metadata.uid);
        let outcome = match self.step(&resource, &before).await {
            Err(error) if !plan::is_transient(&error) => Ok(Outcome::Failed(format!("migration encountered unhandled error: {error}"))),
            outcome => outcome,
        };
        let (mut migration, now) = (before.clone(), self.clock.now());
        let progress = self.progress.lock().get(&resource).map(|progress| (progress.objects, progress.rewriter.started_at.clone()));
        let (objects, started_at) = progress.unwrap_or_default();
        match &outcome {
            Ok(Outcome::Waiting) => return Ok(Next::After(DISCOVERY_INTERVAL)),
            Ok(Outcome::MorePages) | Err(_) => plan::set_running(&mut migration, objects, outcome.as_ref().err(), now),
            Ok(Outcome::Succeeded(stage)) => {
                self.mark_definition(&resource, *stage).await?;
                plan::set_finished(&mut migration, None, now);
            }
            Ok(Outcome::Failed(cause)) => {
                self.mark_definition(&resource, Stage::Failed).await?;
                plan::set_finished(&mut migration, Some(cause), now);
            }
        }
        let version = &mut migration.status.get_or_insert_default().resource_version;
        *version = version.take().or(started_at);
        if migration != before {
            self.objects.update_status(&migration).await?;
        }
        outcome.map(|_| Next::After(Duration::ZERO))
    }

    /// Starts the migration, rewrites its next page, or ends it. After an error, the same step comes again.
    async fn step(&self, resource: &str, migration: &Migration) -> Result<Outcome, RequestError> {
        let known = self.progress.lock().get(resource).cloned();
        let Some(mut progress) = known else { return self.start(resource, migration).await };
        if progress.rewriter.is_done() {
            return Ok(Outcome::Succeeded(if progress.rewriter.finish().await? { Stage::Succeeded } else { Stage::Outdated }));
        }
        progress.objects += progress.rewriter.next_page().await?.into_iter().collect::<Result<Vec<_>, _>>()?.len();
        self.progress.lock().insert(resource.to_owned(), progress);
        Ok(Outcome::MorePages)
    }

    async fn start(&self, resource: &str, migration: &Migration) -> Result<Outcome, RequestError> {
        let client = self.objects.client();
        let Some(served) = discovery::resources(client).await?.0.into_iter().find(|served| served.label() == resource) else {
            let deadline = migration.creation_timestamp().and_then(|created| created.0.checked_add(DISCOVERY_TIMEOUT).ok());
            if deadline.is_none_or(|deadline| self.clock.now() >= deadline) {
                return Ok(Outcome::Failed("resource does not exist in discovery".to_owned()));
            }
            let message = format!("the resource {resource} is not served; `kubectl api-resources -o name` lists the resources");
            self.recorder.event(migration, EventKind::Warning, "ResourceNotFound", message);
            return Ok(Outcome::Waiting);
        };
        if !served.supports(&["list", "patch"]) {
            return Ok(Outcome::Failed(format!("resource {resource:?} cannot be migrated, because it does not support list and patch")));
        }
        let rewriter = Rewriter::start(client, &served.resource).await?;
        self.mark_definition(resource, Stage::Running(&migration.name_any())).await?;
        self.progress.lock().insert(resource.to_owned(), Progress { uid: migration.uid(), rewriter, objects: 0 });
        Ok(Outcome::MorePages)
    }

    /// Sets the condition of the resource's CRD, if it has one.
    async fn mark_definition(&self, resource: &str, stage: Stage<'_>) -> Result<(), RequestError> {
        let client = self.objects.client();
        let Some(definition) = rewriter::definition(client, resource).await? else { return Ok(()) };
        match plan::definition_conditions(&definition.data, definition.metadata.generation, stage, self.clock.now()) {
            Some(conditions) => rewriter::patch_status(client, &definition, json!({"conditions": conditions})).await,
            None => Ok(()),
        }
    }
}
