//! The JSON gateway: our server and the installed etcd must return the same bodies for the same requests.
//!
//! Response headers are compared by revision only. We behave like etcd 3.6, which differs from the installed 3.4:
//! - a failed precondition is 412 in 3.4 and 400 in 3.6;
//! - 3.4 rejects unknown enum names, while 3.6 ignores them like unknown fields;
//! - messages about invalid JSON come from the JSON library, so only the code and status are compared.

use std::fmt::Write;

use crate::support::{Etcd, TestServer, within};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tricorn_proto::etcdserverpb::{PutRequest, RangeRequest};

/// An HTTP response that is being read.
struct HttpResponse {
    status: u16,
    chunked: bool,
    stream: BufReader<TcpStream>,
}

async fn send(address: &str, head: &str, body: &str) -> HttpResponse {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(format!("{head}\r\nHost: t\r\nConnection: close\r\n").as_bytes()).await.unwrap();
    // The server may respond and close before the whole body is written.
    let _ = stream.write_all(format!("Content-Length: {}\r\n\r\n{body}", body.len()).as_bytes()).await;
    HttpResponse::read_head(stream).await
}

async fn post(address: &str, path: &str, body: &str) -> HttpResponse {
    send(address, &format!("POST {path} HTTP/1.1"), body).await
}

impl HttpResponse {
    async fn read_head(stream: TcpStream) -> Self {
        let mut stream = BufReader::new(stream);
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            assert_ne!(within(stream.read_line(&mut head)).await.unwrap(), 0, "no response: {head}");
        }
        let head = head.to_lowercase();
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        Self { status, chunked: head.contains("transfer-encoding: chunked"), stream }
    }

    /// The next chunk of the body; empty at its end.
    async fn chunk(&mut self) -> String {
        let mut chunk = Vec::new();
        if self.chunked {
            let mut size = String::new();
            within(self.stream.read_line(&mut size)).await.unwrap();
            let size = usize::from_str_radix(size.trim(), 16).unwrap();
            chunk.resize(size + 2, 0);
            within(self.stream.read_exact(&mut chunk)).await.unwrap();
            chunk.truncate(size);
        } else {
            within(self.stream.read_to_end(&mut chunk)).await.unwrap();
        }
        String::from_utf8(chunk).unwrap()
    }

    async fn read_all(mut self) -> (u16, String) {
        let mut text = String::new();
        loop {
            let chunk = self.chunk().await;
            if chunk.is_empty() {
                return (self.status, text);
            }
            text += &chunk;
        }
    }

    /// Reads `count` lines of a stream.
    async fn lines(&mut self, count: usize) -> String {
        let mut text = String::new();
        while text.matches('\n').count() < count {
            let chunk = self.chunk().await;
            assert!(!chunk.is_empty(), "the stream has ended: {text}");
            text += &chunk;
        }
        text
    }
}

/// Removes the IDs and terms, which differ between servers.
fn normalize(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            for name in ["cluster_id", "member_id", "raft_term"] {
                fields.shift_remove(name);
            }
            fields.values_mut().for_each(normalize);
        }
        Value::Array(values) => values.iter_mut().for_each(normalize),
        _ => {}
    }
}

pub fn normalized_lines(text: &str) -> String {
    let mut lines = String::new();
    for value in serde_json::Deserializer::from_str(text).into_iter::<Value>() {
        let mut value = value.unwrap_or_else(|error| panic!("{error}: {text}"));
        normalize(&mut value);
        writeln!(lines, "{value}").unwrap();
    }
    lines
}

