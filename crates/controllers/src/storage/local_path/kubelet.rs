//! Requests to a node's kubelet, through the API server's node proxy.

use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use http::Method;
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

/// A deletion that takes longer continues on the node, and a later request finds it done.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The volume directories on the nodes. Both operations can be repeated. An error is the cause, for an event.
pub(super) trait Directories: Send + Sync {
    /// Creates the directory of a volume, and returns its path.
    fn create<'a>(&'a self, node: &'a Node, volume: &'a str) -> BoxFuture<'a, Result<String, String>>;
    /// Deletes the directory of a volume. The node refuses if it does not keep that volume at `path`.
    fn delete<'a>(&'a self, node: &'a Node, volume: &'a str, path: &'a str) -> BoxFuture<'a, Result<(), String>>;
}

pub(super) struct Kubelets(pub kube::Client);

#[derive(serde::Deserialize)]
struct VolumeResponse {
    path: String,
}

impl Kubelets {
    async fn request(&self, method: Method, node: &Node, volume: &str, query: &str) -> Result<String, String> {
        if !volume.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-') {
            return Err(format!("{volume:?} is not the name of a local-path volume"));
        }
        let uri = format!("/api/v1/nodes/{}/proxy/localVolumes/{volume}{query}", node.name_any());
        let request = http::Request::builder().method(method).uri(uri).body(Vec::new()).map_err(|error| error.to_string())?;
        match tokio::time::timeout(REQUEST_TIMEOUT, self.0.request::<VolumeResponse>(request)).await {
            Ok(Ok(answer)) => Ok(answer.path),
            Ok(Err(kube::Error::Api(status))) if status.code == 404 => {
                Err("its kubelet has no local storage: upgrade its agent, or give a node with another kubelet static volumes".into())
            }
            Ok(Err(kube::Error::Api(status))) => Err(status.message),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err(format!("its kubelet did not answer within {}s", REQUEST_TIMEOUT.as_secs())),
        }
    }
}

impl Directories for Kubelets {
    fn create<'a>(&'a self, node: &'a Node, volume: &'a str) -> BoxFuture<'a, Result<String, String>> {
        self.request(Method::PUT, node, volume, "").boxed()
    }

    fn delete<'a>(&'a self, node: &'a Node, volume: &'a str, path: &'a str) -> BoxFuture<'a, Result<(), String>> {
        let query = format!("?path={}", utf8_percent_encode(path, NON_ALPHANUMERIC));
        async move { self.request(Method::DELETE, node, volume, &query).await.map(drop) }.boxed()
    }
}
