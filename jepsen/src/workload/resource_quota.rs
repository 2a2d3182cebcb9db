//! ResourceQuota workload: processes create and delete ConfigMaps through any server under a small quota, whose limit changes from time to
//! time.

use super::{RequiredApi, Worker, Workload};
use crate::check::kubernetes::resource_quota::{
    AtRevision, CHANGE_LOG, CLAIM, Change, ChangeLog, Claim, EXCEEDED, LIST, Listed, Round, SET_LIMIT, SetLimit, USAGE, Usage,
};
use crate::target::{ApiClient, Failure, as_read, version, within};
use anyhow::{Context, bail};
use async_trait::async_trait;
use futures::TryStreamExt;
use k8s_openapi::api::core::v1::{ConfigMap, ResourceQuota};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::api::{Patch, PatchParams, PostParams, WatchEvent, WatchParams};
use rand::RngExt;
use rand::seq::IndexedRandom;
use serde::de::DeserializeOwned;
use serde_json::json;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::{Instant, timeout};

const QUOTA: &str = "places";
const LIMITED: &str = "configmaps";
/// The name prefix of the ConfigMaps that every namespace gets. The workload never deletes them.
const SYSTEM_PREFIX: &str = "kube-";
/// The range of the hard limit.
const LIMITS: std::ops::Range<i64> = 3..10;
/// How long the quota's usage may take to become exact, at the start and at the end.
const USAGE_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// The longest wait for the next event of the change log.
const EVENT_TIMEOUT: Duration = Duration::from_secs(5);
/// Attempts to read the change log, each on a random server.
const MAX_ATTEMPTS: usize = 5;

static NEXT: AtomicU64 = AtomicU64::new(1);

/// The `resource-quota` workload.
#[derive(Default)]
pub struct ResourceQuotas {
    /// The revision after which the change log starts.
    from: AtomicI64,
    /// How many objects there were then.
    there: AtomicI64,
}

fn amount(amounts: Option<&BTreeMap<String, Quantity>>) -> Option<i64> {
    amounts?.get(LIMITED)?.0.parse().ok()
}

/// The limit and usage in a quota's status; `None` until the controller has set them.
fn limit_and_usage(quota: &ResourceQuota) -> Option<(i64, i64)> {
    let status = quota.status.as_ref()?;
    Some((amount(status.hard.as_ref())?, amount(status.used.as_ref())?))
}

fn number<T>(of: &[T]) -> i64 {
    i64::try_from(of.len()).unwrap_or(i64::MAX)
}

async fn usage(api: &ApiClient) -> Result<Usage, Failure> {
    let quota = as_read(within(api.of::<ResourceQuota>().get(QUOTA)).await)?;
    let wanted = amount(quota.spec.as_ref().and_then(|spec| spec.hard.as_ref()));
    let (Some(wanted), Some((places, used))) = (wanted, limit_and_usage(&quota)) else {
        return Err(Failure::Definite("the quota has no status yet".into()));
    };
    Ok(Usage { wanted, places, used, there: number(&api.list().await?.1) })
}

fn is_counted(usage: &Usage) -> bool {
    (usage.wanted, usage.used) == (usage.places, usage.there)
}

/// Creates an object, and returns whether the quota rejected it.
async fn claim(worker: &mut Worker) -> bool {
    let mut object = ConfigMap::default();
    let request = Claim { name: format!("q{}", NEXT.fetch_add(1, Ordering::Relaxed)) };
    object.metadata.name = Some(request.name.clone());
    let mut full = false;
    let made = worker.perform_api(CLAIM, &request, async |api| {
        let made = api.create(&object).await;
        full = matches!(&made, Err(Failure::Definite(why)) if why.contains(EXCEEDED));
        Ok(AtRevision { revision: version(&made?) })
    });
    made.await;
    full
}

/// Deletes one of the objects that are there, if there is one.
async fn delete_one(worker: &mut Worker) {
    let (mut names, request) = (Vec::new(), json!({}));
    let looked = worker.perform_api(LIST, &request, async |api| {
        let (revision, objects) = api.list().await?;
        let there = Listed { revision, number: number(&objects) };
        names = objects.into_iter().filter_map(|object| object.metadata.name).collect();
        Ok(there)
    });
    looked.await;
    names.retain(|name| !name.starts_with(SYSTEM_PREFIX));
    if let Some(name) = names.choose(&mut worker.rng).cloned() {
        worker.perform_api("leave", &Claim { name: name.clone() }, async |api| api.delete(&name).await.map(|()| json!({}))).await;
    }
}

async fn change_limit(worker: &mut Worker) {
    let request = SetLimit { places: worker.rng.random_range(LIMITS) };
    let patch = json!({ "spec": { "hard": { LIMITED: request.places.to_string() } } });
    let change = async |api: &ApiClient| {
        let changed = within(api.of::<ResourceQuota>().patch(QUOTA, &PatchParams::default(), &Patch::Merge(&patch))).await?;
        Ok(AtRevision { revision: version(&changed) })
    };
    worker.perform_api(SET_LIMIT, &request, change).await;
}