const CASES: &[(&str, &str)] = &[
    ("/v3/kv/put", r#"{"key":"Zm9v","value":"YmFy"}"#),
    ("/v3/kv/put", r#"{"key":"Zm9v","value":"YmF6","prev_kv":true}"#),
    ("/v3beta/kv/range", r#"{"key":"Zm9v"}"#),
    ("/v3/kv/range", r#"{"key":"Zm9v","unknown":{"a":[1]}}"#),
    ("/v3/kv/range", r#"{"key":"AA==","rangeEnd":"AA==","limit":"5","sort_order":"DESCEND","sortTarget":3}"#),
    ("/v3/kv/range", r#"{"key":"AA==","range_end":"AA==","count_only":true}"#),
    ("/v3/kv/range", r#"{"key":"Zm9v","limit":null}"#),
    ("/v3/kv/range", r#"{"key":"Zm9v"} trailing"#),
    ("/v3/kv/range", r#"{"key":"Zm9v","revision":99}"#),
    ("/v3/kv/range", ""),
    ("/v3/kv/range", "null"),
    ("/v3/kv/range", "{}"),
    (
        "/v3/kv/txn",
        r#"{"compare":[{"key":"Zm9v","result":"GREATER","target":"VERSION","version":"1"}],
        "success":[{"request_put":{"key":"YQ==","value":"MQ=="}},{"requestRange":{"key":"Zm9v"}},
        {"request_txn":{"failure":[{"request_put":{"key":"eA=="}}],"success":[{"request_put":{"key":"eg=="}}]}}],
        "failure":[{"request_delete_range":{"key":"Zm9v"}}]}"#,
    ),
    ("/v3/kv/txn", r#"{"success":[{"request_put":{"key":"YQ=="}},{"request_put":{"key":"YQ=="}}]}"#),
    ("/v3/kv/deleterange", r#"{"key":"YQ==","prev_kv":true}"#),
    ("/v3/kv/compaction", r#"{"revision":"3","physical":true}"#),
    ("/v3/kv/compaction", r#"{"revision":"3"}"#),
    ("/v3/lease/grant", r#"{"ID":"7","TTL":"100"}"#),
    ("/v3/lease/grant", r#"{"ID":7,"TTL":100}"#),
    ("/v3/lease/grant", r#"{"ID":"8","TTL":"99999999999"}"#),
    ("/v3/kv/put", r#"{"key":"bGVhc2Vk","lease":"7"}"#),
    ("/v3/lease/keepalive", r#"{"ID":"7"}{"ID":"9"}"#),
    ("/v3/lease/keepalive", ""),
    ("/v3/lease/timetolive", r#"{"ID":1}"#),
    ("/v3/kv/lease/timetolive", r#"{"ID":1}"#),
    ("/v3/lease/leases", "{}"),
    ("/v3/kv/lease/leases", "{}"),
    ("/v3/lock/lock", r#"{"name":"bA==","lease":"7"}"#),
    ("/v3/lock/lock", r#"{"name":"bA==","lease":"70"}"#),
    ("/v3/lock/unlock", r#"{"key":"bC83"}"#),
    ("/v3/lock/unlock", "{}"),
    ("/v3/election/leader", r#"{"name":"ZQ=="}"#),
    ("/v3/election/campaign", r#"{"name":"ZQ==","lease":"7","value":"dg=="}"#),
    ("/v3/election/leader", r#"{"name":"ZQ=="}"#),
    ("/v3/election/proclaim", "{}"),
    ("/v3/election/resign", r#"{"leader":{"name":"ZQ==","key":"ZS83","rev":"1","lease":"7"}}"#),
    ("/v3/lease/revoke", r#"{"ID":"7"}"#),
    ("/v3/kv/lease/revoke", r#"{"ID":"7"}"#),
    ("/v3/auth/authenticate", r#"{"name":"a","password":"b"}"#),
    ("/v3/maintenance/transfer-leadership", r#"{"targetID":"1"}"#),
    ("/v3/nothing", "{}"),
    ("/v3/kv/range/", r#"{"key":"Zm9v"}"#),
];

const BAD: &[&str] =
    &["[]", r#"{"key":"Zm9"#, r#"{"key":"***"}"#, r#"{"key":"Zm9v","limit":"x"}"#, r#"{"key":"Zm9v","limit":5.5}"#, r#"{"key":["Zm9v"]}"#];

const WATCHED: &[(&str, usize)] = &[
    (r#"{"create_request":{"key":"Zm9v","start_revision":"2","prev_kv":true}}"#, 2),
    (r#"{"create_request":{"key":"Zm9v","range_end":"AQ=="}}"#, 1),
    (r#"{"create_request":{"key":"Zm9v","watch_id":"5"}}{"cancel_request":{"watch_id":5}}"#, 2),
];

async fn transcript_of(address: &str) -> Vec<String> {
    let mut transcript = Vec::new();
    for (at, (path, body)) in CASES.iter().enumerate() {
        if at == 2 {
            for (body, lines) in WATCHED {
                let mut response = post(address, "/v3/watch", body).await;
                let actual = response.lines(*lines).await;
                transcript.push(format!("watch {body}: {} {}", response.status, normalized_lines(&actual)));
            }
        }
        let (status, text) = post(address, path, body).await.read_all().await;
        let status = if status == 412 { 400 } else { status };
        let text = if text.starts_with('{') { normalized_lines(&text) } else { text };
        transcript.push(format!("{path} {body}: {status} {text}"));
    }
    let observed = post(address, "/v3/election/observe", r#"{"name":"ZQ=="}"#);
    let campaign = post(address, "/v3/election/campaign", r#"{"name":"ZQ==","lease":"0","value":"dg=="}"#);
    let (mut observed, campaign) = tokio::join!(observed, campaign);
    assert_eq!(campaign.status, 200);
    let actual: Value = serde_json::from_str(&observed.lines(1).await).unwrap();
    transcript.push(format!("observed: {} {}", observed.status, actual["result"]["kv"]["value"]));
    for body in BAD {
        let (status, text) = post(address, "/v3/kv/range", body).await.read_all().await;
        let error: Value = serde_json::from_str(&text).unwrap();
        assert_eq!(error["error"], error["message"]);
        transcript.push(format!("{body}: {status} {}", error["code"]));
    }
    let (status, text) = send(address, "GET /v3/kv/range HTTP/1.1", "").await.read_all().await;
    transcript.push(format!("GET: {status} {text}"));
    transcript
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_responses_match_etcd() {
    let Some(etcd) = Etcd::start().await else { return };
    etcd.clients().await;
    let ours = TestServer::start(|_| {}).await;
    let expected = transcript_of(etcd.endpoint.strip_prefix("http://").unwrap()).await;
    let actual = transcript_of(&ours.address.to_string()).await;
    for (actual, expected) in actual.iter().zip(&expected) {
        assert_eq!(actual, expected);
    }
    assert_eq!(actual.len(), expected.len());
    ours.stop().await;
}

#[tokio::test]
async fn streams_are_full_duplex() {
    let ours = TestServer::start(|_| {}).await;
    let mut stream = TcpStream::connect(ours.address).await.unwrap();
    let chunk = |text: &str| format!("{:x}\r\n{text}\r\n", text.len());
    let head = "POST /v3/watch HTTP/1.1\r\nHost: t\r\nTransfer-Encoding: chunked\r\n\r\n";
    stream.write_all(head.as_bytes()).await.unwrap();
    // Split a message across two HTTP chunks.
    for text in [r#"{"create_re"#, r#"quest":{"key":"aw=="}}"#] {
        stream.write_all(chunk(text).as_bytes()).await.unwrap();
    }
    let mut response = HttpResponse::read_head(stream).await;
    assert!(response.lines(1).await.contains(r#""created":true"#));
    ours.store.put(PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() }, None).await.unwrap();
    let event: Value = serde_json::from_str(&response.lines(1).await).unwrap();
    assert_eq!(event["result"]["events"][0]["kv"]["value"], "dg==");
    response.stream.get_mut().write_all(chunk(r#"{"cancel_request":{}}"#).as_bytes()).await.unwrap();
    assert!(response.lines(1).await.contains(r#""canceled":true"#));
    assert_eq!(ours.store.status().watchers, 0);
    // When the server stops, the stream ends with an error line.
    ours.stop.cancel();
    let last: Value = serde_json::from_str(&response.lines(1).await).unwrap();
    assert_eq!(last["error"]["message"], "etcdserver: server stopped");
    assert_eq!((&last["error"]["grpc_code"], &last["error"]["http_code"]), (&14.into(), &503.into()));
    ours.stop().await;
}

#[tokio::test]
async fn a_lock_wait_ends_on_timeout_or_disconnect() {
    let ours = TestServer::start(|_| {}).await;
    let address = ours.address.to_string();
    let (status, _) = post(&address, "/v3/lock/lock", r#"{"name":"bA=="}"#).await.read_all().await;
    assert_eq!(status, 200);
    let head = "POST /v3/lock/lock HTTP/1.1\r\nGrpc-Timeout: 100m";
    let (status, text) = send(&address, head, r#"{"name":"bA=="}"#).await.read_all().await;
    assert_eq!(status, 504, "{text}");
    let mut stream = TcpStream::connect(&address).await.unwrap();
    let body = r#"{"name":"bA=="}"#;
    let head = format!("POST /v3/lock/lock HTTP/1.1\r\nHost: t\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    stream.write_all(head.as_bytes()).await.unwrap();
    let waiting = || async {
        let range = RangeRequest { key: "l/".into(), range_end: "l0".into(), ..RangeRequest::default() };
        ours.store.range(range).await.unwrap().count
    };
    within(async { while waiting().await < 2 {} }).await;
    drop(stream);
    within(async { while waiting().await > 1 {} }).await;
    ours.stop().await;
}

#[tokio::test]
async fn requests_have_limits() {
    let ours = TestServer::start(|config| config.max_request_bytes = 1000).await;
    let address = ours.address.to_string();
    let large = format!(r#"{{"key":"{}"}}"#, "A".repeat(1_100_000));
    for path in ["/v3/kv/put", "/v3/watch"] {
        let (status, text) = post(&address, path, &large).await.read_all().await;
        assert_eq!((status, text.contains("request is too large")), (400, true), "{text}");
    }
    for (layers, why) in [(8_000, "recursion limit"), (10_000, "too many operations")] {
        let deep = format!("{}{}", r#"{"success":[{"request_txn":"#.repeat(layers), "{}");
        let (status, text) = post(&address, "/v3/kv/txn", &deep).await.read_all().await;
        assert_eq!((status, text.contains(why)), (400, true), "{text}");
    }
    // A bad stream request gets `InvalidArgument` like any other; etcd 3.4 returns `Unknown`.
    for body in [r#"{"bad"#, "[]", r#"{"create_request":5}"#] {
        let (status, text) = post(&address, "/v3/watch", body).await.read_all().await;
        assert_eq!((status, text.contains(r#""code":3"#)), (400, true), "{text}");
    }
    // A stream that fails at once uses the stream error format, with the matching HTTP status.
    let head = "POST /v3/election/observe HTTP/1.1\r\nGrpc-Timeout: 50m";
    let (status, text) = send(&address, head, "{}").await.read_all().await;
    assert_eq!((status, text.contains(r#"{"error":{"grpc_code":4,"http_code":504"#)), (504, true), "{text}");
    let (_, metrics) = send(&address, "GET /metrics HTTP/1.1", "").await.read_all().await;
    let has_counted = |metrics: &str, labels: &str| metrics.lines().any(|line| line.contains(labels) && !line.ends_with(" 0"));
    assert!(!has_counted(&metrics, r#"grpc_method="Txn""#), "a request rejected by the gateway is not counted as a call");
    post(&address, "/v3/kv/range", r#"{"key":"aw=="}"#).await.read_all().await;
    let (_, metrics) = send(&address, "GET /metrics HTTP/1.1", "").await.read_all().await;
    assert!(has_counted(&metrics, r#"grpc_server_handled_total{grpc_code="OK",grpc_method="Range""#), "{metrics}");
    ours.stop().await;
}

#[tokio::test]
async fn a_request_over_the_budget_is_rejected() {
    let ours = TestServer::start(|config| config.request_budget_bytes = 0).await;
    let (_, text) = post(&ours.address.to_string(), "/v3/kv/put", &format!(r#"{{"key":"{}"}}"#, "A".repeat(20_000))).await.read_all().await;
    assert!(text.contains("etcdserver: too many requests"), "{text}");
    ours.stop().await;
}

#[tokio::test]
async fn a_stream_message_over_the_budget_is_rejected_before_it_is_complete() {
    let ours = TestServer::start(|config| config.stream_budget_bytes = 0).await;
    let unended = format!(r#"{{"create_request":{{"key":"{}"#, "A".repeat(20_000));
    let (_, text) = post(&ours.address.to_string(), "/v3/watch", &unended).await.read_all().await;
    assert!(text.contains("etcdserver: too many requests"), "{text}");
    ours.stop().await;
}

#[tokio::test]
async fn snapshots_and_member_lists_are_served() {
    let ours = TestServer::start(|_| {}).await;
    ours.clients().await;
    let address = ours.address.to_string();
    let (status, text) = post(&address, "/v3/maintenance/snapshot", "{}").await.read_all().await;
    assert_eq!(status, 200);
    let chunks: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert!(chunks.iter().all(|chunk| chunk["result"]["blob"].is_string()), "{text}");
    let (status, text) = post(&address, "/v3/cluster/member/list", "{}").await.read_all().await;
    let members: Value = serde_json::from_str(&text).unwrap();
    assert_eq!((status, &members["members"][0]["name"]), (200, &"t".into()), "{text}");
    assert!(members["members"][0]["clientURLs"].is_array(), "{text}");
    ours.stop().await;
}

#[tokio::test]
async fn large_ranges_are_chunked() {
    let ours = TestServer::start(|_| {}).await;
    let address = ours.address.to_string();
    let put = |n: u32| PutRequest { key: format!("k{n:03}").into(), value: "v".repeat(9000).into(), ..PutRequest::default() };
    for written in futures::future::join_all((0..300).map(|n| ours.store.put(put(n), None))).await {
        written.unwrap();
    }
    // The second request is sorted, so it cannot be read in pages.
    for (wanted, keys, first, more) in [
        (r#""sort_order":"NONE""#, 300, "azAwMA==", false),
        (r#""sort_order":"DESCEND""#, 300, "azI5OQ==", false),
        (r#""limit":"200""#, 200, "azAwMA==", true),
    ] {
        let response = post(&address, "/v3/kv/range", &format!(r#"{{"key":"aw==","range_end":"bA==",{wanted}}}"#)).await;
        assert!(response.chunked, "{wanted}");
        let (status, text) = response.read_all().await;
        let found: Value = serde_json::from_str(&text).unwrap();
        assert_eq!((status, &found["count"], found["more"] == true), (200, &"300".into(), more), "{wanted}");
        assert_eq!(found["header"]["revision"], ours.store.revision().to_string());
        let kvs = found["kvs"].as_array().unwrap();
        assert_eq!((kvs.len(), &kvs[0]["key"]), (keys, &first.into()), "{wanted}");
        assert!(kvs.iter().all(|kv| kv["value"].as_str().unwrap().len() == 12_000));
    }
    let (status, text) = post(&address, "/v3/kv/range", r#"{"key":"aw==","range_end":"bA==","revision":"9999"}"#).await.read_all().await;
    assert_eq!((status, text.contains("required revision is a future revision")), (400, true), "{text}");
    ours.stop().await;
}

#[tokio::test]
async fn a_line_longer_than_one_chunk_arrives_whole() {
    let ours = TestServer::start(|_| {}).await;
    for key in ["k1", "k2", "k3", "k4", "k5"] {
        ours.store.put(PutRequest { key: key.into(), value: "v".repeat(1_500_000).into(), ..PutRequest::default() }, None).await.unwrap();
    }
    let all = r#""key":"aw==","range_end":"bA==""#;
    let address = ours.address.to_string();
    let mut watch = post(&address, "/v3/watch", &format!(r#"{{"create_request":{{{all},"prev_kv":true}}}}"#)).await;
    watch.lines(1).await;
    post(&address, "/v3/kv/deleterange", &format!("{{{all}}}")).await.read_all().await;
    let actual: Value = serde_json::from_str(&watch.lines(1).await).unwrap();
    let lengths = actual["result"]["events"].as_array().unwrap().iter().map(|event| event["prev_kv"]["value"].as_str().unwrap().len());
    assert_eq!(Vec::from_iter(lengths), [2_000_000; 5]);
    ours.stop().await;
}

#[tokio::test]
async fn each_watch_response_is_one_chunk() {
    let ours = TestServer::start(|_| {}).await;
    let watches = r#"{"create_request":{"key":"aw==","start_revision":-1}}{"create_request":{"key":"aw==","prev_kv":true}}"#;
    let mut watch = post(&ours.address.to_string(), "/v3/watch", watches).await;
    let mut next = async || serde_json::from_str::<Value>(&watch.chunk().await).unwrap()["result"].take();
    assert_eq!(next().await["cancel_reason"], "etcdserver: mvcc: required revision has been compacted");
    assert_eq!(next().await["created"], true);
    for _ in 0..2 {
        ours.store.put(PutRequest { key: "k".into(), value: "v".repeat(1_500_000).into(), ..PutRequest::default() }, None).await.unwrap();
        assert_eq!(next().await["events"][0]["kv"]["value"].as_str().unwrap().len(), 2_000_000);
    }
    ours.stop().await;
}
