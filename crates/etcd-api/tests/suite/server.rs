//! Server behavior that cannot be compared with etcd 3.4: metrics, HTTP endpoints, limits and HTTP/2 details.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::support::{TestPki, TestServer, get, within};
use crate::watches::watch_request;
use futures::future::{join_all, try_join_all};
use futures::{SinkExt, StreamExt};
use prost::Message;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio_rustls::TlsConnector;
use tonic::Code;
use tonic::codec::CompressionEncoding::Gzip;
use tricorn_etcd_api::Address;
use tricorn_pki::{RotatingIdentity, client_config};
use tricorn_proto::etcdserverpb::alarm_request::AlarmAction;
use tricorn_proto::etcdserverpb::range_request::SortTarget;
use tricorn_proto::etcdserverpb::watch_request::RequestUnion;
use tricorn_proto::etcdserverpb::*;

#[tokio::test]
async fn keys_are_counted_at_scrape_time_and_maintenance_is_timed() {
    let ours = TestServer::start(|_| {}).await;
    let has = async |line: &str| within(async { while !get(ours.address, "/metrics").await.1.contains(&format!("\n{line}\n")) {} }).await;
    has("etcd_debugging_mvcc_keys_total 0").await;
    for key in ["a", "b", "c", "a"] {
        ours.store.put(PutRequest { key: key.into(), ..PutRequest::default() }, None).await.unwrap();
    }
    has("etcd_debugging_mvcc_keys_total 3").await;
    let request = tricorn_proto::etcdserverpb::DeleteRangeRequest { key: "b".into(), ..Default::default() };
    ours.store.delete_range(request, None).await.unwrap();
    has("etcd_debugging_mvcc_keys_total 2").await;
    ours.clients().await.maintenance.defragment(tricorn_proto::etcdserverpb::DefragmentRequest {}).await.unwrap();
    has("etcd_disk_backend_defrag_duration_seconds_count 1").await;
    has("etcd_disk_backend_snapshot_duration_seconds_count 0").await;
    has(r#"tricorn_store_alarm{alarm="NOSPACE"} 0"#).await;
    let raise = AlarmRequest { action: AlarmAction::Activate.into(), member_id: 1, alarm: AlarmType::Nospace.into() };
    ours.store.alarm(raise).await.unwrap();
    has(r#"tricorn_store_alarm{alarm="NOSPACE"} 1"#).await;
    ours.store.alarm(AlarmRequest { action: AlarmAction::Deactivate.into(), ..raise }).await.unwrap();
    crate::auth::enable_auth(&ours.store).await;
    has("etcd_debugging_mvcc_keys_total 2").await;
    ours.stop().await;
}

/// In an outage clients give up before they get a response, and alerts are based on failed calls.
#[tokio::test]
async fn an_abandoned_call_counts_as_failed() {
    let ours = TestServer::start(|_| {}).await;
    let has = async |line: &str| within(async { while !get(ours.address, "/metrics").await.1.contains(line) {} }).await;
    let mut socket = tokio::net::TcpStream::connect(ours.address).await.unwrap();
    socket.write_all(&preface()).await.unwrap();
    let handled = async |code: &str, method: &str, service: &str, count: u8| {
        let labels = format!(r#"grpc_code="{code}",grpc_method="{method}",grpc_service="{service}",grpc_type="unary""#);
        has(&format!("grpc_server_handled_total{{{labels}}} {count}")).await;
    };
    // First a call whose message never arrives, then calls that are waiting for their response.
    socket.write_all(&frame(HEADERS, 4, 1, &call("/etcdserverpb.KV/Put", None))).await.unwrap();
    has(r#"grpc_server_started_total{grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"} 1"#).await;
    socket.write_all(&frame(RST_STREAM, 0, 1, &[0, 0, 0, 8])).await.unwrap();
    handled("Canceled", "Put", "etcdserverpb.KV", 1).await;
    for (stream, name, timeout, count) in [(3, "a", None, 1), (5, "b", Some("9H"), 2)] {
        socket.write_all(&contended_lock_frames(&ours, stream, name, timeout).await).await.unwrap();
        until_queued(&ours, name, 2).await;
        socket.write_all(&frame(RST_STREAM, 0, stream, &[0, 0, 0, 8])).await.unwrap();
        handled("Canceled", "Lock", "v3lockpb.Lock", count).await;
    }
    // A partitioned client sends no reset when its deadline passes.
    socket.write_all(&contended_lock_frames(&ours, 7, "c", Some("1S")).await).await.unwrap();
    handled("DeadlineExceeded", "Lock", "v3lockpb.Lock", 1).await;
    until_queued(&ours, "c", 1).await;
    drop(socket);
    ours.stop().await;
}

/// Takes a lock, and returns the frames of a second request for it.
async fn contended_lock_frames(ours: &TestServer, stream: u32, name: &str, timeout: Option<&str>) -> Vec<u8> {
    ours.store.put(PutRequest { key: format!("{name}/holder").into(), ..PutRequest::default() }, None).await.unwrap();
    let message = [vec![0, 0, 0, 0, 3, 0x0a], literal(name)].concat();
    [frame(HEADERS, 4, stream, &call("/v3lockpb.Lock/Lock", timeout)), frame(DATA, 1, stream, &message)].concat()
}

async fn until_queued(ours: &TestServer, name: &str, count: i64) {
    let queue = RangeRequest { key: format!("{name}/").into(), range_end: format!("{name}0").into(), ..RangeRequest::default() };
    within(async {
        while ours.store.range(queue.clone()).await.unwrap().count != count {
            tokio::task::yield_now().await;
        }
    })
    .await;
}

/// Sends one HTTP/1.1 request with extra `headers` and returns the whole response.
async fn http1_request(ours: &TestServer, line: &str, headers: &str, body: &str) -> String {
    let mut socket = tokio::net::TcpStream::connect(ours.address).await.unwrap();
    let request = format!("{line} HTTP/1.1\r\nHost: t\r\nConnection: close\r\n{headers}Content-Length: {}\r\n\r\n{body}", body.len());
    socket.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    within(socket.read_to_string(&mut response)).await.unwrap();
    response
}

#[tokio::test]
async fn a_browser_cannot_make_grpc_calls_and_options_probes_work() {
    let ours = TestServer::start(|config| config.origins = vec!["*".into()]).await;
    let before = ours.store.revision();
    for (kind, status) in [("text/plain", "HTTP/1.1 415"), ("application/grpc", "HTTP/1.1 505")] {
        let response = http1_request(&ours, "POST /etcdserverpb.KV/Put", &format!("Content-Type: {kind}\r\n"), "\0\0\0\0\x03\n\x01k").await;
        assert!(response.starts_with(status) && ours.store.revision() == before, "{response}");
    }
    assert!(http1_request(&ours, "OPTIONS /health", "", "").await.ends_with(r#"{"health":"true","reason":""}"#));
    for probe in ["/livez", "/readyz", "/livez/serializable_read", "/readyz/linearizable_read"] {
        let response = http1_request(&ours, &format!("OPTIONS {probe}"), "", "").await;
        assert!(response.ends_with("ok\n"), "{probe}: {response}");
    }
    ours.stop().await;
}

#[tokio::test]
async fn a_cross_origin_post_is_rejected() {
    let ours = TestServer::start(|_| {}).await;
    let response = http1_request(&ours, "POST /v3/kv/put", "Origin: https://evil.example\r\n", r#"{"key":"aw=="}"#).await;
    assert!(response.starts_with("HTTP/1.1 403"), "{response}");
    let response = http1_request(&ours, "OPTIONS /", "Origin: https://evil.example\r\n", "").await;
    assert!(response.starts_with("HTTP/1.1 200") && !response.contains("access-control"), "{response}");
    ours.stop().await;
}

#[tokio::test]
async fn a_failed_gateway_range_is_counted_with_its_code() {
    let ours = TestServer::start(|_| {}).await;
    http1_request(&ours, "POST /v3/kv/range", "", r#"{"key":"AA==","range_end":"AA==","revision":999}"#).await;
    let (_, metrics) = get(ours.address, "/metrics").await;
    let failed = r#"{grpc_code="OutOfRange",grpc_method="Range",grpc_service="etcdserverpb.KV",grpc_type="unary"} 1"#;
    assert!(metrics.contains(failed), "{metrics}");
    ours.stop().await;
}

#[tokio::test]
async fn an_idle_gateway_watch_ends_when_its_client_disconnects() {
    let ours = TestServer::start(|_| {}).await;
    let open = async |streams: usize| {
        while !get(ours.address, "/metrics").await.1.contains(&format!("\netcd_debugging_mvcc_watch_stream_total {streams}\n")) {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let mut sockets = Vec::new();
    // An unfinished body, and one followed by an extra byte.
    for rest in ["Transfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n", "Content-Length: 2\r\n\r\n{}X"] {
        let mut socket = tokio::net::TcpStream::connect(ours.address).await.unwrap();
        socket.write_all(format!("POST /v3/watch HTTP/1.1\r\nHost: t\r\n{rest}").as_bytes()).await.unwrap();
        sockets.push(socket);
    }
    within(open(2)).await;
    drop(sockets);
    within(open(0)).await;
    ours.stop().await;
}

#[tokio::test]
async fn unread_metrics_responses_are_bounded() {
    let ours = TestServer::start(|_| {}).await;
    let mut socket = tokio::net::TcpStream::connect(ours.address).await.unwrap();
    let no_window = frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 0]);
    socket.write_all(&[preface(), no_window, many_scrapes()].concat()).await.unwrap();
    within(async { while get(ours.address, "/metrics").await.0 != 503 {} }).await;
    drop(socket);
    within(async { while get(ours.address, "/metrics").await.0 != 200 {} }).await;
    ours.stop().await;
}

#[tokio::test]
async fn a_frozen_http2_client_is_disconnected() {
    const PING_TIME: Duration = Duration::from_secs(1);
    let ours =
        TestServer::start(|config| (config.max_connections, config.ping_interval, config.ping_timeout) = (1, Some(PING_TIME), PING_TIME))
            .await;
    let mut frozen = tokio::net::TcpStream::connect(ours.address).await.unwrap();
    // A window of one gigabyte for each stream and for the connection.
    let windows = [frame(SETTINGS, 0, 0, &[0, 4, 64, 0, 0, 0]), frame(WINDOW_UPDATE, 0, 0, &[64, 0, 0, 0])].concat();
    frozen.write_all(&[preface(), windows, many_scrapes()].concat()).await.unwrap();
    assert_eq!(get(ours.address, "/version").await.0, 200);
    drop(frozen);
    ours.stop().await;
}

#[tokio::test]
async fn a_frozen_http1_client_is_disconnected_after_the_idle_timeout() {
    const IDLE: Duration = Duration::from_secs(1);
    let ours = TestServer::start(|config| {
        (config.max_connections, config.ping_interval, config.ping_timeout, config.idle_timeout) = (1, Some(IDLE / 10), IDLE / 10, IDLE);
    })
    .await;
    // More than the socket buffers hold.
    for _ in 0..16 {
        ours.store.put(PutRequest { key: "k".into(), value: vec![7; 1 << 20].into(), ..PutRequest::default() }, None).await.unwrap();
    }
    let watch = r#"{"create_request":{"key":"aw==","start_revision":1}}"#;
    for is_websocket in [false, true] {
        let (mut frozen, started) = (tokio::net::TcpStream::connect(ours.address).await.unwrap(), std::time::Instant::now());
        if is_websocket {
            let (mut socket, _) = tokio_tungstenite::client_async("ws://localhost/v3/watch", &mut frozen).await.unwrap();
            socket.send(watch.into()).await.unwrap();
        } else {
            let request = format!("POST /v3/watch HTTP/1.1\r\nhost: localhost\r\ncontent-length: {}\r\n\r\n{watch}", watch.len());
            frozen.write_all(request.as_bytes()).await.unwrap();
        }
        assert_eq!(get(ours.address, "/version").await.0, 200);
        assert!(started.elapsed() >= IDLE, "it may have been reading slowly");
        let taken = within(tokio::io::copy(&mut frozen, &mut tokio::io::sink())).await.unwrap();
        assert!((10 << 10..16 << 20).contains(&taken), "{taken} bytes are not a part of the history");
    }
    ours.stop().await;
}

#[tokio::test]
async fn health_checks_are_counted_by_name() {
    let ours = TestServer::start(|_| {}).await;
    assert_eq!(get(ours.address, "/readyz?exclude=non_learner").await.0, 200);
    let raise = AlarmRequest { action: AlarmAction::Activate.into(), member_id: 1, alarm: AlarmType::Corrupt.into() };
    ours.store.alarm(raise).await.unwrap();
    assert_eq!(get(ours.address, "/readyz/data_corruption").await.0, 503);
    assert_eq!(get(ours.address, "/readyz/invented").await.0, 404);
    get(ours.address, "/livez").await;
    let (_, metrics) = get(ours.address, "/metrics").await;
    for line in [
        r#"etcd_server_healthcheck{name="data_corruption",type="readyz"} 0"#,
        r#"etcd_server_healthcheck{name="linearizable_read",type="readyz"} 1"#,
        r#"etcd_server_healthchecks_total{name="data_corruption",status="error",type="readyz"} 1"#,
        r#"etcd_server_healthchecks_total{name="data_corruption",status="success",type="readyz"} 1"#,
        r#"etcd_server_healthcheck{name="serializable_read",type="livez"} "#,
    ] {
        assert!(metrics.contains(line), "{line} is not in\n{metrics}");
    }
    assert!(!metrics.contains("non_learner") && !metrics.contains("invented"), "{metrics}");
    ours.stop().await;
}

/// Requests for more than 32 MiB of metrics.
fn many_scrapes() -> Vec<u8> {
    // GET and http from the static table of RFC 7541, and :path spelled out.
    (1..1000).step_by(2).flat_map(|stream| frame(HEADERS, 5, stream, &[&[0x82, 0x86, 0x04, 8][..], b"/metrics"].concat())).collect()
}

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;

/// Encodes an HTTP/2 frame with a payload below 256 bytes.
fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&[0, 0, payload.len().try_into().unwrap(), kind, flags], &stream.to_be_bytes()[..], payload].concat()
}

/// The headers of a call: POST and http from the static table of RFC 7541, then :path and content-type.
fn call(path: &str, timeout: Option<&str>) -> Vec<u8> {
    let timeout = timeout.map(|timeout| [vec![0], literal("grpc-timeout"), literal(timeout)].concat());
    [vec![0x83, 0x86, 0x04], literal(path), vec![0x0f, 0x10], literal("application/grpc"), timeout.unwrap_or_default()].concat()
}

fn literal(text: &str) -> Vec<u8> {
    [&[u8::try_from(text.len()).unwrap()], text.as_bytes()].concat()
}

/// Reads the type and payload of the next frame, which must not be GOAWAY.
async fn next_frame(socket: &mut (impl AsyncRead + Unpin)) -> (u8, Vec<u8>) {
    let mut head = [0; 9];
    within(socket.read_exact(&mut head)).await.unwrap();
    let mut payload = vec![0; u16::from_be_bytes([head[1], head[2]]).into()];
    within(socket.read_exact(&mut payload)).await.unwrap();
    assert_ne!(head[3], GOAWAY, "{}", payload.escape_ascii());
    (head[3], payload)
}

fn preface() -> Vec<u8> {
    [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(), frame(SETTINGS, 0, 0, &[])].concat()
}

/// Go's servers accept any authority, and clients rely on that.
#[tokio::test]
async fn any_authority_is_accepted() {
    // gRPC core on a Unix socket; a Huffman-coded "#i=[h:2]" like etcd's 3.5.0 client; and both again from the dynamic table.
    let fields = [
        [vec![0x40], literal(":authority"), literal("run%2Fetcd.sock")].concat(),
        vec![0x41, 0x89, 0xff, 0xa3, 0x41, 0xff, 0xb9, 0xee, 0x0b, 0xff, 0x9f],
        vec![0x80 | 62],
        vec![0x80 | 63],
    ];
    let pki = TestPki::new();
    let ours = TestServer::start(|config| config.tls = Some(pki.required())).await;
    let tls = client_config(pki.authority.certificate_pem(), Some(RotatingIdentity::new(&pki.client).unwrap()), &["h2"]).unwrap();
    let socket = tokio::net::TcpStream::connect(ours.address).await.unwrap();
    let mut socket = within(TlsConnector::from(Arc::new(tls)).connect(ours.address.ip().into(), socket)).await.unwrap();
    socket.write_all(&preface()).await.unwrap();
    for (stream, field) in (1..).step_by(2).zip(fields) {
        let head = frame(HEADERS, 4, stream, &[field, call("/etcdserverpb.KV/Range", None)].concat());
        socket.write_all(&[head, frame(DATA, 1, stream, b"\0\0\0\0\x03\n\x01k")].concat()).await.unwrap();
        loop {
            match next_frame(&mut socket).await.0 {
                DATA => break,
                kind => assert_ne!(kind, RST_STREAM, "{stream}"),
            }
        }
    }
    drop(socket);
    ours.stop().await;
}

/// A member finds many such streams after it was paused.
#[tokio::test]
async fn streams_reset_before_they_were_accepted_do_not_close_the_connection() {
    // POST, http and / from the static table of RFC 7541; then CANCEL.
    let call = |stream| [frame(HEADERS, 4, stream, &[0x83, 0x86, 0x84]), frame(RST_STREAM, 0, stream, &[0, 0, 0, 8])];
    let mut frames = preface();
    frames.extend((1..200).step_by(2).flat_map(call).chain([frame(PING, 0, 0, &[0; 8])]).flatten());
    let ours = TestServer::start(|_| {}).await;
    let mut socket = tokio::net::TcpStream::connect(ours.address).await.unwrap();
    socket.write_all(&frames).await.unwrap();
    while next_frame(&mut socket).await.0 != PING {}
    drop(socket);
    ours.stop().await;
}

/// Go's client renews all leases that are due at once.
#[tokio::test]
async fn a_window_full_of_minimal_messages_does_not_close_the_connection() {
    const INITIAL_WINDOW_SIZE: [u8; 2] = [0, 4];
    let ours = TestServer::start(|_| {}).await;
    let mut socket = tokio::net::TcpStream::connect(ours.address).await.unwrap();
    // A zero window for responses, so that the server reads few requests.
    let open =
        [preface(), frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 0]), frame(HEADERS, 4, 1, &call("/etcdserverpb.Lease/LeaseKeepAlive", None))];
    socket.write_all(&open.concat()).await.unwrap();
    let (_, settings) = next_frame(&mut socket).await;
    let window = settings.chunks(6).find_map(|setting| setting.strip_prefix(&INITIAL_WINDOW_SIZE)).unwrap();
    let window = u32::from_be_bytes(window.try_into().unwrap()) as usize;
    assert!(window >= 1 << 20, "a small window would slow large requests from distant clients");
    let renewals = window / 7;
    while next_frame(&mut socket).await.0 != WINDOW_UPDATE {}
    let frames = [frame(SETTINGS, 1, 0, &[]), frame(DATA, 0, 1, &[0, 0, 0, 0, 2, 8, 1]).repeat(renewals), frame(PING, 0, 0, &[0; 8])];
    socket.write_all(&frames.concat()).await.unwrap();
    while next_frame(&mut socket).await.0 != PING {}
    drop(socket);
    ours.stop().await;
}

#[tokio::test]
async fn http_shares_the_port() {
    let ours = TestServer::start(|config| config.metrics_listen = vec![Address::Tcp(SocketAddr::from(([127, 0, 0, 1], 0)))]).await;
    get(ours.address, "/health").await;
    let (_, unused) = get(ours.address, "/metrics").await;
    for way in ["sent", "received"] {
        assert!(
            unused.contains(&format!("\netcd_network_client_grpc_{way}_bytes_total 0\n")),
            "probes must not count as client traffic:\n{unused}"
        );
    }
    ours.clients().await.kv.put(PutRequest { key: "k".into(), ..PutRequest::default() }).await.unwrap();
    for address in [ours.address, ours.metrics_address()] {
        assert_eq!(get(address, "/health").await, (200, r#"{"health":"true","reason":""}"#.to_owned()));
        assert_eq!(get(address, "/health?serializable=true").await.0, 200);
        assert_eq!(get(address, "/livez").await, (200, "ok\n".to_owned()));
        let actual = "[+]data_corruption ok\n[+]serializable_read ok\n[+]linearizable_read ok\nok\n";
        assert_eq!(get(address, "/readyz?verbose&exclude=non_learner&exclude=other").await, (200, actual.to_owned()));
        assert_eq!(get(address, "/readyz/serializable_read").await, (200, "ok\n".to_owned()));
        assert_eq!(get(address, "/livez/serializable_read?verbose").await.1, "[+]serializable_read ok\nok\n");
        assert_eq!(get(address, "/readyz/nonsense").await.0, 404);
        assert_eq!(get(address, "/nothing").await.0, 404);
        let (_, version) = get(address, "/version").await;
        assert!(version.contains(&format!("\"etcdserver\":\"{}\"", tricorn_etcd_api::ETCD_VERSION)), "{version}");
        let (_, metrics) = get(address, "/metrics").await;
        for line in [
            "\netcd_server_has_leader 1\n",
            "grpc_server_handled_total{grpc_code=\"OK\",grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"} 1\n",
            "grpc_server_msg_sent_total{grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"} 1\n",
            "\netcd_server_apply_duration_seconds_count{op=\"Put\",success=\"true\",version=\"v3\"} 1\n",
            "\netcd_server_client_requests_total{client_api_version=\"unknown\",type=\"unary\"} ",
            "\netcd_network_snapshot_send_inflights_total 0\n",
            "\netcd_server_health_failures 0\n",
            "\netcd_disk_defrag_inflight 0\n",
            "\netcd_server_snapshot_apply_in_progress_total 0\n",
            "process_resident_memory_bytes ",
        ] {
            assert!(metrics.contains(line), "{line} is not in\n{metrics}");
        }
        // The metrics that etcd's dashboards and alerts use.
        let value = |name: &str| metrics.lines().find_map(|line| line.strip_prefix(&format!("etcd_{name} "))?.parse::<f64>().ok());
        for name in [
            "server_proposals_pending",
            "server_proposals_failed_total",
            "server_slow_apply_total",
            "server_heartbeat_send_failures_total",
            "server_quota_backend_bytes",
            "network_peer_sent_bytes_total",
            "network_peer_received_bytes_total",
        ] {
            assert!(value(name).is_some(), "{name} is not in\n{metrics}");
        }
        for name in [
            "server_leader_changes_seen_total",
            "server_proposals_committed_total",
            "server_proposals_applied_total",
            "disk_wal_fsync_duration_seconds_count",
            "disk_wal_write_bytes_total",
            "disk_backend_commit_duration_seconds_count",
            "server_health_success",
            "debugging_auth_revision",
            "mvcc_put_total",
            "mvcc_range_total",
            "mvcc_db_total_size_in_bytes",
            "mvcc_db_total_size_in_use_in_bytes",
            "network_client_grpc_sent_bytes_total",
            "network_client_grpc_received_bytes_total",
        ] {
            assert!(value(name) > Some(0.0), "{name} counts nothing in\n{metrics}");
        }
    }
    ours.stop().await;
}

#[tokio::test]
async fn a_compaction_is_measured() {
    let ours = TestServer::start(|_| {}).await;
    let mut clients = ours.clients().await;
    let actual = async |what: &str| {
        let (name, (_, metrics)) = (format!("etcd_debugging_mvcc_db_compaction_{what} "), get(ours.address, "/metrics").await);
        metrics.lines().find_map(|line| line.strip_prefix(&name)?.parse::<u64>().ok()).unwrap()
    };
    let counts = ["keys_total", "pause_duration_milliseconds_count", "total_duration_milliseconds_bucket{le=\"819200\"}"];
    // Enough versions that removing them takes several batches, which a physical compaction waits for.
    for _ in 0..20 {
        try_join_all((0..500).map(|_| ours.store.put(PutRequest { key: "k".into(), ..PutRequest::default() }, None))).await.unwrap();
    }
    assert_eq!(join_all(counts.map(&actual)).await, [0, 0, 0]);
    assert_eq!(actual("last").await, 0);
    clients.kv.compact(CompactionRequest { revision: ours.store.revision(), physical: true }).await.unwrap();
    assert!(matches!(join_all(counts.map(&actual)).await[..], [9999, (2..), 1]));
    assert!(actual("last").await.abs_diff(std::time::UNIX_EPOCH.elapsed().unwrap().as_secs()) < 60);
    ours.stop().await;
}

#[tokio::test]
async fn alarms_show_in_health_status_and_metrics() {
    let ours = TestServer::start(|_| {}).await;
    let mut clients = ours.clients().await;
    for (alarm, ready) in [(AlarmType::Nospace, 200), (AlarmType::Corrupt, 503)] {
        let mut request = AlarmRequest { member_id: ours.store.member_id(), alarm: alarm.into(), ..AlarmRequest::default() };
        request.set_action(alarm_request::AlarmAction::Activate);
        clients.maintenance.alarm(request).await.unwrap();
        let name = alarm.as_str_name();
        assert_eq!(get(ours.address, "/health").await, (503, format!(r#"{{"health":"false","reason":"ALARM {name}"}}"#)));
        assert_eq!(get(ours.address, "/readyz/data_corruption").await.0, ready);
        let errors = clients.maintenance.status(StatusRequest {}).await.unwrap().into_inner().errors;
        assert_eq!(errors, [format!("memberID:{} alarm:{name} ", request.member_id)]);
        let (_, metrics) = get(ours.address, "/metrics").await;
        let actual: Vec<_> = metrics.lines().filter_map(|line| line.strip_prefix("etcd_debugging_server_alarms")).collect();
        assert_eq!(actual, [format!(r#"{{alarm_type="{name}",server_id="{:x}"}} 1"#, request.member_id)]);
        if alarm == AlarmType::Nospace {
            assert_eq!(get(ours.address, "/health?exclude=NOSPACE").await.0, 200);
        }
        request.set_action(alarm_request::AlarmAction::Deactivate);
        clients.maintenance.alarm(request).await.unwrap();
        assert_eq!(get(ours.address, "/health").await.0, 200);
    }
    ours.stop().await;
}

/// Many clients accept no more than 4 MiB in a message.
#[tokio::test]
async fn a_snapshot_comes_in_chunks_however_large_a_value_is() {
    let ours = TestServer::start(|_| {}).await;
    let mut clients = ours.clients().await;
    clients.kv.put(PutRequest { key: "k".into(), value: vec![7; 1 << 20].into(), ..PutRequest::default() }).await.unwrap();
    let mut snapshot = clients.maintenance.snapshot(SnapshotRequest {}).await.unwrap().into_inner();
    let mut sizes = Vec::new();
    while let Some(chunk) = within(snapshot.message()).await.unwrap() {
        sizes.push(chunk.blob.len());
    }
    assert_eq!(sizes.pop(), Some(32), "the checksum comes last");
    assert!(sizes.iter().sum::<usize>() > 1 << 20 && sizes.iter().all(|size| *size <= 32 << 10), "{sizes:?}");
    ours.stop().await;
}

/// Dashboards compute the open streams as started minus handled.
#[tokio::test]
async fn a_stream_is_handled_when_it_ends() {
    let ours = TestServer::start(|_| {}).await;
    let mut clients = ours.clients().await;
    let (mut sender, receiver) = futures::channel::mpsc::channel::<WatchRequest>(1);
    let mut watch = within(clients.watch.watch(receiver)).await.unwrap().into_inner();
    let create = WatchCreateRequest { key: "k".into(), ..WatchCreateRequest::default() };
    sender.try_send(WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }).unwrap();
    assert!(within(watch.message()).await.unwrap().unwrap().created);
    clients.kv.put(PutRequest { key: "k".into(), ..PutRequest::default() }).await.unwrap();
    assert_eq!(within(watch.message()).await.unwrap().unwrap().events.len(), 1);
    let (_, metrics) = get(ours.address, "/metrics").await;
    let watches = r#"{grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream"}"#;
    for (name, count) in [("started", 1), ("msg_received", 1), ("msg_sent", 2)] {
        assert!(metrics.contains(&format!("grpc_server_{name}_total{watches} {count}\n")), "{name}: {metrics}");
    }
    for name in ["watch_stream", "events"] {
        assert!(metrics.contains(&format!("\netcd_debugging_mvcc_{name}_total 1\n")), "{name}: {metrics}");
    }
    let is_handled = |metrics: &str| metrics.lines().any(|line| line.contains(r#",grpc_method="Watch""#) && !line.ends_with(" 0"));
    assert!(!is_handled(&metrics), "{metrics}");
    drop((sender, watch));
    let started = std::time::Instant::now();
    while !is_handled(&get(ours.address, "/metrics").await.1) {
        assert!(started.elapsed() < Duration::from_secs(10), "the stream has ended, and is not counted");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    ours.stop().await;
}

#[tokio::test]
async fn a_streamed_range_equals_the_unary_range() {
    let ours = TestServer::start(|_| {}).await;
    let mut clients = ours.clients().await;
    for n in 0..700 {
        let value = vec![b'x'; if n % 7 == 0 { 20_000 } else { 10 }];
        let request = PutRequest { key: format!("s/{n:04}").into(), value: value.into(), ..PutRequest::default() };
        ours.store.put(request, None).await.unwrap();
    }
    for limit in [0, 1, 128, 129, 400, 700, 1000] {
        let request = RangeRequest { key: "s/".into(), range_end: "s0".into(), limit, ..RangeRequest::default() };
        let whole = ours.store.range(request.clone()).await.unwrap();
        let chunks: Vec<_> = within(clients.kv.range_stream(request).await.unwrap().into_inner().collect::<Vec<_>>()).await;
        let chunks: Vec<RangeResponse> = chunks.into_iter().map(|chunk| chunk.unwrap().range_response.unwrap()).collect();
        let last = chunks.last().unwrap();
        assert_eq!((last.more, last.count), (whole.more, whole.count), "limit {limit}");
        assert_eq!(last.header.unwrap().revision, whole.header.unwrap().revision);
        assert!(chunks.iter().rev().skip(1).all(|chunk| chunk.header.is_none() && chunk.count == 0));
        assert_eq!(chunks.into_iter().flat_map(|chunk| chunk.kvs).collect::<Vec<_>>(), whole.kvs, "limit {limit}");
    }
    // More than fits in flight, so that a write lands between two pages. The stream must not include it.
    for n in 0..200 {
        let request = PutRequest { key: format!("t/{n:04}").into(), value: vec![b'x'; 100_000].into(), ..PutRequest::default() };
        ours.store.put(request, None).await.unwrap();
    }
    let request = RangeRequest { key: "t/".into(), range_end: "t0".into(), ..RangeRequest::default() };
    let mut chunks = clients.kv.range_stream(request).await.unwrap().into_inner();
    assert!(within(chunks.next()).await.is_some());
    let read_at = ours.store.revision();
    ours.store.put(PutRequest { key: "t/0199".into(), ..PutRequest::default() }, None).await.unwrap();
    let rest: Vec<_> = within(chunks.collect::<Vec<_>>()).await;
    let last = rest.last().unwrap().as_ref().unwrap().range_response.clone().unwrap();
    assert_eq!(last.header.unwrap().revision, read_at);
    let sorted = RangeRequest { key: "s/".into(), sort_target: SortTarget::Mod.into(), ..RangeRequest::default() };
    assert_eq!(clients.kv.range_stream(sorted).await.unwrap_err().code(), Code::Unimplemented);
    ours.stop().await;
}

#[tokio::test]
async fn the_database_hash_covers_keys_and_leases() {
    let ours = TestServer::start(|_| {}).await;
    let mut clients = ours.clients().await;
    let mut hashes = Vec::new();
    for step in 0..3 {
        match step {
            1 => drop(clients.kv.put(PutRequest { key: "k".into(), ..PutRequest::default() }).await.unwrap()),
            2 => drop(clients.lease.lease_grant(LeaseGrantRequest { ttl: 300, id: 7 }).await.unwrap()),
            _ => {}
        }
        let response = clients.maintenance.hash(HashRequest {}).await.unwrap().into_inner();
        assert_eq!(response, clients.maintenance.hash(HashRequest {}).await.unwrap().into_inner());
        hashes.push(response.hash);
    }
    assert!(hashes[0] != hashes[1] && hashes[1] != hashes[2], "{hashes:?}");
    ours.stop().await;
}

#[tokio::test]
async fn only_a_downgrade_to_the_previous_minor_version_is_valid() {
    use downgrade_request::DowngradeAction::{Cancel, Enable, Validate};
    let ours = TestServer::start(|_| {}).await;
    let mut clients = ours.clients().await;
    let (other, malformed) = ("etcdserver: invalid downgrade target version", "etcdserver: wrong downgrade target version format");
    for (action, version, expected) in [
        (Validate, "3.5.0", Ok("3.6")),
        (Validate, "3.6", Err(other)),
        (Enable, "3.4.9", Err(other)),
        (Enable, "4.5", Err(other)),
        (Enable, "three", Err(malformed)),
        (Validate, "3", Err(malformed)),
        (Enable, "3.5", Ok("3.6")),
        (Cancel, "", Ok("3.6")),
    ] {
        let request = DowngradeRequest { action: action.into(), version: version.into() };
        let actual = clients.maintenance.downgrade(request).await.map(|response| response.into_inner().version);
        let actual = actual.map_err(|status| (status.code(), status.message().to_owned()));
        let expected = expected.map(str::to_owned).map_err(|text| (Code::InvalidArgument, text.to_owned()));
        assert_eq!(actual, expected, "{action:?} {version}");
    }
    ours.stop().await;
}

/// Above the message limit the error text is Go gRPC's; above the request limit it is etcd's.
#[tokio::test]
async fn oversized_requests_get_etcds_errors() {
    let ours = TestServer::start(|_| {}).await;
    let mut clients = ours.clients().await;
    let put = |bytes: usize| PutRequest { key: "k".into(), value: vec![7; bytes].into(), ..PutRequest::default() };
    let refused = clients.kv.put(put(1_600_000)).await.unwrap_err();
    assert_eq!((refused.code(), refused.message()), (Code::InvalidArgument, "etcdserver: request is too large"));
    let message = |bytes: usize| format!("grpc: received message larger than max ({bytes} vs. 2097152)");
    let large = put(2_200_000);
    let length = large.encoded_len();
    let refused = clients.kv.put(large).await.unwrap_err();
    assert_eq!((refused.code(), refused.message()), (Code::ResourceExhausted, message(length).as_str()));
    // This call goes through the router instead of the fast path.
    let large = AuthUserAddRequest { name: "n".repeat(2_200_000), ..AuthUserAddRequest::default() };
    let length = large.encoded_len();
    let refused = clients.auth.user_add(large).await.unwrap_err();
    assert_eq!((refused.code(), refused.message()), (Code::ResourceExhausted, message(length).as_str()));
    ours.stop().await;
}

/// etcd accepts gzip from 3.5 on, so this cannot be compared with the installed one.
#[tokio::test]
async fn compressed_requests_are_limited_by_their_decompressed_size() {
    let ours = TestServer::start(|config| config.request_budget_bytes = 1_000_000).await;
    let clients = ours.clients().await;
    let (mut kv, mut watch) = (clients.kv.send_compressed(Gzip), clients.watch.send_compressed(Gzip));
    let requests = futures::stream::iter([watch_request("a", 0), watch_request("k", 0)]).chain(futures::stream::pending());
    let mut stream = watch.watch(requests).await.unwrap().into_inner();
    for _ in 0..2 {
        assert!(within(stream.message()).await.unwrap().unwrap().created);
    }
    let put = |bytes: usize| PutRequest { key: "k".into(), value: vec![7; bytes].into(), ..PutRequest::default() };
    kv.put(put(900_000)).await.unwrap();
    let actual = within(stream.message()).await.unwrap().unwrap().events.remove(0).kv.unwrap();
    assert_eq!(actual.value, put(900_000).value);
    assert_eq!(kv.range(RangeRequest { key: "k".into(), ..RangeRequest::default() }).await.unwrap().into_inner().kvs, [actual]);
    assert_eq!(kv.put(put(1_100_000)).await.unwrap_err().message(), "etcdserver: too many requests");
    let refused = kv.put(put(2_200_000)).await.unwrap_err();
    let message = "grpc: received message after decompression larger than max 2097152";
    assert_eq!((refused.code(), refused.message()), (Code::ResourceExhausted, message));
    ours.stop().await;
}

#[tokio::test]
async fn the_request_budget_limits_unary_calls_but_not_streams() {
    let ours = TestServer::start(|config| config.request_budget_bytes = 100_000).await;
    let mut clients = ours.clients().await;
    let put = |bytes: usize| PutRequest { key: "k".into(), value: vec![7; bytes].into(), ..PutRequest::default() };
    let user = AuthUserAddRequest { name: "n".repeat(200_000), ..AuthUserAddRequest::default() };
    for refused in [clients.kv.put(put(200_000)).await.unwrap_err(), clients.auth.user_add(user).await.unwrap_err()] {
        assert_eq!(refused.message(), "etcdserver: too many requests");
    }
    let request = WatchCreateRequest { key: vec![7; 200_000].into(), ..WatchCreateRequest::default() };
    let requests = futures::stream::iter([WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) }]);
    let mut stream = clients.watch.watch(requests.chain(futures::stream::pending())).await.unwrap().into_inner();
    assert!(within(stream.message()).await.unwrap().unwrap().created);
    for _ in 0..3 {
        clients.kv.put(put(100_000)).await.unwrap();
    }
    ours.stop().await;
}

#[tokio::test]
async fn a_stream_holds_its_largest_message_in_the_budget_until_it_half_closes() {
    let ours = TestServer::start(|config| config.stream_budget_bytes = 100_000).await;
    let clients = ours.clients().await;
    let open_stream = async |bytes: usize| {
        let request = WatchCreateRequest { key: vec![7; bytes].into(), ..WatchCreateRequest::default() };
        let requests = futures::stream::iter(vec![WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) }; 3]);
        let (sender, more) = tokio::sync::mpsc::channel(1);
        let mut stream = clients.watch.clone().watch(requests.chain(tokio_stream::wrappers::ReceiverStream::new(more))).await?.into_inner();
        for _ in 0..3 {
            assert!(within(stream.message()).await?.unwrap().created);
        }
        Ok::<_, tonic::Status>((sender, stream))
    };
    let (holder, _still_open) = open_stream(100_000).await.unwrap();
    assert_eq!(open_stream(100_000).await.unwrap_err().message(), "etcdserver: too many requests");
    open_stream(10_000).await.unwrap();
    clients.kv.clone().put(PutRequest { key: "k".into(), value: vec![7; 200_000].into(), ..PutRequest::default() }).await.unwrap();
    drop(holder);
    within(async { while open_stream(100_000).await.is_err() {} }).await;
    ours.stop().await;
}

#[tokio::test]
async fn shutdown_ends_streams_with_an_error() {
    let ours = TestServer::start(|_| {}).await;
    let mut clients = ours.clients().await;
    let request = WatchCreateRequest { key: "k".into(), ..WatchCreateRequest::default() };
    let requests = futures::stream::iter([WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) }]);
    let mut stream = clients.watch.watch(requests.chain(futures::stream::pending())).await.unwrap().into_inner();
    assert!(within(stream.message()).await.unwrap().unwrap().created);
    let stopped = tokio::spawn(ours.stop());
    let status = within(stream.message()).await.unwrap_err();
    assert_eq!(status.code(), Code::Unavailable, "{status:?}");
    within(stopped).await.unwrap();
}

#[tokio::test]
async fn another_client_library_works() {
    let ours = TestServer::start(|_| {}).await;
    let mut client = etcd_client::Client::connect([ours.address.to_string()], None).await.unwrap();
    let mut watch = client.watch("c/", Some(etcd_client::WatchOptions::new().with_prefix())).await.unwrap();
    let lease = client.lease_grant(300, None).await.unwrap().id();
    client.put("c/1", "x", Some(etcd_client::PutOptions::new().with_lease(lease))).await.unwrap();
    let created = within(watch.message()).await.unwrap().unwrap();
    assert!(created.created());
    let event = within(watch.message()).await.unwrap().unwrap();
    assert_eq!(event.events()[0].kv().unwrap().key(), b"c/1");
    client.lease_revoke(lease).await.unwrap();
    assert_eq!(client.get("c/1", None).await.unwrap().count(), 0);
    ours.stop().await;
}

#[tokio::test]
async fn fragments_of_different_responses_are_not_interleaved() {
    const WATCHES: usize = 80;
    let ours = TestServer::start(|config| config.max_request_bytes = 400_000).await;
    let mut clients = ours.clients().await;
    for key in ["k1", "k2", "k3"] {
        clients.kv.put(PutRequest { key: key.into(), value: vec![0; 350_000].into(), ..PutRequest::default() }).await.unwrap();
    }
    let create = WatchCreateRequest { key: "k".into(), range_end: "l".into(), prev_kv: true, fragment: true, ..Default::default() };
    let requests = vec![WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }; WATCHES];
    let mut responses = clients.watch.watch(futures::stream::iter(requests)).await.unwrap().into_inner();
    let mut next = async || within(responses.message()).await.unwrap().unwrap();
    for _ in 0..WATCHES {
        assert!(next().await.created);
    }
    clients.kv.delete_range(DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false }).await.unwrap();
    for _ in 0..WATCHES {
        let (first, last) = (next().await, next().await);
        assert_eq!((first.fragment, last.fragment, last.watch_id), (true, false, first.watch_id));
    }
    drop(responses);
    ours.stop().await;
}
