//! The workloads for extension points: writes through a webhook, through policies and through a CRD's rules, and lists that are converted.

use std::net::{IpAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use http::{Method, Request};
use kube::{Client, Config};
use serde_json::{Value, json};

use super::manifests;
use super::objects::{Page, RUN_LABEL};
use super::webhook::{ADMITTED_LABEL, Webhook};
use super::{ApiArgs, ApiLoad, CONCURRENT_LISTS, drive};
use crate::measure::Measurement;

/// How long the server may take to put what was installed in force.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the removal of a workload's objects may take.
const CLEANUP_TIMEOUT: Duration = Duration::from_mins(5);

/// One client's handle on the objects of one workload.
#[derive(Clone)]
struct Extension {
    client: Client,
    load: ApiLoad,
    run: Arc<str>,
    namespace: Arc<str>,
    data: Arc<str>,
    count: u64,
}

/// Installs what `load` needs, measures it, and removes everything again.
pub(super) async fn run(load: ApiLoad, config: &Config, clients: Vec<Client>, args: &ApiArgs) -> Result<Vec<Measurement>> {
    let run: Arc<str> = format!("bench-{:08x}", rand::random::<u32>()).into();
    let (namespace, data): (Arc<str>, Arc<str>) = (args.namespace.as_str().into(), "x".repeat(args.value_size).into());
    let handle = |client| Extension { client, load, run: run.clone(), namespace: namespace.clone(), data: data.clone(), count: args.total };
    let clients: Vec<Extension> = clients.into_iter().map(handle).collect();
    let first = clients.first().context("no clients")?;
    let webhook = Webhook::start(address_towards(config)?).await?;
    let installed = match load {
        ApiLoad::Webhook => manifests::webhook(&run, webhook.client_config()),
        ApiLoad::Policies => manifests::policies(&run),
        ApiLoad::Rules => manifests::definition_with_rules(&run),
        _ => manifests::converted_definition(&run, &webhook.client_config()),
    };
    let measured = async {
        for (path, object) in &installed {
            first.send(Method::POST, path, object).await?;
        }
        wait_until(READY_TIMEOUT, "the extension is in force", async || first.is_in_force().await).await?;
        measure(first, &clients, args).await
    };
    let measured = measured.await;
    let removed = first.remove(&installed, args.clients).await;
    measured.and_then(|measured| removed.map(|()| measured))
}

async fn measure(first: &Extension, clients: &[Extension], args: &ApiArgs) -> Result<Vec<Measurement>> {
    let create = |client: Extension, number| async move { client.create(number).await };
    let created = drive(first.load.name(), clients, args.clients, args.total, &args.pids, create).await?;
    if first.load != ApiLoad::ListConverted {
        return Ok(vec![created]);
    }
    ensure!(created.errors == 0, "create the objects to convert: {}", created.first_error.unwrap_or_default());
    // The first list converts every object. The others may come from a cache, so resourceVersion 0 lets any server use its own.
    let list = |query| move |client: Extension, _| async move { client.list_converted(query).await };
    let cold = drive("list-converted-1st", clients, 1, 1, &args.pids, list("")).await?;
    wait_until(READY_TIMEOUT, "the cache is ready", async || first.list_converted("?resourceVersion=0").await.is_ok()).await?;
    Ok(vec![cold, drive(first.load.name(), clients, CONCURRENT_LISTS, args.lists, &args.pids, list("?resourceVersion=0")).await?])
}

/// This machine's address on the route to the API server, at which that can reach the webhook.
fn address_towards(config: &Config) -> Result<IpAddr> {
    let host = config.cluster_url.host().unwrap_or_default();
    let socket = UdpSocket::bind(if host.starts_with('[') { "[::]:0" } else { "0.0.0.0:0" })?;
    // Connecting a UDP socket only picks a route.
    socket.connect((host.trim_matches(['[', ']']), 443)).with_context(|| format!("find a route to {host}"))?;
    Ok(socket.local_addr()?.ip())
}

async fn wait_until(timeout: Duration, what: &str, holds: impl AsyncFn() -> bool) -> Result<()> {
    let polling = async {
        while !holds().await {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(timeout, polling).await.with_context(|| format!("wait until {what}"))
}

impl Extension {
    fn is_custom(&self) -> bool {
        matches!(self.load, ApiLoad::Rules | ApiLoad::ListConverted)
    }

    fn collection(&self, version: &str) -> String {
        match self.is_custom() {
            true => format!("/apis/{}/{version}/namespaces/{}/widgets", manifests::group(&self.run), self.namespace),
            false => format!("/api/v1/namespaces/{}/configmaps", self.namespace),
        }
    }

    fn name(&self, number: u64) -> String {
        format!("{}-{number}", self.run)
    }

    fn object(&self, number: u64) -> Value {
        let metadata = json!({"name": self.name(number), "labels": {RUN_LABEL: self.run}});
        let spec = match self.load {
            ApiLoad::Rules => manifests::spec_with_rules(),
            ApiLoad::ListConverted => json!({"data": self.data}),
            _ => return json!({"metadata": metadata, "data": {"data": self.data}}),
        };
        json!({"apiVersion": format!("{}/v1", manifests::group(&self.run)), "kind": "Widget", "metadata": metadata, "spec": spec})
    }

    async fn send(&self, method: Method, path: &str, body: &Value) -> Result<String> {
        let body = if body.is_null() { Vec::new() } else { serde_json::to_vec(body)? };
        let request = Request::builder().method(&method).uri(path).header(http::header::CONTENT_TYPE, "application/json").body(body)?;
        self.client.request_text(request).await.with_context(|| format!("{method} {path}"))
    }

    /// Whether a dry run shows the effect of what was installed.
    async fn is_in_force(&self) -> bool {
        let mut object = self.object(0);
        match self.load {
            ApiLoad::Policies => object["data"] = Value::Null,
            ApiLoad::Rules => object["spec"]["section0"]["min"] = json!(4),
            _ => {}
        }
        match (self.load, self.send(Method::POST, &format!("{}?dryRun=All", self.collection("v1")), &object).await) {
            (ApiLoad::Webhook, Ok(created)) => created.contains(ADMITTED_LABEL),
            (ApiLoad::Policies | ApiLoad::Rules, Err(error)) => {
                matches!(error.downcast_ref(), Some(kube::Error::Api(status)) if status.code == 422)
            }
            (load, result) => load == ApiLoad::ListConverted && result.is_ok(),
        }
    }

    async fn create(&self, number: u64) -> Result<()> {
        self.send(Method::POST, &self.collection("v1"), &self.object(number)).await.map(drop)
    }

    async fn list_converted(&self, query: &str) -> Result<()> {
        let text = self.send(Method::GET, &(self.collection("v1beta1") + query), &Value::Null).await?;
        let found = serde_json::from_str::<Page>(&text)?.items.len() as u64;
        ensure!(found == self.count && text.contains("\"payload\":"), "a list has {found} of {} objects, or is not converted", self.count);
        Ok(())
    }

    /// Deletes an object, unless it is gone.
    async fn delete(&self, path: String) -> Result<()> {
        match self.send(Method::DELETE, &path, &Value::Null).await {
            Err(error) if !matches!(error.downcast_ref(), Some(kube::Error::Api(status)) if status.code == 404) => Err(error),
            _ => Ok(()),
        }
    }

    /// Deletes the objects and what was installed, and waits until that is gone, so that the next workload pays for none of it.
    async fn remove(&self, installed: &[manifests::Manifest], concurrency: usize) -> Result<()> {
        let deletions = stream::iter(0..self.count).map(|number| self.delete(format!("{}/{}", self.collection("v1"), self.name(number))));
        let mut removed = deletions.buffer_unordered(concurrency.max(1)).try_collect::<()>().await;
        for (collection, object) in installed {
            let path = format!("{collection}/{}", object["metadata"]["name"].as_str().unwrap_or_default());
            let is_gone = async || self.send(Method::GET, &path, &Value::Null).await.is_err();
            self.delete(path.clone()).await?;
            removed = removed.and(wait_until(CLEANUP_TIMEOUT, &format!("{path} is deleted"), is_gone).await);
        }
        removed
    }
}
