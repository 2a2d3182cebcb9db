//! Loads on the API alone: ConfigMaps in protobuf, and custom objects. A latency is that of one request or one watch event.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures::{StreamExt, TryStreamExt, future};
use http::{Method, StatusCode};
use serde_json::{Value, json};

use crate::cluster::client::{ApiClient, JSON, Request};
use crate::cluster::manifests::Scope;
use crate::cluster::resource::CONFIG_MAPS;
use crate::cluster::session::{Session, durations};
use crate::cluster::wire::{self, List, Object};
use crate::fan_out;

/// Bytes of data in each ConfigMap.
const VALUE_BYTES: usize = 1 << 10;
/// Lists of all ConfigMaps, one after the other.
const LISTS: usize = 40;
/// Concurrent writers in the watch load, few enough that the watches dominate it.
const WRITERS: usize = 8;
/// The annotation that holds the time of a write, in microseconds.
const STAMP: &str = "stamp";
const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";

pub(super) async fn config_maps(session: &mut Session<'_>, name: &str) -> Result<()> {
    let (count, scope) = (session.args.objects, session.create_scope(name).await?);
    let selection = CONFIG_MAPS.selection(&scope.namespace, &scope.selector());

    let row = session.begin("config-map-create").await?;
    let create = async |number| session.client.create(CONFIG_MAPS, config_map(&scope, &format!("map-{number}"), "", Duration::ZERO)).await;
    let spans = session.for_each(count, create).await?;
    session.end(row, durations(spans)).await?;

    let known = session.client.list_metadata(&selection).await?;
    ensure!(known.len() == count, "{count} ConfigMaps were created, but {} are listed", known.len());
    let row = session.begin("config-map-update").await?;
    let update = async |number: usize| {
        let changed = config_map(&scope, &known[number].name, &known[number].resource_version, Duration::from_micros(1));
        session.client.write(&Request::update(CONFIG_MAPS, changed)?).await
    };
    let spans = session.for_each(count, update).await?;
    session.end(row, durations(spans)).await?;

    let row = session.begin("config-map-list").await?;
    let (mut latencies, mut version) = (Vec::new(), String::new());
    for _ in 0..LISTS {
        let start = Instant::now();
        let list: List = wire::decode(&session.client.call(&Request::get(selection.clone())).await?)?;
        ensure!(list.items.len() == count, "{count} ConfigMaps were created, but {} are listed", list.items.len());
        latencies.push(start.elapsed());
        version = list.metadata.resource_version;
    }
    session.end(row, latencies).await?;

    watch(session, &scope, &selection, &version).await
}

/// Updates a quarter of the ConfigMaps while many watches are open. An operation is one event for one watch.
async fn watch(session: &mut Session<'_>, scope: &Scope, selection: &str, version: &str) -> Result<()> {
    let mut watches = Vec::new();
    for _ in 0..session.args.watchers {
        let changes = session.client.watch(selection, version).await?.try_filter(|event| future::ready(event.change != "BOOKMARK"));
        watches.push(changes.map(|event| write_time(&event?)));
    }
    session.wait_until_idle().await;
    let ((baseline, run), epoch) = (session.begin("config-map-watch").await?, Instant::now());
    let writes = session.args.objects.div_ceil(4);
    let writers = (0..WRITERS).map(|first| write(session.client.clone(), scope.clone(), (first..writes).step_by(WRITERS).collect(), epoch));
    let measured = fan_out::run(run, epoch, watches, writers).await?;
    session.record(baseline, measured).await
}

async fn write(client: ApiClient, scope: Scope, numbers: Vec<usize>, epoch: Instant) -> Result<u64> {
    for number in &numbers {
        client.write(&Request::update(CONFIG_MAPS, config_map(&scope, &format!("map-{number}"), "", epoch.elapsed()))?).await?;
    }
    Ok(numbers.len() as u64)
}

fn write_time(event: &wire::WatchEvent) -> Result<Duration> {
    ensure!(event.change == "MODIFIED", "a watch got an event of type {}", event.change);
    let object: Object = wire::decode(&event.object.body)?;
    Ok(Duration::from_micros(object.metadata.annotations.get(STAMP).context("a ConfigMap has lost its annotation")?.parse()?))
}

fn config_map(scope: &Scope, name: &str, version: &str, stamp: Duration) -> Value {
    let mut metadata = scope.metadata(name);
    (metadata["resourceVersion"], metadata["annotations"]) = (json!(version), json!({STAMP: stamp.as_micros().to_string()}));
    json!({"metadata": metadata, "data": {"value": "x".repeat(VALUE_BYTES)}})
}

/// Applies each object twice: the first request creates it, and the second changes it.
pub(super) async fn custom_resources(session: &mut Session<'_>, name: &str) -> Result<()> {
    let (count, scope) = (session.args.objects, session.create_scope(name).await?);
    let group = api_group(&scope.run);
    session.client.write(&Request::json(Method::POST, DEFINITIONS.into(), JSON, &definition(&scope)).accepting_json()).await?;
    let apply = |number: usize, replicas: usize| {
        let name = format!("widget-{number}");
        let ports = json!([{"name": "http", "port": 80}, {"name": "metrics", "port": 9090}]);
        let spec = json!({"replicas": replicas, "image": "registry.invalid/team/app-1:1", "ports": ports, "settings": {"log": "info"}});
        let widget = json!({"apiVersion": format!("{group}/v1"), "kind": "Widget", "metadata": scope.metadata(&name), "spec": spec});
        let url = format!("/apis/{group}/v1/namespaces/{}/widgets/{name}?fieldManager=tricorn-bench", scope.namespace);
        Request::json(Method::PATCH, url, "application/apply-patch+yaml", &widget).accepting_json()
    };
    session.wait_until_accepted(apply(0, 1)).await?;
    session.wait_until_idle().await;
    let row = session.begin(name).await?;
    let mut spans = Vec::new();
    for replicas in [1, 2] {
        spans.extend(session.for_each(count, async |number| session.client.call(&apply(number, replicas)).await.map(drop)).await?);
    }
    session.end(row, durations(spans)).await
}

/// Deletes the run's CRD, if there is one, and waits until it is gone.
pub(super) async fn delete_definition(session: &Session<'_>) -> Result<()> {
    let url = format!("{DEFINITIONS}/widgets.{}", api_group(&session.config.name));
    session.client.delete(url.clone()).await?;
    let read = Request::get(url).accepting_json();
    session.wait_for("CRDs gone", 1, async || Ok(usize::from(session.client.send(&read).await?.status == StatusCode::NOT_FOUND))).await
}

fn api_group(run: &str) -> String {
    format!("{run}.example.com")
}

fn definition(scope: &Scope) -> Value {
    let (group, text, integer) = (api_group(&scope.run), json!({"type": "string"}), json!({"type": "integer", "minimum": 0}));
    let port = json!({"type": "object", "required": ["name"], "properties": {"name": text, "port": integer}});
    let spec = json!({"type": "object", "properties": {
        "replicas": integer, "image": text, "settings": {"type": "object", "additionalProperties": text},
        "ports": {"type": "array", "items": port, "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"]},
    }});
    let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}});
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": scope.cluster_metadata(&format!("widgets.{group}")),
        "spec": {
            "group": group, "scope": "Namespaced", "names": {"plural": "widgets", "kind": "Widget"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
        },
    })
}
