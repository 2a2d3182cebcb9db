#![allow(clippy::unwrap_used)]
use super::*;
use crate::http::connection::activity::{IDLE_TIMEOUT, STALL_TIMEOUT};
use crate::http::request_body::MAX_BODY_BYTES;
use crate::http::websocket::MAX_UNSENT_BYTES;
use crate::testing::{TestApi, within};
use futures::future::join;
use http::header::{CONNECTION, UPGRADE};
use http::{Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::SystemTime;
use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::Instant;

const LONG: Duration = Duration::from_hours(1);

/// Responds with one word, after a long delay for `/late`.
async fn word(request: Request<Body>) -> Response<Body> {
    let is_late = request.uri().path() == "/late";
    let word = async move {
        if is_late {
            tokio::time::sleep(LONG).await;
        }
        Ok::<_, io::Error>("word")
    };
    Response::new(Body::from_stream(futures::stream::once(word)))
}

fn admin(until: SystemTime) -> ClientCertificate {
    let id = Arc::new(tricorn_pki::CertificateId { user: "admin".into(), key: String::new(), issued: 0 });
    ClientCertificate { user: Arc::new(tricorn_meta::UserInfo::new("admin", ["system:masters"])), until, id, is_revoked: false }
}

/// Whether the time since `began`, less `worked`, is an idle timeout.
fn was_idle(began: Instant, worked: Duration) -> bool {
    (IDLE_TIMEOUT..=IDLE_TIMEOUT * 2 + Duration::from_secs(1)).contains(&(began.elapsed() - worked))
}

#[tokio::test(start_paused = true)]
async fn idle_connections_are_closed() {
    for (asked, responds, worked) in [
        ("", false, Duration::ZERO),
        ("GET / HTTP/1.1\r\nhost: a\r\n\r\n", true, Duration::ZERO),
        ("GET /late HTTP/1.1\r\nhost: a\r\n\r\n", true, LONG),
    ] {
        let (mut client, server) = duplex(4096);
        tokio::spawn(serve_http(server, CancellationToken::new(), word));
        let (began, mut output) = (Instant::now(), String::new());
        client.write_all(asked.as_bytes()).await.unwrap();
        client.read_to_string(&mut output).await.unwrap();
        assert!(output.contains("word") == responds && was_idle(began, worked), "{asked:?}: {output:?} in {:?}", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_draining_server_finishes_its_responses_and_then_closes() {
    let ((mut client, server), stop) = (duplex(4096), CancellationToken::new());
    tokio::spawn(serve_http(server, stop.clone(), word));
    let (began, mut output) = (Instant::now(), String::new());
    client.write_all(b"GET /late HTTP/1.1\r\nhost: a\r\n\r\n").await.unwrap();
    client.read_u8().await.unwrap();
    stop.cancel();
    client.read_to_string(&mut output).await.unwrap();
    assert!(output.contains("word") && began.elapsed() < LONG + IDLE_TIMEOUT / 2, "{output:?} in {:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn an_unread_body_is_drained_up_to_the_size_limit() {
    for (bytes, is_taken) in [(MAX_BODY_BYTES, true), (2 * MAX_BODY_BYTES, false)] {
        let (mut client, server) = duplex(4096);
        tokio::spawn(serve_http(server, CancellationToken::new(), word));
        let request = format!("POST / HTTP/1.1\r\nhost: a\r\ncontent-length: {bytes}\r\n\r\n{}", " ".repeat(bytes));
        assert_eq!(client.write_all(request.as_bytes()).await.is_ok(), is_taken, "{bytes}");
    }
}

async fn endless(_: Request<Body>) -> Response<Body> {
    Response::new(Body::from_stream(futures::stream::repeat_with(|| Ok::<_, io::Error>(vec![0; 1000]))))
}

#[tokio::test(start_paused = true)]
async fn an_http1_client_may_read_slowly_but_not_stall() {
    let (mut client, server) = duplex(4096);
    let ended = tokio::spawn(serve_http(server, CancellationToken::new(), endless));
    client.write_all(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n").await.unwrap();
    for _ in 0..5 {
        tokio::time::sleep(STALL_TIMEOUT * 9 / 10).await;
        client.read_exact(&mut vec![0; 100_000]).await.unwrap();
    }
    let began = Instant::now();
    tokio::time::timeout(STALL_TIMEOUT * 2, ended).await.unwrap().unwrap().unwrap_err();
    assert!(began.elapsed() >= STALL_TIMEOUT, "after {:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn an_http2_client_may_leave_a_response_unread() {
    let (client, server) = duplex(1 << 16);
    let ended = tokio::spawn(serve_http(server, CancellationToken::new(), endless));
    let (mut sender, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(client)).await.unwrap();
    tokio::spawn(connection);
    let _unread = sender.send_request(Request::get("http://a/").body(Body::empty()).unwrap()).await.unwrap();
    assert!(tokio::time::timeout(LONG, ended).await.is_err());
}

/// The client keeps answering pings.
#[tokio::test(start_paused = true)]
async fn an_idle_http2_connection_is_closed_although_its_client_is_alive() {
    let (client, server) = duplex(1 << 16);
    tokio::spawn(serve_http(server, CancellationToken::new(), word));
    let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(client));
    let (mut sender, connection) = handshake.await.unwrap();
    let ended = tokio::spawn(connection);
    for (url, worked) in [("http://a/late", LONG), ("http://a/", Duration::ZERO)] {
        let began = Instant::now();
        let response = sender.send_request(Request::get(url).body(Body::empty()).unwrap()).await.unwrap();
        axum::body::to_bytes(Body::new(response.into_body()), 10).await.unwrap();
        assert!(!ended.is_finished() && began.elapsed() >= worked, "{url}");
    }
    let began = Instant::now();
    let _result = ended.await.unwrap();
    assert!(was_idle(began, Duration::ZERO), "after {:?}", began.elapsed());
    drop(sender);
}

#[tokio::test]
async fn connections_beyond_the_limit_wait() {
    const PERMITS: usize = 2;
    static OPEN: AtomicUsize = AtomicUsize::new(0);
    static MAX: AtomicUsize = AtomicUsize::new(0);
    async fn greet(mut stream: TcpStream, _: SocketAddr, _permit: OwnedSemaphorePermit) {
        MAX.fetch_max(OPEN.fetch_add(1, Ordering::Relaxed) + 1, Ordering::Relaxed);
        stream.write_all(b"x").await.unwrap();
        // Wait for the client to disconnect.
        let _end = stream.read_u8().await;
        OPEN.fetch_sub(1, Ordering::Relaxed);
    }
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, stop) = (listener.local_addr().unwrap(), CancellationToken::new());
    let permits = Arc::new(Semaphore::new(PERMITS));
    let run_clients = async {
        let mut clients = Vec::new();
        for _ in 0..PERMITS * 5 {
            clients.push(TcpStream::connect(address).await.unwrap());
        }
        for mut client in clients {
            client.read_u8().await.unwrap();
        }
        stop.cancel();
    };
    within(join(accept(listener, &permits, &stop, greet), run_clients)).await;
    assert!((1..=PERMITS).contains(&MAX.load(Ordering::Relaxed)), "{MAX:?} were served at once");
}

#[tokio::test]
async fn an_upgraded_connection_keeps_its_permit() {
    let permits = Arc::new(Semaphore::new(1));
    let (mut client, server) = duplex(4096);
    let server = PermitStream::new(server, permits.clone().try_acquire_owned().unwrap());
    let (give, mut upgrades) = mpsc::unbounded_channel();
    let response = move |mut request: Request<Body>| {
        give.send(hyper::upgrade::on(&mut request)).unwrap();
        let response = Response::builder().status(StatusCode::SWITCHING_PROTOCOLS).header(CONNECTION, "upgrade").header(UPGRADE, "any");
        async { response.body(Body::empty()).unwrap() }
    };
    client.write_all(b"GET / HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: any\r\n\r\n").await.unwrap();
    within(serve_http(server, CancellationToken::new(), response)).await.unwrap();
    let upgraded = within(upgrades.recv()).await.unwrap().await.unwrap();
    assert_eq!(permits.available_permits(), 0);
    drop(upgraded);
    assert_eq!(permits.available_permits(), 1);
}

#[tokio::test]
async fn a_request_that_triggers_goaway_still_gets_its_response() {
    for chance in [0.0, 1.0] {
        let api = TestApi::with(|config| config.goaway_chance = chance).await;
        let ((client, server), stop) = (duplex(1 << 16), CancellationToken::new());
        tokio::spawn(serve_api(api.server.clone(), server, SocketAddr::from(([127, 0, 0, 1], 1)), None, stop.clone()));
        let (mut sender, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(client)).await.unwrap();
        tokio::spawn(connection);
        let mut responses = 0;
        while responses < 20 && sender.send_request(Request::get("http://a/livez").body(Body::empty()).unwrap()).await.is_ok() {
            responses += 1;
        }
        assert!(responses > 0 && (responses == 20) == (chance == 0.0) && !stop.is_cancelled(), "{responses} responses at {chance}");
        api.stop().await;
    }
}

#[tokio::test]
async fn a_watch_survives_goaway() {
    let api = TestApi::with(|config| config.goaway_chance = 1.0).await;
    let ((client, server), admin) = (duplex(1 << 16), admin(SystemTime::now() + LONG));
    tokio::spawn(serve_api(api.server.clone(), server, SocketAddr::from(([127, 0, 0, 1], 1)), Some(admin), CancellationToken::new()));
    let (mut sender, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(client)).await.unwrap();
    tokio::spawn(connection);
    let mut get = |path: &str| sender.send_request(Request::get(format!("http://a{path}")).body(Body::empty()).unwrap());
    let mut watch = get("/api/v1/namespaces?watch=1&fieldSelector=metadata.name=late").await.unwrap().into_body();
    within(async { while get("/livez").await.is_ok() {} }).await;
    api.create("/api/v1/namespaces", &serde_json::json!({"metadata": {"name": "late"}})).await;
    let event = within(http_body_util::BodyExt::frame(&mut watch)).await.unwrap().unwrap().into_data().unwrap();
    assert!(event.starts_with(br#"{"type":"ADDED""#), "{event:?}");
    api.stop().await;
}

#[tokio::test]
async fn an_expired_certificate_ends_its_connection() {
    let api = TestApi::start().await;
    let ((mut client, server), expired) = (duplex(1 << 16), admin(SystemTime::now() - LONG));
    tokio::spawn(serve_api(api.server.clone(), server, SocketAddr::from(([127, 0, 0, 1], 1)), Some(expired), CancellationToken::new()));
    client.write_all(b"GET /api/v1/namespaces HTTP/1.1\r\nhost: a\r\n\r\n").await.unwrap();
    let mut response = String::new();
    within(client.read_to_string(&mut response)).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 401"), "{response}");
    api.stop().await;
}

#[tokio::test]
async fn pongs_do_not_pile_up_for_a_client_that_does_not_read() {
    let (api, (mut client, ours)) = (TestApi::start().await, duplex(64 << 10));
    let user = Some(admin(SystemTime::now() + IDLE_TIMEOUT));
    let handshake = "GET /api/v1/secrets?watch=1 HTTP/1.1\r\nconnection: upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\nsec-websocket-key: a\r\n\r\n";
    client.write_all(handshake.as_bytes()).await.unwrap();
    within(serve_api(api.server.clone(), ours, ([127, 0, 0, 1], 1).into(), user, CancellationToken::new())).await;
    // RFC 6455, section 5.2: the largest ping and a close frame, both with a zero mask.
    let (ping, close) = ([&[0x89, 0x80 | 125][..], &[0; 4 + 125]].concat(), [0x88, 0x80, 0, 0, 0, 0]);
    within(client.write_all(&[&ping.repeat(3 * MAX_UNSENT_BYTES / ping.len())[..], &close].concat())).await.unwrap();
    let kept = within(client.read_to_end(&mut Vec::new())).await.unwrap();
    assert!((MAX_UNSENT_BYTES / 2..2 * MAX_UNSENT_BYTES).contains(&kept), "{kept}");
    api.stop().await;
}
