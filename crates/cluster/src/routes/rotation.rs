//! Starts, shows and finishes a rotation of the cluster's keys, and tells servers and workers of it.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, State};
use axum::routing::{get, post};
use axum::{Extension, Json, Router};
use futures::future::join_all;
use http::StatusCode;
use tricorn_meta::UserInfo;

use super::{ADMINS, JsonResult, NODES, RouteState, SharedState, authorize};
use crate::error::ApiError;
use crate::keys::KeySet;
use crate::protocol::{FinishRotationRequest, KeySetPem, Rotation, RotationPhase, RotationStatus, StartRotationRequest};
use crate::rotation::Rotator;
use crate::rotation::records::{self, Records};
use crate::tokens::{self, seconds_now};

const ACTION: &str = "rotate the cluster's keys";
/// How long the response to `finish` waits for the servers. Its caller may be unable to ask again, having lost its credentials.
const FINISH_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn routes() -> Router<Arc<RouteState>> {
    Router::new()
        .route("/rotation", get(status).post(start))
        .route("/rotation/finish", post(finish))
        .route("/rotation/keys", post(receive_keys))
        .route("/rotation/workers/{generation}", get(worker_generation))
}

fn conflict(text: String) -> ApiError {
    ApiError(StatusCode::CONFLICT, text)
}

async fn status(State(state): SharedState, Extension(user): Extension<UserInfo>) -> JsonResult<RotationStatus> {
    authorize(&user, &[ADMINS], "see the rotation of the cluster's keys")?;
    Ok(Json(Records::read(&state.store).await?.status(&state.store).await?))
}

/// Begins a rotation. Repeating the request during it changes nothing.
async fn start(
    State(state): SharedState,
    Extension(user): Extension<UserInfo>,
    Json(StartRotationRequest { scope }): Json<StartRotationRequest>,
) -> JsonResult<RotationStatus> {
    authorize(&user, &[ADMINS], ACTION)?;
    loop {
        let records = Records::read(&state.store).await?;
        match records.rotation.as_ref().filter(|rotation| rotation.is_in_progress()) {
            Some(rotation) if rotation.scope == scope => return Ok(Json(records.status(&state.store).await?)),
            Some(rotation) => {
                let what = rotation.scope.describe();
                return Err(conflict(format!("a rotation of {what} is in progress: end it with `tricorn certs rotate-keys finish` first")));
            }
            None => require_acknowledgements(&records, "has not completed the last rotation")?,
        }
        state.check_servers_can_rotate(&records).await?;
        let id = seconds_now().max(records.rotation.as_ref().map_or(0, |last| last.id + 1));
        let rotation = Rotation { id, scope, phase: RotationPhase::Trust, old_keys: state.certificates.keys().digest(), new_keys: None };
        if records.replace(&state.store, Some(&rotation), &[]).await? {
            tracing::info!(user = user.name, keys = scope.describe(), "started a rotation of the cluster's keys");
        }
    }
}

/// Drops the old keys. Repeating the request changes nothing.
async fn finish(
    State(state): SharedState,
    Extension(user): Extension<UserInfo>,
    Json(FinishRotationRequest { force }): Json<FinishRotationRequest>,
) -> JsonResult<RotationStatus> {
    authorize(&user, &[ADMINS], ACTION)?;
    let deadline = tokio::time::Instant::now() + FINISH_TIMEOUT;
    loop {
        let mut changes = records::watch(&state.store);
        let records = Records::read(&state.store).await?;
        let status = records.status(&state.store).await?;
        let Some(rotation) = &records.rotation else {
            return Err(conflict("no rotation is in progress: begin one with `tricorn certs rotate-keys start`".into()));
        };
        if !rotation.is_in_progress() {
            if status.lagging_servers.is_empty() || !matches!(tokio::time::timeout_at(deadline, changes.next()).await, Ok(Some(_))) {
                return Ok(Json(status));
            }
            continue;
        }
        require_acknowledgements(&records, "has not reached the last phase")?;
        if rotation.phase != RotationPhase::Renew {
            return Err(conflict("the servers are still changing to the new keys: try again in a few seconds".into()));
        }
        if !force && !status.lagging_workers.is_empty() {
            return Err(conflict(format!(
                "these workers still use the old keys: {}. Start or upgrade them, delete their Nodes, or go on without them with --force",
                status.lagging_workers.join(", ")
            )));
        }
        // Join tokens pin the old CA's hash, and anyone with its key could have created some.
        let obsolete: &[&str] = if rotation.scope.has_authorities() { &[tokens::KEY_PREFIX] } else { &[] };
        if records.replace(&state.store, Some(&Rotation { phase: RotationPhase::Finished, ..rotation.clone() }), obsolete).await? {
            tracing::info!(
                user = user.name,
                lagging_workers = status.lagging_workers.join(","),
                "finished the rotation of the cluster's keys"
            );
        }
    }
}

