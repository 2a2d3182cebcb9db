//! Requests to APIs that are found at run time: the scale of any kind, and the three metrics APIs. Errors are texts for conditions.

use std::collections::HashMap;
use std::time::Duration;

use http::{Method, Request, header};
use k8s_openapi::api::autoscaling::v1::Scale;
use k8s_openapi::api::autoscaling::v2::{CrossVersionObjectReference, MetricIdentifier};
use kube::Client;
use kube::core::ApiResource;
use parking_lot::Mutex;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, PercentEncode, utf8_percent_encode};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tricorn_meta::json::text;
use tricorn_meta::{LabelSelector, gvk};

use crate::framework::discovery;

/// A metrics adapter that does not answer must not hold a worker for longer than this.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a scale is written if the target's controller keeps changing its status.
const MAX_SCALE_ATTEMPTS: usize = 5;
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');
const CUSTOM_METRICS: &str = "/apis/custom.metrics.k8s.io";

/// Names come from users, and must not add to a URL's structure.
fn escape(text: &str) -> PercentEncode<'_> {
    utf8_percent_encode(text, ESCAPED)
}

#[derive(Debug, thiserror::Error)]
#[error("{message}")]
struct Failure {
    /// The HTTP status, if there was a response.
    code: Option<u16>,
    message: String,
}

impl Failure {
    fn local(cause: impl ToString) -> Self {
        Self { code: None, message: cause.to_string() }
    }
}

/// The scale of an autoscaler's target, as it was read.
pub(super) struct Target {
    path: String,
    pub(super) scale: Scale,
}

/// The replicas that a scale asks for.
pub(super) fn replicas(scale: &Scale) -> i32 {
    scale.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(0)
}

pub(super) struct Api {
    client: Client,
    /// The resources by group and kind, from the last discovery.
    resources: Mutex<HashMap<(String, String), ApiResource>>,
}

impl Api {
    pub(super) fn new(client: Client) -> Self {
        Self { client, resources: Mutex::default() }
    }

