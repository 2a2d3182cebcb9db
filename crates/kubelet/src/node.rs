//! Registers the Node, watches it and updates its status.

mod conditions;
pub mod info;
pub mod lease;
mod observed;
mod status;
mod syncer;

use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use kube::Api;
use kube::runtime::watcher::{self, Event};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::context::Context;

/// Keeps the Node object registered, its status current and `context.node` up to date, until cancelled.
pub async fn run(context: Arc<Context>, stop: CancellationToken) {
    let (observed, runtime) = watch::channel(None);
    let work =
        async { tokio::join!(watch_node(&context, stop.clone()), observed::run(&context, observed), syncer::run(&context, runtime)) };
    stop.run_until_cancelled(Box::pin(work)).await;
}

/// Only the watch writes `context.node`, so that its readers never see an older version after a newer one.
async fn watch_node(context: &Context, stop: CancellationToken) {
    let selector = format!("metadata.name={}", context.config.node_name);
    let mut listed = None;
    let publish = |event: Event<Node>| match event {
        Event::Init => listed = None,
        Event::InitApply(node) => listed = Some(Arc::new(node)),
        Event::InitDone => drop(context.node.send_replace(listed.take())),
        Event::Apply(node) => drop(context.node.send_replace(Some(Arc::new(node)))),
        Event::Delete(_) => drop(context.node.send_replace(None)),
    };
    tricorn_client::reflect(Api::all(context.client.clone()), watcher::Config::default().fields(&selector), stop, publish).await;
}