fn require_acknowledgements(records: &Records, problem: &str) -> Result<(), ApiError> {
    let Some(name) = records.lagging().next().map(records::label) else { return Ok(()) };
    Err(conflict(format!("server {name} {problem}: start it or read its log; if it is lost, run `tricorn member remove {name}`")))
}

/// Takes the new keys from another server, if they are those of the stored rotation. Without keys, it only shows that this server can.
///
/// Keys are sent to the members, and no route hands them out. So a stolen old key is not enough to fetch the new ones unnoticed.
async fn receive_keys(
    State(state): SharedState,
    Extension(user): Extension<UserInfo>,
    Json(pem): Json<Option<KeySetPem>>,
) -> JsonResult<()> {
    authorize(&user, &[ADMINS], ACTION)?;
    let Some(pem) = pem else { return Ok(Json(())) };
    let keys = KeySet::from_pem(&pem).map_err(|error| ApiError(StatusCode::BAD_REQUEST, format!("{error:#}")))?;
    let rotation = Records::read(&state.store).await?.rotation.filter(|rotation| rotation.new_keys == Some(keys.digest()));
    let rotation = rotation.ok_or_else(|| conflict("these are not the keys of the present rotation".into()))?;
    Ok(Json(state.rotator().apply(rotation, Some(keys)).await?))
}

/// Takes the generation of a worker's certificates, and returns the one that it should have. Outside a rotation this reads only memory.
async fn worker_generation(State(state): SharedState, Extension(user): Extension<UserInfo>, Path(in_use): Path<i64>) -> JsonResult<i64> {
    authorize(&user, &[NODES], "ask whether certificates must be renewed")?;
    let keys = state.certificates.keys();
    let Some(rotation) = &keys.rotation else { return Ok(Json(0)) };
    let name = user.name.strip_prefix("system:node:");
    if let Some(name) = name.filter(|_| rotation.phase == RotationPhase::Renew && in_use == rotation.worker_generation()) {
        records::acknowledge_worker(&state.store, name, in_use).await?;
    }
    Ok(Json(rotation.worker_generation()))
}

impl RouteState {
    fn rotator(&self) -> Rotator {
        Rotator { store: self.store.clone(), certificates: self.certificates.clone(), api_port: self.api_port }
    }

    /// Refuses unless every other server answers on the route by which it will get the new keys.
    async fn check_servers_can_rotate(&self, records: &Records) -> Result<(), ApiError> {
        let (rotator, no_keys) = (self.rotator(), None::<KeySetPem>);
        let others = records.servers.iter().map(|(member, _)| member).filter(|member| member.id != self.store.member_id());
        let others: Vec<_> = others.collect();
        let answers = join_all(others.iter().map(|member| rotator.post::<()>(member, "/rotation/keys", &no_keys))).await;
        let Some((name, error)) = others.iter().zip(answers).find_map(|(member, answer)| Some((records::label(member), answer.err()?)))
        else {
            return Ok(());
        };
        Err(conflict(match error.downcast_ref() {
            Some(kube::Error::Api(status)) if status.code == 404 => format!("server {name} runs an older release: upgrade it first"),
            _ => format!(
                "a rotation needs every server, and {name} does not answer ({}): start it; if it is lost, run `tricorn member remove {name}`",
                error.root_cause()
            ),
        }))
    }
}

#[cfg(test)]
mod tests;
