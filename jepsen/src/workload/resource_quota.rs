//! A namespace with places for a few objects: everybody makes them, deletes them and tries again, through any server, and now and then somebody
//! changes how many places there are.

use super::{Actor, Needs, Workload};
use crate::check::resource_quota::{At, CLAIM, Change, Claim, EXCEEDED, PLACES, Places, Round, STORY, Story, THERE, There, USAGE, Usage};
use crate::target::{ApiClient, Failure, of_read, version, within};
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
/// Objects of every namespace begin so; nobody here deletes them.
const NOT_OURS: &str = "kube-";
/// How many places there may be.
const MANY: std::ops::Range<i64> = 3..10;
/// How long a quota may take to tell what there is: when it is new, and when everything is over.
const COUNTED: Duration = Duration::from_secs(20);
const LOOK: Duration = Duration::from_millis(300);
/// The longest pause between two changes of a story that is read.
const NEXT_CHANGE: Duration = Duration::from_secs(5);
/// How often a story is begun anew, at another server.
const TRIES: usize = 5;

static NEXT: AtomicU64 = AtomicU64::new(1);

/// See above.
#[derive(Default)]
pub struct ResourceQuotas {
    /// The revision that the story begins behind.
    from: AtomicI64,
    /// How many objects there were then.
    there: AtomicI64,
}

fn amount(amounts: Option<&BTreeMap<String, Quantity>>) -> Option<i64> {
    amounts?.get(LIMITED)?.0.parse().ok()
}

/// What a quota lets there be, and says there is; nothing before its controller has seen it.
fn said(quota: &ResourceQuota) -> Option<(i64, i64)> {
    let status = quota.status.as_ref()?;
    Some((amount(status.hard.as_ref())?, amount(status.used.as_ref())?))
}

fn number<T>(of: &[T]) -> i64 {
    i64::try_from(of.len()).unwrap_or(i64::MAX)
}

async fn usage(api: &ApiClient) -> Result<Usage, Failure> {
    let quota = of_read(within(api.of::<ResourceQuota>().get(QUOTA)).await)?;
    let wanted = amount(quota.spec.as_ref().and_then(|spec| spec.hard.as_ref()));
    let (Some(wanted), Some((places, used))) = (wanted, said(&quota)) else {
        return Err(Failure::Not("the quota says nothing yet".into()));
    };
    Ok(Usage { wanted, places, used, there: number(&api.list().await?.1) })
}

fn is_counted(usage: &Usage) -> bool {
    (usage.wanted, usage.used) == (usage.places, usage.there)
}

/// Makes an object; whether it is certain that there was no place.
async fn claim(actor: &mut Actor) -> bool {
    let mut object = ConfigMap::default();
    let request = Claim { name: format!("q{}", NEXT.fetch_add(1, Ordering::Relaxed)) };
    object.metadata.name = Some(request.name.clone());
    let mut full = false;
    let made = actor.noted_api(CLAIM, &request, async |api| {
        let made = api.create(&object).await;
        full = matches!(&made, Err(Failure::Not(why)) if why.contains(EXCEEDED));
        Ok(At { revision: version(&made?) })
    });
    made.await;
    full
}

/// Deletes one of the objects that are there, if there is one.
async fn leave(actor: &mut Actor) {
    let (mut names, request) = (Vec::new(), json!({}));
    let looked = actor.noted_api(THERE, &request, async |api| {
        let (revision, objects) = api.list().await?;
        let there = There { revision, number: number(&objects) };
        names = objects.into_iter().filter_map(|object| object.metadata.name).collect();
        Ok(there)
    });
    looked.await;
    names.retain(|name| !name.starts_with(NOT_OURS));
    if let Some(name) = names.choose(&mut actor.rng).cloned() {
        actor.noted_api("leave", &Claim { name: name.clone() }, async |api| api.delete(&name).await.map(|()| json!({}))).await;
    }
}

async fn change_places(actor: &mut Actor) {
    let request = Places { places: actor.rng.random_range(MANY) };
    let patch = json!({ "spec": { "hard": { LIMITED: request.places.to_string() } } });
    let change = async |api: &ApiClient| {
        let changed = within(api.of::<ResourceQuota>().patch(QUOTA, &PatchParams::default(), &Patch::Merge(&patch))).await?;
        Ok(At { revision: version(&changed) })
    };
    actor.noted_api(PLACES, &request, change).await;
}

