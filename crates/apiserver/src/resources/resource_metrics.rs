//! The built-in `metrics.k8s.io`: the CPU and memory usage of nodes and pods, read from kubelets on demand and not stored.
//!
//! It has no APIService, so that metrics-server can create one. The router then prefers that.

mod documents;
mod scraper;
mod summary;
#[cfg(test)]
mod tests;

use crate::codec::media::View;
use crate::codec::{respond, table};
use crate::context::RequestContext;
use crate::egress::Egress;
use crate::handlers::HandlerTable;
use crate::http::HandlerResult;
use crate::object_meta;
use crate::rest::selectors;
use crate::storage::Storage;
use scraper::{Fetch, Scraper};
use serde_json::{Value, json};
use std::collections::HashSet;
use std::sync::Arc;
use tricorn_meta::Status;
use tricorn_meta::json::{list, text};
use tricorn_registry::{Freshness, ListQuery, Object, Predicate};
use tricorn_schema::Resource;

const GROUP: &str = "metrics.k8s.io";
const VERSION: &str = "v1beta1";
const API_VERSION: &str = "metrics.k8s.io/v1beta1";
/// What is read of each node and pod.
const NODE_PATHS: [&str; 3] = ["metadata.name", "metadata.labels", "status.conditions"];
const POD_PATHS: [&str; 6] = ["metadata.name", "metadata.namespace", "metadata.labels", "metadata.uid", "spec.nodeName", "status.phase"];

pub(crate) struct ResourceMetrics {
    storage: Arc<Storage>,
    scraper: Arc<Scraper>,
    resources: [Resource; 2],
}

impl ResourceMetrics {
    pub(crate) fn new(storage: Arc<Storage>, egress: Arc<Egress>) -> Self {
        Self::with_fetch(storage, scraper::from_kubelets(egress))
    }

    fn with_fetch(storage: Arc<Storage>, fetch: Fetch) -> Self {
        let resources = [("nodes", "NodeMetrics", false), ("pods", "PodMetrics", true)].map(|(plural, kind, namespaced)| Resource {
            group: GROUP.to_owned(),
            version: VERSION.to_owned(),
            plural: plural.to_owned(),
            singular: String::new(),
            kind: kind.to_owned(),
            namespaced,
            // Without watch and delete, the garbage collector, quotas and the namespace controller pass over them.
            verbs: vec!["get".to_owned(), "list".to_owned()],
            short_names: Vec::new(),
            categories: Vec::new(),
            subresources: Vec::new(),
            storage_version: String::new(),
            definition: String::new(),
        });
        Self { storage, scraper: Scraper::new(fetch), resources }
    }

    /// Its resources, for discovery. There are none if a CustomResourceDefinition has the group version.
    pub(crate) fn resources(&self, handlers: &HandlerTable) -> &[Resource] {
        let is_taken = handlers.resources().any(|resource| resource.group == GROUP && resource.version == VERSION);
        if is_taken { &[] } else { &self.resources }
    }

    /// Whether a resource request is for this group version.
    pub(crate) fn serves(&self, context: &RequestContext) -> bool {
        let info = &context.info;
        info.is_resource && info.group == GROUP && info.version == VERSION && !self.resources(&self.storage.handlers.load()).is_empty()
    }

    /// Serves an authorized request.
    pub(crate) async fn serve(&self, context: &RequestContext) -> HandlerResult {
        let (info, is_list) = (&context.info, context.info.name.is_empty());
        let fits = |resource: &&Resource| if resource.namespaced { info.is_namespaced || is_list } else { !info.is_namespaced };
        let resource = self.resources.iter().filter(fits).find(|resource| resource.plural == info.resource && info.subresource.is_empty());
        let resource = resource.ok_or_else(Status::path_not_found)?;
        if !resource.has_verb(&info.verb) {
            return Err(Status::method_not_supported(GROUP, &resource.plural, &info.verb));
        }
        let handler = self.storage.core(&resource.plural)?;
        let (namespace, predicate) = (info.is_namespaced.then(|| info.namespace.clone()), selectors::selection(context, &handler)?.stored);
        let objects = self.storage.list(&handler.stored, &ListQuery { namespace, predicate, ..ListQuery::default() }).await?;
        let items = if resource.namespaced { self.of_pods(&objects).await? } else { self.of_nodes(&objects).await };
        if !is_list && items.is_empty() {
            return Err(Status::not_found(GROUP, &resource.plural, &info.name));
        }
        respond::computed(context, is_list, |view| to_view(&resource.kind, items, view, is_list))
    }

    async fn of_nodes(&self, nodes: &[Arc<Object>]) -> Vec<Value> {
        let nodes: Vec<Arc<Value>> = nodes.iter().map(|node| node.excerpt(&NODE_PATHS)).collect();
        let samples = self.scraper.samples(nodes.iter().map(|node| name_and_silence(node)).collect()).await;
        let now = object_meta::now();
        nodes.iter().filter_map(|node| documents::node_metrics(node, samples.get(text(node, "metadata.name"))?, now)).collect()
    }

    /// Only a pod's own node is believed about it.
    async fn of_pods(&self, pods: &[Arc<Object>]) -> Result<Vec<Value>, Status> {
        let pods: Vec<Arc<Value>> =
            pods.iter().map(|pod| pod.excerpt(&POD_PATHS)).filter(|pod| text(pod, "status.phase") == "Running").collect();
        let names: HashSet<String> = pods.iter().map(|pod| text(pod, "spec.nodeName").to_owned()).collect();
        let query = ListQuery {
            predicate: Predicate::new(move |node| names.contains(node.name())),
            version: Freshness::Any,
            ..ListQuery::default()
        };
        let nodes = self.storage.list(&self.storage.core("nodes")?.stored, &query).await?;
        let samples = self.scraper.samples(nodes.iter().map(|node| name_and_silence(&node.excerpt(&NODE_PATHS))).collect()).await;
        let now = object_meta::now();
        Ok(pods.iter().filter_map(|pod| documents::pod_metrics(pod, samples.get(text(pod, "spec.nodeName"))?, now)).collect())
    }
}

/// A node's name, and whether it has stopped sending heartbeats.
fn name_and_silence(node: &Value) -> (String, bool) {
    let is_silent =
        list(node, "status.conditions").iter().any(|condition| condition["type"] == "Ready" && condition["status"] == "Unknown");
    (text(node, "metadata.name").to_owned(), is_silent)
}

fn to_view(kind: &str, mut items: Vec<Value>, view: View, is_list: bool) -> Value {
    let (kind, api_version) = match view {
        View::Table(meta, include) => {
            let items: Vec<&Value> = items.iter().collect();
            return table::fill_rows(documents::table(&items), &items, (meta, include), json!({}), Value::clone);
        }
        View::Metadata(meta) => {
            items = items.iter().map(|item| respond::partial(item, meta)).collect();
            ("PartialObjectMetadata", meta.api_version())
        }
        _ => (kind, API_VERSION),
    };
    if is_list {
        json!({"kind": format!("{kind}List"), "apiVersion": api_version, "metadata": {}, "items": items})
    } else {
        items.pop().unwrap_or_default()
    }
}
