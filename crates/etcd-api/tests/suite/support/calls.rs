//! Every call of the API, found in its descriptors: so one that is added later is asked, too.

use std::net::SocketAddr;

use prost_reflect::{DescriptorPool, DeserializeOptions, DynamicMessage};
use serde_json::json;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Request, Status};
use tonic_prost::ProstCodec;
use tricorn_proto::ETCD_DESCRIPTORS;

use super::within;

/// Makes each call with a request that is well-formed, about the key `k` and the lease 1, and asks for a change where it can. Gives the name of
/// each with the words of its refusal, which are none where it is answered.
pub async fn every_call(address: SocketAddr, token: Option<&str>) -> Vec<(String, String)> {
    // Each request takes the fields that it has. A name is text in some, and bytes in others.
    let fields = json!({
        "key": "aw==", "compare": [{ "key": "aw==" }], "ID": 1, "lease": 1, "keys": true, "name": "aw==", "user": "root", "role": "root",
        "perm": { "key": "aw==" }, "leader": { "name": "aw==", "key": "aw==", "rev": 2, "lease": 1 }, "peerURLs": ["http://127.0.0.1:9"],
        "action": 1, "bytes": 1, "create_request": { "key": "aw==" },
    });
    let channel = Channel::from_shared(format!("http://{address}")).unwrap().connect().await.unwrap();
    let (pool, mut told) = (DescriptorPool::decode(ETCD_DESCRIPTORS).unwrap(), Vec::new());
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
        let answer: Result<Option<()>, Status> = within(first).await;
        told.push((method.name().to_owned(), answer.err().map(|status| status.message().to_owned()).unwrap_or_default()));
    }
    told
}

/// The calls that were not refused in these words, by their names.
pub fn all_but<'a>(told: &'a [(String, String)], words: &str) -> Vec<&'a str> {
    let mut others = Vec::from_iter(told.iter().filter(|(_, refusal)| refusal != words).map(|(name, _)| name.as_str()));
    others.sort_unstable();
    others
}