    async fn send<T: DeserializeOwned>(&self, method: Method, url: &str, body: Vec<u8>) -> Result<T, Failure> {
        let request = Request::builder().method(method).uri(url).header(header::CONTENT_TYPE, "application/json").body(body);
        match tokio::time::timeout(REQUEST_TIMEOUT, self.client.request(request.map_err(Failure::local)?)).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(kube::Error::Api(status))) => Err(Failure { code: Some(status.code), message: status.message.trim().to_owned() }),
            Ok(Err(error)) => Err(Failure::local(error)),
            Err(_) => Err(Failure::local(format!("no response within {REQUEST_TIMEOUT:?}"))),
        }
    }

    async fn get<T: DeserializeOwned>(&self, url: &str) -> Result<T, Failure> {
        self.send(Method::GET, url, Vec::new()).await
    }

    /// The resource of a kind. As upstream, the reference's version is ignored, so that it survives the removal of that version.
    async fn resource(&self, reference: &CrossVersionObjectReference) -> Result<ApiResource, String> {
        let key = group_kind(reference);
        if let Some(known) = self.resources.lock().get(&key) {
            return Ok(known.clone());
        }
        let (served, _) = discovery::resources(&self.client).await.map_err(|error| error.to_string())?;
        let mut resources = self.resources.lock();
        *resources =
            served.into_iter().map(|found| ((found.resource.group.clone(), found.resource.kind.clone()), found.resource)).collect();
        resources.get(&key).cloned().ok_or_else(|| format!("no matches for kind {:?} in group {:?}", key.1, key.0))
    }

    pub(super) async fn target(&self, namespace: &str, reference: &CrossVersionObjectReference) -> Result<Target, String> {
        let ApiResource { group, api_version, plural, .. } = self.resource(reference).await?;
        let root = if group.is_empty() { "api" } else { "apis" };
        let path = format!("/{root}/{api_version}/namespaces/{namespace}/{plural}/{}/scale", escape(&reference.name));
        match self.get(&path).await {
            Ok(scale) => Ok(Target { path, scale }),
            Err(failure) => {
                // The kind may have moved to another version.
                if failure.code == Some(404) {
                    self.resources.lock().remove(&group_kind(reference));
                }
                Err(failure.message)
            }
        }
    }

    /// Sets the replicas, unless somebody else has changed them since they were read.
    pub(super) async fn rescale(&self, target: &Target, desired: i32) -> Result<(), String> {
        let (mut scale, url) = (target.scale.clone(), format!("{}?fieldManager=kube-controller-manager", target.path));
        for _ in 0..MAX_SCALE_ATTEMPTS {
            scale.spec.get_or_insert_default().replicas = Some(desired);
            match self.send::<Value>(Method::PUT, &url, json!(scale).to_string().into_bytes()).await {
                Err(Failure { code: Some(409), .. }) => scale = self.get(&target.path).await.map_err(|failure| failure.message)?,
                result => return result.map(drop).map_err(|failure| failure.message),
            }
            if replicas(&scale) != replicas(&target.scale) || scale.metadata.uid != target.scale.metadata.uid {
                break;
            }
        }
        Err("the target was changed by somebody else at the same time".to_owned())
    }

    /// The items of a list of metrics, of which there must be some.
    async fn items(&self, api: &str, url: &str) -> Result<Vec<Value>, String> {
        let mut list: Value =
            self.get(url).await.map_err(|failure| format!("unable to fetch metrics from {api} metrics API: {failure}"))?;
        match list.get_mut("items").map(Value::take) {
            Some(Value::Array(items)) if !items.is_empty() => Ok(items),
            _ => Err(format!("no metrics returned from {api} metrics API")),
        }
    }

    /// The PodMetrics of the selected pods.
    pub(super) async fn resource_metrics(&self, namespace: &str, pods: &LabelSelector) -> Result<Vec<Value>, String> {
        let url = format!("/apis/metrics.k8s.io/v1beta1/namespaces/{namespace}/pods?labelSelector={}", escape(&pods.to_string()));
        self.items("resource", &url).await
    }

    /// The MetricValues of the selected pods.
    pub(super) async fn pod_metrics(&self, namespace: &str, pods: &LabelSelector, metric: &MetricIdentifier) -> Result<Vec<Value>, String> {
        self.custom_metrics(namespace, "pods/*", &pods.to_string(), metric).await
    }

    /// The MetricValue of one object.
    pub(super) async fn object_metrics(
        &self,
        namespace: &str,
        object: &CrossVersionObjectReference,
        metric: &MetricIdentifier,
    ) -> Result<Vec<Value>, String> {
        // An autoscaler reads the metrics of its own namespace only, whichever it names.
        if group_kind(object) == (String::new(), "Namespace".to_owned()) {
            return self.custom_metrics(namespace, "metrics", "", metric).await;
        }
        let resource = self.resource(object).await?;
        let subject = format!("{}/{}", gvk::qualify(&resource.plural, &resource.group), escape(&object.name));
        self.custom_metrics(namespace, &subject, "", metric).await
    }

    async fn custom_metrics(&self, namespace: &str, subject: &str, labels: &str, metric: &MetricIdentifier) -> Result<Vec<Value>, String> {
        // Adapters serve v1beta1, v1beta2 or both. The fields that are read here are the same in both.
        let group: Value = self.get(CUSTOM_METRICS).await.map_err(|failure| format!("no custom metrics API is registered: {failure}"))?;
        let (version, name, series) = (text(&group, "preferredVersion.version"), escape(&metric.name), series_selector(metric)?);
        let query = format!("labelSelector={}&metricLabelSelector={}", escape(labels), escape(&series));
        self.items("custom", &format!("{CUSTOM_METRICS}/{version}/namespaces/{namespace}/{subject}/{name}?{query}")).await
    }

    /// The ExternalMetricValues of all selected series.
    pub(super) async fn external_metrics(&self, namespace: &str, metric: &MetricIdentifier) -> Result<Vec<Value>, String> {
        let (name, series) = (escape(&metric.name), series_selector(metric)?);
        let url = format!("/apis/external.metrics.k8s.io/v1beta1/namespaces/{namespace}/{name}?labelSelector={}", escape(&series));
        self.items("external", &url).await
    }
}

fn group_kind(reference: &CrossVersionObjectReference) -> (String, String) {
    let group = reference.api_version.as_deref().and_then(|version| version.split_once('/')).map_or("", |(group, _)| group);
    (group.to_owned(), reference.kind.clone())
}

/// The metric's selector as in a query; empty if it has none.
pub(super) fn series_selector(metric: &MetricIdentifier) -> Result<String, String> {
    let Some(selector) = &metric.selector else { return Ok(String::new()) };
    Ok(LabelSelector::from_json(&json!(selector))?.to_string())
}
