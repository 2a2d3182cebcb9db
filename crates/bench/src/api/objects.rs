//! The ConfigMaps of one run, and the operations on them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use futures::Stream;
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ListMeta;
use kube::api::{DeleteParams, ListParams, ObjectMeta, Patch, PatchParams, PostParams, WatchParams};
use kube::core::Request;
use kube::{Api, Client, Resource};
use rand::RngExt;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;

use super::pods::Pods;
use super::{ApiArgs, ApiLoad};

/// The page size of paged lists.
const PAGE_SIZE: u32 = 500;
/// The label selector matches one in this many objects.
const PARTS: u64 = 10;
/// The label that holds the run's name, on all of its objects.
pub(super) const RUN_LABEL: &str = "tricorn-bench-run";
const PART_LABEL: &str = "tricorn-bench-part";

/// Hands out each operation number once, across all clients.
pub(super) struct OperationCounter {
    next: AtomicU64,
    end: u64,
}

impl OperationCounter {
    pub fn up_to(end: u64) -> Self {
        Self { next: AtomicU64::new(0), end }
    }

    pub fn next(&self) -> Option<u64> {
        Some(self.next.fetch_add(1, Ordering::Relaxed)).filter(|number| *number < self.end)
    }
}

/// A list whose items are counted but not parsed, because parsing would measure the client.
#[derive(Deserialize)]
pub(super) struct Page {
    metadata: ListMeta,
    pub items: Vec<IgnoredAny>,
}

/// One client's handle on the run's ConfigMaps.
#[derive(Clone)]
pub(super) struct Objects {
    client: Client,
    api: Api<ConfigMap>,
    namespace: String,
    /// The run's name, which prefixes every object name.
    run: Arc<str>,
    count: u64,
    value_bytes: usize,
    /// The last seen version of each object, for updates.
    known: Arc<[ConfigMap]>,
}

impl Objects {
    pub fn new(client: Client, run: &str, args: &ApiArgs) -> Self {
        Self {
            api: Api::namespaced(client.clone(), &args.namespace),
            client,
            namespace: args.namespace.clone(),
            run: run.into(),
            count: args.total,
            value_bytes: args.value_size,
            known: Arc::default(),
        }
    }

    /// Returns a handle that updates from the `known` objects.
    pub fn with_known(&self, known: Arc<[ConfigMap]>) -> Self {
        Self { known, ..self.clone() }
    }

    /// Lists all objects of the run.
    pub async fn fetch_all(&self) -> Result<Arc<[ConfigMap]>> {
        let all = ListParams::default().labels(&format!("{RUN_LABEL}={}", self.run));
        Ok(self.api.list(&all).await.context("list the ConfigMaps")?.items.into())
    }

    /// Runs operation `number` of a workload.
    pub async fn operation(&self, load: ApiLoad, number: u64) -> Result<()> {
        let name = self.name(number);
        match load {
            ApiLoad::Create => drop(self.api.create(&PostParams::default(), &self.object(number)).await?),
            ApiLoad::Get => drop(self.api.get(&name).await?),
            ApiLoad::List => self.list(ListParams::default(), self.count).await?,
            ApiLoad::ListPaged => self.list(ListParams::default().limit(PAGE_SIZE), self.count).await?,
            ApiLoad::ListSelected => {
                let selector = format!("{RUN_LABEL}={},{PART_LABEL}=0", self.run);
                self.list(ListParams::default().labels(&selector), self.count.div_ceil(PARTS)).await?;
            }
            ApiLoad::Update => self.update(number).await?,
            ApiLoad::Patch | ApiLoad::Watch => self.patch(number, "true").await?,
            ApiLoad::Mixed => {
                let (choice, number) = (rand::rng().random_range(0..4), rand::rng().random_range(0..self.count.max(1)));
                match choice {
                    0 => self.patch(number, "again").await?,
                    _ => drop(self.api.get(&self.name(number)).await?),
                }
            }
            ApiLoad::Delete => drop(self.api.delete(&name, &DeleteParams::default()).await?),
            ApiLoad::Pods => self.pods().run_lifecycle(&name).await?,
            other => bail!("{} is not a workload on ConfigMaps or pods", other.name()),
        }
        Ok(())
    }

    /// The pods of the same run.
    pub fn pods(&self) -> Pods<'_> {
        Pods { client: &self.client, namespace: &self.namespace, run: &self.run }
    }

    fn name(&self, number: u64) -> String {
        format!("{}-{number}", self.run)
    }

    fn object(&self, number: u64) -> ConfigMap {
        let labels = [(RUN_LABEL.to_owned(), self.run.to_string()), (PART_LABEL.to_owned(), (number % PARTS).to_string())];
        let metadata = ObjectMeta { name: Some(self.name(number)), labels: Some(labels.into()), ..ObjectMeta::default() };
        let data = [("data".to_owned(), "x".repeat(self.value_bytes))];
        ConfigMap { metadata, data: Some(data.into()), ..ConfigMap::default() }
    }

    /// Merge-patches the `touched` field. The watch workload puts a timestamp there.
    pub async fn patch(&self, number: u64, touched: &str) -> Result<()> {
        let patch = Patch::Merge(json!({ "data": { "touched": touched } }));
        self.api.patch(&self.name(number), &PatchParams::default(), &patch).await?;
        Ok(())
    }

    async fn update(&self, number: u64) -> Result<()> {
        let known = usize::try_from(number).ok().and_then(|number| self.known.get(number)).context("a created ConfigMap is missing")?;
        let mut object = known.clone();
        object.data.get_or_insert_default().insert("updated".to_owned(), "true".to_owned());
        let name = object.metadata.name.clone().context("a ConfigMap has no name")?;
        self.api.replace(&name, &PostParams::default(), &object).await?;
        Ok(())
    }

    /// Lists all pages, and fails if there are fewer than `expected` objects.
    async fn list(&self, mut params: ListParams, expected: u64) -> Result<()> {
        let request = self.request();
        let mut found = 0;
        loop {
            let page: Page = self.client.request(request.list(&params)?).await?;
            found += page.items.len() as u64;
            match page.metadata.continue_.filter(|token| !token.is_empty()) {
                Some(token) => params.continue_token = Some(token),
                None if found < expected => bail!("a list returned only {found} of {expected} objects"),
                None => return Ok(()),
            }
        }
    }

    /// Watches the namespace from `version` and returns each event's write timestamp.
    pub async fn watch(&self, version: &str) -> Result<impl Stream<Item = Result<Duration>> + Send + use<>> {
        let params = WatchParams { bookmarks: false, ..WatchParams::default() };
        let request = self.request().watch(&params, version)?;
        Ok(super::events::timestamps(self.client.request_stream(request).await.context("open a watch")?))
    }

    /// The current resourceVersion of the namespace's ConfigMaps.
    pub async fn version(&self) -> Result<String> {
        let page: Page = self.client.request(self.request().list(&ListParams::default().limit(1))?).await?;
        page.metadata.resource_version.context("a list has no resourceVersion")
    }

    fn request(&self) -> Request {
        Request::new(ConfigMap::url_path(&(), Some(&self.namespace)))
    }
}