/// All changes of objects behind one revision, up to and including another at which one of them was changed.
async fn changes<K>(api: &ApiClient, from: i64, until: i64, mut note: impl FnMut(i64, &K, bool)) -> Result<(), Failure>
where
    K: kube::Resource<Scope = k8s_openapi::NamespaceResourceScope> + Clone + std::fmt::Debug + DeserializeOwned,
    K::DynamicType: Default,
{
    if until <= from {
        return Ok(());
    }
    let objects = api.of::<K>();
    let events = of_read(within(objects.watch(&WatchParams::default(), &from.to_string())).await)?;
    tokio::pin!(events);
    loop {
        let event = timeout(NEXT_CHANGE, events.try_next()).await.map_err(|_| Failure::Not("the story does not go on".into()))?;
        let (object, gone) = match event.map_err(|error| Failure::Not(error.to_string()))? {
            Some(WatchEvent::Added(object) | WatchEvent::Modified(object)) => (object, false),
            Some(WatchEvent::Deleted(object)) => (object, true),
            Some(WatchEvent::Bookmark(_)) => continue,
            Some(WatchEvent::Error(status)) => return Err(Failure::Not(status.to_string())),
            None => return Err(Failure::Not("the story ends too soon".into())),
        };
        note(version(&object), &object, gone);
        if version(&object) >= until {
            return Ok(());
        }
    }
}

impl ResourceQuotas {
    async fn story(&self, api: &ApiClient) -> Result<Story, Failure> {
        let from = self.from.load(Ordering::Relaxed);
        let mut story = Story { there: self.there.load(Ordering::Relaxed), changes: Vec::new() };
        let quota = of_read(within(api.of::<ResourceQuota>().get(QUOTA)).await)?;
        let note = |revision, quota: &ResourceQuota, _| {
            story.changes.extend(said(quota).map(|(places, used)| Change::Quota(revision, places, used)));
        };
        changes(api, from, version(&quota), note).await?;
        let newest = api.list().await?.1.iter().map(version).max().unwrap_or(0);
        let note = |revision, object: &ConfigMap, gone| {
            let name = object.metadata.name.clone().unwrap_or_default();
            story.changes.push(if gone { Change::Gone(revision, name) } else { Change::Made(revision, name) });
        };
        changes(api, from, newest, note).await?;
        Ok(story)
    }
}

#[async_trait]
impl Workload for ResourceQuotas {
    fn name(&self) -> &'static str {
        "resource-quota"
    }

    fn needs(&self) -> Needs {
        Needs::Api
    }

    async fn prepare(&self, actor: &mut Actor) -> anyhow::Result<()> {
        let Some(group) = actor.system.api() else { bail!("there are no servers that hold quotas") };
        let api = group.client(&actor.system.names()[0]).await?;
        let deadline = Instant::now() + COUNTED;
        // What every namespace begins with is there before the story.
        let (from, there) = loop {
            match api.list().await {
                Ok((revision, objects)) if !objects.is_empty() => break (revision, number(&objects)),
                _ if Instant::now() > deadline => bail!("the namespace has not got what it begins with within {COUNTED:?}"),
                _ => tokio::time::sleep(LOOK).await,
            }
        };
        self.from.store(from, Ordering::Relaxed);
        self.there.store(there, Ordering::Relaxed);
        let quota = json!({ "metadata": { "name": QUOTA }, "spec": { "hard": { LIMITED: MANY.start.to_string() } } });
        let quota: ResourceQuota = serde_json::from_value(quota)?;
        api.of::<ResourceQuota>().create(&PostParams::default(), &quota).await.context("make the quota")?;
        while !usage(&api).await.is_ok_and(|usage| is_counted(&usage)) {
            if Instant::now() > deadline {
                bail!("the quota does not say what there is within {COUNTED:?}");
            }
            tokio::time::sleep(LOOK).await;
        }
        Ok(())
    }

    async fn step(&self, actor: &mut Actor) {
        if actor.number == 0 && actor.rng.random_bool(0.03) {
            return change_places(actor).await;
        }
        if actor.rng.random_bool(0.4) {
            return leave(actor).await;
        }
        claim(actor).await;
    }

    async fn finish(&self, actor: &mut Actor) {
        // Once with what the faults have left, and once more with the place of somebody who has gone.
        for round in 1..=2 {
            let deadline = Instant::now() + COUNTED;
            while !actor.noted_api(USAGE, &Round { round }, usage).await.is_some_and(|usage| is_counted(&usage))
                && Instant::now() < deadline
            {
                tokio::time::sleep(LOOK).await;
            }
            let most = MANY.end;
            for _ in 0..=most {
                if claim(actor).await {
                    break;
                }
            }
            if round == 1 {
                leave(actor).await;
            }
        }
        for _ in 0..TRIES {
            if actor.noted_api(STORY, &json!({}), async |api| self.story(api).await).await.is_some() {
                break;
            }
        }
    }
}
