//! Finalizer workload: processes read an object, then create it, delete it or remove one finalizer.

use super::{RequiredApi, Worker, Workload};
use crate::check::kubernetes::finalizers::{CREATE, DELETE, DeleteRequest, GET, Named, ObjectState, REMOVE_FINALIZER, RemoveFinalizer};
use crate::target::{ApiClient, Failure, version, within};
use async_trait::async_trait;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{DeleteParams, Preconditions};
use rand::RngExt;
use rand::seq::IteratorRandom;
use serde_json::json;

const OBJECTS: u32 = 5;
const FINALIZERS: [&str; 2] = ["jepsen.test/first", "jepsen.test/second"];

/// The `finalizers` workload.
pub struct Finalizers;

fn state_of(object: &ConfigMap) -> ObjectState {
    let meta = &object.metadata;
    ObjectState {
        uid: meta.uid.clone().unwrap_or_default(),
        version: version(object),
        finalizers: meta.finalizers.iter().flatten().cloned().collect(),
        deleted: meta.deletion_timestamp.as_ref().and_then(|time| Some(serde_json::to_value(time).ok()?.as_str()?.to_owned())),
    }
}

async fn get(worker: &mut Worker, name: &str) -> Option<(ObjectState, Option<ConfigMap>)> {
    let request = Named { name: name.to_owned() };
    let mut object = None;
    let found = worker.perform_api(GET, &request, async |api| {
        object = api.get(name).await?;
        Ok(object.as_ref().map(state_of).unwrap_or_default())
    });
    let found = found.await?;
    Some((found, object))
}

async fn create(worker: &mut Worker, name: &str) {
    let mut object = ConfigMap::default();
    object.metadata.name = Some(name.to_owned());
    object.metadata.finalizers = Some(FINALIZERS.map(str::to_owned).to_vec());
    let made = async |api: &ApiClient| api.create(&object).await.map(|made| state_of(&made));
    worker.perform_api(CREATE, &Named { name: name.to_owned() }, made).await;
}

/// Deletes an object with a UID precondition.
async fn end(api: &ApiClient, name: &str, uid: &str) -> Result<serde_json::Value, Failure> {
    let only = Preconditions { uid: Some(uid.to_owned()), resource_version: None };
    within(api.objects.delete(name, &DeleteParams { preconditions: Some(only), ..Default::default() })).await.map(|_| json!({}))
}

#[async_trait]
impl Workload for Finalizers {
    fn name(&self) -> &'static str {
        "finalizers"
    }

    fn needs(&self) -> RequiredApi {
        RequiredApi::Api
    }

    async fn step(&self, worker: &mut Worker) {
        let name = format!("f{}", worker.rng.random_range(0..OBJECTS));
        let Some((found, object)) = get(worker, &name).await else { return };
        let Some(mut object) = object else { return create(worker, &name).await };
        let uid = found.uid;
        let finalizer = found.finalizers.iter().choose(&mut worker.rng).cloned();
        match (worker.rng.random_range(0..10), finalizer) {
            // Some are deleted before their finalizers go, some after that, and some twice.
            (0..4, _) => {
                let request = DeleteRequest { name: name.clone(), uid: uid.clone() };
                worker.perform_api(DELETE, &request, async |api| end(api, &name, &uid).await).await;
            }
            (4..8, Some(finalizer)) => {
                let request = RemoveFinalizer { name: name.clone(), uid, finalizer };
                if let Some(finalizers) = &mut object.metadata.finalizers {
                    finalizers.retain(|other| *other != request.finalizer);
                }
                worker.perform_api(REMOVE_FINALIZER, &request, async |api| api.replace(&name, &object).await.map(|_| json!({}))).await;
            }
            _ => {}
        }
    }

    async fn finish(&self, worker: &mut Worker) {
        for number in 0..OBJECTS {
            get(worker, &format!("f{number}")).await;
        }
    }
}