/// Visits all changes after revision `from`, through `until`, at which one of the objects must have changed.
async fn changes<K>(api: &ApiClient, from: i64, until: i64, mut note: impl FnMut(i64, &K, bool)) -> Result<(), Failure>
where
    K: kube::Resource<Scope = k8s_openapi::NamespaceResourceScope> + Clone + std::fmt::Debug + DeserializeOwned,
    K::DynamicType: Default,
{
    if until <= from {
        return Ok(());
    }
    let objects = api.of::<K>();
    let events = as_read(within(objects.watch(&WatchParams::default(), &from.to_string())).await)?;
    tokio::pin!(events);
    loop {
        let event =
            timeout(EVENT_TIMEOUT, events.try_next()).await.map_err(|_| Failure::Definite("timed out reading the change log".into()))?;
        let (object, gone) = match event.map_err(|error| Failure::Definite(error.to_string()))? {
            Some(WatchEvent::Added(object) | WatchEvent::Modified(object)) => (object, false),
            Some(WatchEvent::Deleted(object)) => (object, true),
            Some(WatchEvent::Bookmark(_)) => continue,
            Some(WatchEvent::Error(status)) => return Err(Failure::Definite(status.to_string())),
            None => return Err(Failure::Definite("the watch ended before the change log was complete".into())),
        };
        note(version(&object), &object, gone);
        if version(&object) >= until {
            return Ok(());
        }
    }
}

impl ResourceQuotas {
    async fn change_log(&self, api: &ApiClient) -> Result<ChangeLog, Failure> {
        let from = self.from.load(Ordering::Relaxed);
        let mut change_log = ChangeLog { there: self.there.load(Ordering::Relaxed), changes: Vec::new() };
        let quota = as_read(within(api.of::<ResourceQuota>().get(QUOTA)).await)?;
        let note = |revision, quota: &ResourceQuota, _| {
            change_log.changes.extend(limit_and_usage(quota).map(|(places, used)| Change::Quota(revision, places, used)));
        };
        changes(api, from, version(&quota), note).await?;
        let newest = api.list().await?.1.iter().map(version).max().unwrap_or(0);
        let note = |revision, object: &ConfigMap, gone| {
            let name = object.metadata.name.clone().unwrap_or_default();
            change_log.changes.push(if gone { Change::Gone(revision, name) } else { Change::Made(revision, name) });
        };
        changes(api, from, newest, note).await?;
        Ok(change_log)
    }
}

#[async_trait]
impl Workload for ResourceQuotas {
    fn name(&self) -> &'static str {
        "resource-quota"
    }

    fn needs(&self) -> RequiredApi {
        RequiredApi::Api
    }

    async fn prepare(&self, worker: &mut Worker) -> anyhow::Result<()> {
        let Some(cluster) = worker.system.api() else { bail!("this workload needs the Kubernetes API") };
        let api = cluster.client(&worker.system.names()[0]).await?;
        let deadline = Instant::now() + USAGE_TIMEOUT;
        // Wait for the namespace's default ConfigMap, so that it precedes the change log.
        let (from, there) = loop {
            match api.list().await {
                Ok((revision, objects)) if !objects.is_empty() => break (revision, number(&objects)),
                _ if Instant::now() > deadline => bail!("the namespace got no default ConfigMap within {USAGE_TIMEOUT:?}"),
                _ => tokio::time::sleep(POLL_INTERVAL).await,
            }
        };
        self.from.store(from, Ordering::Relaxed);
        self.there.store(there, Ordering::Relaxed);
        let quota = json!({ "metadata": { "name": QUOTA }, "spec": { "hard": { LIMITED: LIMITS.start.to_string() } } });
        let quota: ResourceQuota = serde_json::from_value(quota)?;
        api.of::<ResourceQuota>().create(&PostParams::default(), &quota).await.context("create the quota")?;
        while !usage(&api).await.is_ok_and(|usage| is_counted(&usage)) {
            if Instant::now() > deadline {
                bail!("the quota's usage was not calculated within {USAGE_TIMEOUT:?}");
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn step(&self, worker: &mut Worker) {
        if worker.number == 0 && worker.rng.random_bool(0.03) {
            return change_limit(worker).await;
        }
        if worker.rng.random_bool(0.4) {
            return delete_one(worker).await;
        }
        claim(worker).await;
    }

    async fn finish(&self, worker: &mut Worker) {
        // Once in the state that the faults left, and again after deleting one object.
        for round in 1..=2 {
            let deadline = Instant::now() + USAGE_TIMEOUT;
            while !worker.perform_api(USAGE, &Round { round }, usage).await.is_some_and(|usage| is_counted(&usage))
                && Instant::now() < deadline
            {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            let most = LIMITS.end;
            for _ in 0..=most {
                if claim(worker).await {
                    break;
                }
            }
            if round == 1 {
                delete_one(worker).await;
            }
        }
        for _ in 0..MAX_ATTEMPTS {
            if worker.perform_api(CHANGE_LOG, &json!({}), async |api| self.change_log(api).await).await.is_some() {
                break;
            }
        }
    }
}
