//! Range reads in one response, as a stream or in pages. Each is recorded as a single read at one revision.

use super::convert;
use crate::kv::{self, KeyValue, RangeResult, Transfer};
use tonic::transport::Channel;
use tonic::{Response, Status};
use tricorn_proto::etcdserverpb as pb;
use tricorn_proto::etcdserverpb::kv_client::KvClient;

const MAX_MESSAGE_BYTES: usize = 64 << 20;
/// The revision recorded for a malformed stream. Only an empty store has it, so the checkers report the read.
const MISSING_REVISION: i64 = 1;

/// Reads a range with the transfer mode that it names.
pub(super) async fn read(channel: Channel, range: &kv::Range) -> Result<Response<kv::Response>, Status> {
    let client = KvClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
    let response = match range.pieces {
        Transfer::One => one(client, range).await?,
        Transfer::Streamed => streamed(client, range).await?,
        Transfer::Pages(keys) => pages(client, range, keys).await?,
    };
    Ok(Response::new(response))
}

async fn one(mut client: KvClient<Channel>, range: &kv::Range) -> Result<kv::Response, Status> {
    let reply = client.range(convert::range(range)).await?.into_inner();
    Ok(convert::response(reply.header, kv::Result::Range(convert::ranged(reply))))
}

async fn streamed(mut client: KvClient<Channel>, range: &kv::Range) -> Result<kv::Response, Status> {
    let mut chunks = client.range_stream(convert::range(range)).await?.into_inner();
    let mut whole = Reassembled::default();
    while let Some(chunk) = chunks.message().await? {
        whole.take(chunk.range_response.unwrap_or_default());
    }
    Ok(whole.response())
}

/// Reassembles the chunks of a stream. Only the last chunk has the revision and the count.
#[derive(Default)]
struct Reassembled {
    kvs: Vec<KeyValue>,
    end: Option<(i64, i64)>,
    /// A chunk arrived after the last one.
    more: bool,
}

impl Reassembled {
    fn take(&mut self, chunk: pb::RangeResponse) {
        self.more |= self.end.is_some();
        self.end = self.end.or_else(|| chunk.header.as_ref().map(|header| (header.revision, chunk.count)));
        self.kvs.extend(convert::ranged(chunk).kvs);
    }

    fn response(self) -> kv::Response {
        let (revision, count) = self.end.filter(|_| !self.more).unwrap_or((MISSING_REVISION, -1));
        kv::Response { revision, result: kv::Result::Range(RangeResult { kvs: self.kvs, count }) }
    }
}

async fn pages(mut client: KvClient<Channel>, range: &kv::Range, keys: i64) -> Result<kv::Response, Status> {
    let mut request = convert::range(range);
    request.limit = keys;
    let mut first: Option<(i64, i64)> = None;
    let mut kvs = Vec::new();
    loop {
        let reply = client.range(request.clone()).await?.into_inner();
        let revision = reply.header.as_ref().map_or(0, |header| header.revision);
        let (at, count) = *first.get_or_insert((revision, reply.count));
        let more = reply.more;
        let page = convert::ranged(reply);
        // Like kube-apiserver, continue after the last key at the revision of the first page.
        let Some(last) = page.kvs.last().filter(|_| more) else {
            kvs.extend(page.kvs);
            return Ok(kv::Response { revision: at, result: kv::Result::Range(RangeResult { kvs, count }) });
        };
        request.key = format!("{}\0", last.key).into();
        if request.revision == 0 {
            request.revision = at;
        }
        kvs.extend(page.kvs);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chunk(keys: &[&str], end: Option<(i64, i64)>) -> pb::RangeResponse {
        let kv = |key: &&str| tricorn_proto::mvccpb::KeyValue { key: key.as_bytes().to_vec().into(), ..Default::default() };
        pb::RangeResponse {
            header: end.map(|(revision, _)| pb::ResponseHeader { revision, ..Default::default() }),
            kvs: keys.iter().map(kv).collect(),
            count: end.map_or(0, |(_, count)| count),
            ..Default::default()
        }
    }

    fn joined(chunks: Vec<pb::RangeResponse>) -> (i64, usize) {
        let mut whole = Reassembled::default();
        chunks.into_iter().for_each(|chunk| whole.take(chunk));
        let kv::Response { revision, result: kv::Result::Range(found) } = whole.response() else { return (0, 0) };
        (revision, found.kvs.len())
    }

    #[test]
    fn truncated_and_overlong_streams_are_detected() {
        assert_eq!(joined(vec![chunk(&["a"], None), chunk(&["b"], Some((7, 2)))]), (7, 2));
        assert_eq!(joined(vec![chunk(&["a"], None)]), (MISSING_REVISION, 1));
        assert_eq!(joined(vec![chunk(&["a"], Some((7, 2))), chunk(&["b"], Some((7, 2)))]), (MISSING_REVISION, 2));
        assert_eq!(joined(Vec::new()), (MISSING_REVISION, 0));
    }
}
