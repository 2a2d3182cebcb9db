//! Chooses the migration to run, and writes its conditions under upstream's names. Pure.

use k8s_openapi::api::storagemigration::v1::StorageVersionMigration as Migration;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};
use tricorn_client::RequestError;
use tricorn_meta::gvk::qualify;
use tricorn_meta::json::list;

use crate::framework::conditions;

const RUNNING: &str = "Running";
const SUCCEEDED: &str = "Succeeded";
const FAILED: &str = "Failed";
/// The condition of a CRD whose objects are being migrated.
const STORAGE_MIGRATING: &str = "StorageMigrating";
/// A webhook's error can be longer than a condition's message may be.
const MAX_MESSAGE_CHARS: usize = 4096;

/// The resource to migrate, such as `secrets` or `deployments.apps`.
pub(super) fn resource(migration: &Migration) -> String {
    migration.spec.as_ref().map(|spec| qualify(&spec.resource.resource, &spec.resource.group)).unwrap_or_default()
}

pub(super) fn holds(migration: &Migration, kind: &str) -> bool {
    let mut conditions = migration.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == kind && condition.status == "True")
}

pub(super) fn is_finished(migration: &Migration) -> bool {
    holds(migration, SUCCEEDED) || holds(migration, FAILED)
}

/// The migrations of one resource take turns: the running one goes on, and then comes the oldest.
pub(super) fn active(all: Vec<Migration>, of: &str) -> Option<Migration> {
    let waiting = all.into_iter().filter(|migration| resource(migration) == of && !is_finished(migration));
    waiting.min_by_key(|one| (!holds(one, RUNNING), one.metadata.creation_timestamp.clone(), one.metadata.name.clone()))
}

/// Whether the same request may succeed later.
pub(super) fn is_transient(error: &RequestError) -> bool {
    !matches!(&error.source, kube::Error::Api(status) if status.code < 500 && ![409, 429].contains(&status.code))
}

/// Reports how many objects are done, and the error that the migration is retrying after.
pub(super) fn set_running(migration: &mut Migration, objects: usize, error: Option<&RequestError>, now: Timestamp) {
    let progress = if objects > 0 { format!(", {objects} objects verified migrated") } else { String::new() };
    let error = error.map(|error| format!("; transient error: {error}")).unwrap_or_default();
    set(migration, RUNNING, true, "MigrationRunning", &format!("The migration is running{progress}{error}"), now);
}

/// Reports the end of a migration, with the cause if it has failed.
pub(super) fn set_finished(migration: &mut Migration, failure: Option<&str>, now: Timestamp) {
    set(migration, RUNNING, false, "MigrationCompleted", "Migration completed", now);
    match failure {
        None => set(migration, SUCCEEDED, true, "StorageVersionMigrationSucceeded", "Migration completed", now),
        Some(cause) => set(migration, FAILED, true, "StorageVersionMigrationFailed", cause, now),
    }
}

fn set(migration: &mut Migration, kind: &str, holds: bool, reason: &str, message: &str, now: Timestamp) {
    let new = Condition {
        type_: kind.to_owned(),
        status: if holds { "True" } else { "False" }.to_owned(),
        reason: reason.to_owned(),
        message: message.chars().take(MAX_MESSAGE_CHARS).collect(),
        observed_generation: None,
        last_transition_time: Time(now),
    };
    conditions::set(migration.status.get_or_insert_default().conditions.get_or_insert_default(), new);
}

/// What a CRD's condition says about the migration of its objects.
#[derive(Clone, Copy)]
pub(super) enum Stage<'a> {
    /// With the name of the migration.
    Running(&'a str),
    Succeeded,
    /// All objects were rewritten, but the CRD changed meanwhile.
    Outdated,
    Failed,
}

/// The conditions of a CRD with this body and generation at `stage`. `None` if there is no running migration to end.
pub(super) fn definition_conditions(body: &Value, generation: Option<i64>, stage: Stage<'_>, now: Timestamp) -> Option<Vec<Value>> {
    let (own, mut conditions): (Vec<Value>, Vec<Value>) =
        list(body, "status.conditions").iter().cloned().partition(|condition| condition["type"] == STORAGE_MIGRATING);
    let succeeded = |what: &str| ("False", "MigrationSucceeded", format!("The migration has succeeded {what}"));
    let (status, reason, message) = match stage {
        Stage::Running(name) => ("True", "MigrationRunning", format!("Migration {name} is running")),
        _ if !own.iter().any(|condition| condition["status"] == "True") => return None,
        Stage::Succeeded => succeeded("and the stored versions have been updated"),
        Stage::Outdated => succeeded("but the stored versions have not been updated due to a generation mismatch"),
        Stage::Failed => ("False", "MigrationFailed", "The migration has failed".to_owned()),
    };
    conditions.push(json!({
        "type": STORAGE_MIGRATING, "status": status, "reason": reason, "message": message,
        "lastTransitionTime": Time(now), "observedGeneration": generation,
    }));
    Some(conditions)
}
