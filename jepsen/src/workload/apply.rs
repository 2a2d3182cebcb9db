//! Server-side apply workload: several field managers each apply their own field to the same objects.

use super::{RequiredApi, Worker, Workload};
use crate::check::kubernetes::apply::{APPLIED, APPLY, Applied, Apply as Request, ReadRequest};
use crate::history::Process;
use async_trait::async_trait;
use k8s_openapi::api::core::v1::ConfigMap;
use rand::RngExt;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, Ordering};

const OBJECTS: u32 = 3;

static NEXT: AtomicI64 = AtomicI64::new(1);

/// The `apply` workload.
pub struct Apply;

fn owned(name: &str, manager: &str, value: i64) -> ConfigMap {
    let mut object = ConfigMap::default();
    object.metadata.name = Some(name.to_owned());
    object.data = Some(BTreeMap::from([(manager.to_owned(), value.to_string())]));
    object
}

async fn read(worker: &mut Worker, name: &str) {
    let request = ReadRequest { name: name.to_owned() };
    let looked = worker.perform_api(APPLIED, &request, async |api| {
        let data = api.get(name).await?.and_then(|object| object.data).unwrap_or_default();
        let values = data.into_iter().filter_map(|(manager, value)| Some((manager, value.parse().ok()?))).collect();
        Ok(Applied { values })
    });
    looked.await;
}

#[async_trait]
impl Workload for Apply {
    fn name(&self) -> &'static str {
        "apply"
    }

    fn needs(&self) -> RequiredApi {
        RequiredApi::Api
    }

    async fn step(&self, worker: &mut Worker) {
        let name = format!("a{}", worker.rng.random_range(0..OBJECTS));
        if worker.rng.random_bool(0.4) {
            return read(worker, &name).await;
        }
        // After an indeterminate apply the process number changes, and with it the field manager.
        let manager = match worker.process() {
            Process::Client(number) => format!("m{number}"),
            Process::Nemesis => return,
        };
        let request = Request { name: name.clone(), manager: manager.clone(), value: NEXT.fetch_add(1, Ordering::Relaxed) };
        let object = owned(&name, &manager, request.value);
        worker.perform_api(APPLY, &request, async |api| api.apply(&name, &manager, &object).await.map(|_| ())).await;
    }

    async fn finish(&self, worker: &mut Worker) {
        for number in 0..OBJECTS {
            read(worker, &format!("a{number}")).await;
        }
    }
}
