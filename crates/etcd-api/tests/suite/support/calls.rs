//! Calls every method in the API's descriptors, so that a method added later is tested too.

use std::net::SocketAddr;

use prost_reflect::{DescriptorPool, DeserializeOptions, DynamicMessage};
use serde_json::json;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Request, Status};
use tonic_prost::ProstCodec;
use tricorn_proto::ETCD_DESCRIPTORS;

use super::within;

/// Calls each method with a valid request for the key `k` and lease 1, asking for a change where possible. Returns each method's name and
/// its error message, which is empty on success.
pub async fn every_call(address: SocketAddr, token: Option<&str>) -> Vec<(String, String)> {
    // Each request type picks the fields that it has. `name` is a string in some and bytes in others.
    let fields = json!({
        "key": "aw==", "compare": [{ "key": "aw==" }], "ID": 1, "lease": 1, "keys": true, "name": "aw==", "user": "root", "role": "root",
        "perm": { "key": "aw==" }, "leader": { "name": "aw==", "key": "aw==", "rev": 2, "lease": 1 }, "peerURLs": ["http://127.0.0.1:9"],
        "action": 1, "bytes": 1, "create_request": { "key": "aw==" },
    });
    let channel = Channel::from_shared(format!("http://{address}")).unwrap().connect().await.unwrap();
    let (pool, mut results) = (DescriptorPool::decode(ETCD_DESCRIPTORS).unwrap(), Vec::new());
    for method in pool.services().flat_map(|service| Vec::from_iter(service.methods())) {
        let options = DeserializeOptions::new().deny_unknown_fields(false);
        let mut request = Request::new(DynamicMessage::deserialize_with_options(method.input(), &fields, &options).unwrap());
        if let Some(token) = token {
            request.metadata_mut().insert("token", token.parse().unwrap());
        }
        let path = format!("/{}/{}", method.parent_service().full_name(), method.name()).parse().unwrap();
        let mut client = Grpc::new(channel.clone());
        client.ready().await.unwrap();
        let first = async { client.server_streaming(request, path, ProstCodec::default()).await?.into_inner().message().await };
        let response: Result<Option<()>, Status> = within(first).await;
        results.push((method.name().to_owned(), response.err().map(|status| status.message().to_owned()).unwrap_or_default()));
    }
    results
}

/// The sorted names of the methods that did not fail with `message`.
pub fn methods_not_failing_with<'a>(results: &'a [(String, String)], message: &str) -> Vec<&'a str> {
    let mut others = Vec::from_iter(results.iter().filter(|(_, error)| error != message).map(|(name, _)| name.as_str()));
    others.sort_unstable();
    others
}
