//! Authentication by certificate, by JWT and from another client library, and requests that crash older etcd releases.

use crate::support::calls::{every_call, methods_not_failing_with};
use crate::support::{Clients, TestPki, TestServer, within};
use crate::watches::watch_request;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Identity};
use tricorn_etcd_api::TokenMode;
use tricorn_proto::etcdserverpb::auth_client::AuthClient;
use tricorn_proto::etcdserverpb::kv_client::KvClient;
use tricorn_proto::etcdserverpb::*;
use tricorn_proto::v3lockpb::LockRequest;
use tricorn_proto::v3lockpb::lock_client::LockClient;
use tricorn_store::Store;

/// Adds the users `root` and `alice`, whose passwords are their names, and enables authentication.
pub async fn enable_auth(store: &Store) {
    let user = |name: &str| AuthUserAddRequest { name: name.into(), password: name.into(), ..AuthUserAddRequest::default() };
    store.user_add(user("root")).await.unwrap();
    store.user_add(user("alice")).await.unwrap();
    store.user_grant_role(AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() }).await.unwrap();
    store.auth_enable(AuthEnableRequest {}).await.unwrap();
}

fn get(key: &'static str) -> RangeRequest {
    RangeRequest { key: key.into(), ..RangeRequest::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_identifies_a_user_and_a_token_takes_precedence() {
    let pki = TestPki::new();
    for client_cert_auth in [true, false] {
        let ours = TestServer::start(|config| {
            config.tls = Some(pki.required());
            config.client_cert_auth = client_cert_auth;
        })
        .await;
        enable_auth(&ours.store).await;
        // The certificate is root's.
        let tls = ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(pki.authority.certificate_pem()))
            .identity(Identity::from_pem(&pki.client.certificate_pem, &pki.client.key_pem));
        let endpoint = Channel::from_shared(format!("https://{}", ours.address)).unwrap().tls_config(tls).unwrap();
        let channel = within(endpoint.connect()).await.unwrap();
        let mut kv = KvClient::new(channel.clone());
        let response = within(kv.range(get("k"))).await.map_err(|status| status.code());
        assert_eq!(response.map(drop), if client_cert_auth { Ok(()) } else { Err(Code::InvalidArgument) });
        // A request forwarded by a gateway carries the gateway's certificate, which must be ignored.
        let mut forwarded = tonic::Request::new(get("k"));
        forwarded.metadata_mut().insert("grpcgateway-accept", "*/*".parse().unwrap());
        assert_eq!(within(kv.range(forwarded)).await.unwrap_err().code(), Code::InvalidArgument);
        let log_in = AuthenticateRequest { name: "alice".into(), password: "alice".into() };
        let token = within(AuthClient::new(channel).authenticate(log_in)).await.unwrap().into_inner().token;
        for name in ["token", "authorization"] {
            let mut request = tonic::Request::new(get("k"));
            request.metadata_mut().insert(name, token.parse().unwrap());
            assert_eq!(within(kv.range(request)).await.unwrap_err().code(), Code::PermissionDenied, "alice has no permissions");
        }
        ours.stop().await;
    }
}

/// A watch is denied inside its stream, which `auth_parity` covers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_few_calls_need_no_permission() {
    let ours = TestServer::start(|_| {}).await;
    let mut clients = ours.clients().await;
    ours.store.lease_grant(LeaseGrantRequest { id: 1, ttl: 600 }).await.unwrap();
    ours.store.put(PutRequest { key: "k".into(), lease: 1, ..PutRequest::default() }, None).await.unwrap();
    enable_auth(&ours.store).await;
    let actual = every_call(ours.address, None).await;
    assert_eq!(methods_not_failing_with(&actual, "etcdserver: user name is empty"), ["Authenticate", "Watch"], "{actual:#?}");
    let token = log_in(&mut clients, "alice").await;
    let actual = every_call(ours.address, Some(&token)).await;
    let open = ["Authenticate", "LeaseGrant", "MemberList", "Status", "Watch"];
    assert_eq!(methods_not_failing_with(&actual, "etcdserver: permission denied"), open, "{actual:#?}");
    ours.stop().await;
}

/// A server that issues JWTs.
async fn start_with_jwt() -> TestServer {
    let dir = tempfile::tempdir().unwrap();
    let secret = dir.path().join("secret");
    std::fs::write(&secret, "a secret that all members share").unwrap();
    let mode = TokenMode::parse(&format!("jwt,sign-method=HS256,priv-key={},ttl=5m", secret.display())).unwrap();
    TestServer::start(|config| config.tokens = mode).await
}

pub fn with_token<T>(token: &str, message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert("token", token.parse().unwrap());
    request
}

/// Enables authentication and returns a token for root.
async fn enable_auth_as_root(ours: &TestServer) -> String {
    let mut clients = ours.clients().await;
    enable_auth(&ours.store).await;
    log_in(&mut clients, "root").await
}

/// Returns a token for one of the users that [`enable_auth`] adds.
pub async fn log_in(clients: &mut Clients, name: &str) -> String {
    within(clients.auth.authenticate(AuthenticateRequest { name: name.into(), password: name.into() })).await.unwrap().into_inner().token
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_keeps_a_jwt_that_was_sent_before_auth_was_enabled() {
    let (issuer, verifier) = (start_with_jwt().await, start_with_jwt().await);
    let token = enable_auth_as_root(&issuer).await;
    let (sender, receiver) = tokio::sync::mpsc::channel(1);
    let mut actual =
        within(verifier.clients().await.watch.watch(with_token(&token, ReceiverStream::new(receiver)))).await.unwrap().into_inner();
    enable_auth(&verifier.store).await;
    sender.send(watch_request("k", 0)).await.unwrap();
    assert_eq!(
        within(actual.message()).await.unwrap().map(|response| (response.created, response.cancel_reason)),
        Some((true, String::new()))
    );
    drop((sender, actual));
    tokio::join!(issuer.stop(), verifier.stop());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cancelled_lock_waiter_leaves_the_queue_even_with_a_stale_token() {
    let ours = start_with_jwt().await;
    let token = enable_auth_as_root(&ours).await;
    let locks = LockClient::new(Channel::from_shared(format!("http://{}", ours.address)).unwrap().connect().await.unwrap());
    let in_queue = async |keys| {
        let all = RangeRequest { range_end: "l0".into(), ..get("l/") };
        while ours.store.range(all.clone()).await.unwrap().count != keys {
            tokio::task::yield_now().await;
        }
    };
    let mut calls = Vec::new();
    // The last call gets a lease granted by the server.
    for (lease, keys) in [(1, 1), (2, 2), (0, 3)] {
        ours.store.lease_grant(LeaseGrantRequest { id: lease, ttl: 600 }).await.unwrap();
        let (mut locks, request) = (locks.clone(), with_token(&token, LockRequest { name: "l".into(), lease }));
        calls.push(tokio::spawn(async move { locks.lock(request).await }));
        within(in_queue(keys)).await;
    }
    ours.store.role_add(AuthRoleAddRequest { name: "new".into() }).await.unwrap();
    calls[1..].iter().for_each(tokio::task::JoinHandle::abort);
    within(in_queue(1)).await;
    ours.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jwts_are_verified_and_go_stale_with_the_auth_revision() {
    let ours = start_with_jwt().await;
    let mut clients = ours.clients().await;
    enable_auth(&ours.store).await;
    let log_in = AuthenticateRequest { name: "root".into(), password: "root".into() };
    let token = within(clients.auth.authenticate(log_in.clone())).await.unwrap().into_inner().token;
    assert_eq!(token.split('.').count(), 3);
    let request = |token: &str| with_token(token, get("k"));
    within(clients.kv.range(request(&token))).await.unwrap();
    let wrong = within(clients.kv.range(request("a.b.c"))).await.unwrap_err();
    assert_eq!((wrong.code(), wrong.message()), (Code::Unauthenticated, "etcdserver: invalid auth token"));
    let mut actual =
        within(clients.watch.watch(with_token("a.b.c", futures::stream::iter([watch_request("k", 0)])))).await.unwrap().into_inner();
    assert!(within(actual.message()).await.unwrap().unwrap().cancel_reason.ends_with("invalid auth token"));
    drop(actual);
    ours.store.role_add(AuthRoleAddRequest { name: "new".into() }).await.unwrap();
    let old = within(clients.kv.range(request(&token))).await.unwrap_err();
    assert_eq!((old.code(), old.message()), (Code::InvalidArgument, "etcdserver: revision of auth store is old"));
    let token = within(clients.auth.authenticate(log_in)).await.unwrap().into_inner().token;
    within(clients.kv.range(request(&token))).await.unwrap();
    ours.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_client_library_logs_in() {
    let ours = TestServer::start(|_| {}).await;
    let endpoint = format!("http://{}", ours.address);
    let mut before = etcd_client::Client::connect([&endpoint], None).await.unwrap();
    before.user_add("root", "r", None).await.unwrap();
    before.user_grant_role("root", "root").await.unwrap();
    before.auth_enable().await.unwrap();
    assert!(before.put("k", "v", None).await.is_err());
    let options = etcd_client::ConnectOptions::new().with_user("root", "r");
    let mut client = etcd_client::Client::connect([&endpoint], Some(options)).await.unwrap();
    client.put("k", "v", None).await.unwrap();
    assert_eq!(client.get("k", None).await.unwrap().count(), 1);
    client.auth_disable().await.unwrap();
    before.put("k", "v", None).await.unwrap();
    ours.stop().await;
}

async fn post(ours: &TestServer, path: &str, token: Option<&str>, body: &str) -> String {
    let mut stream = TcpStream::connect(ours.address).await.unwrap();
    let token = token.map(|token| format!("Authorization: {token}\r\n")).unwrap_or_default();
    let head = format!("POST {path} HTTP/1.1\r\nHost: t\r\nConnection: close\r\n{token}Content-Length: {}\r\n\r\n", body.len());
    stream.write_all((head + body).as_bytes()).await.unwrap();
    let mut text = String::new();
    within(stream.read_to_string(&mut text)).await.unwrap();
    text
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_and_the_gateway_enforce_permissions() {
    let ours = TestServer::start(|_| {}).await;
    let mut clients = ours.clients().await;
    enable_auth(&ours.store).await;
    let mut locks = LockClient::new(Channel::from_shared(format!("http://{}", ours.address)).unwrap().connect().await.unwrap());
    let mut tokens = Vec::new();
    for name in ["root", "alice"] {
        let log_in = AuthenticateRequest { name: name.into(), password: name.into() };
        tokens.push(within(clients.auth.authenticate(log_in)).await.unwrap().into_inner().token);
    }
    let mut lock = async |token: Option<&str>| {
        let mut request = tonic::Request::new(LockRequest { name: "l".into(), lease: 0 });
        if let Some(token) = token {
            request.metadata_mut().insert("token", token.parse().unwrap());
        }
        within(locks.lock(request)).await.map(drop).map_err(|status| status.message().to_owned())
    };
    assert_eq!(lock(None).await, Err("etcdserver: user name is empty".into()));
    assert_eq!(lock(Some(&tokens[1])).await, Err("etcdserver: permission denied".into()));
    assert_eq!(lock(Some(&tokens[0])).await, Ok(()));

    let body = r#"{"key":"aw=="}"#;
    assert!(post(&ours, "/v3/kv/range", None, body).await.contains("etcdserver: user name is empty"));
    assert!(post(&ours, "/v3/kv/range", Some(&tokens[1]), body).await.contains("etcdserver: permission denied"));
    let response = post(&ours, "/v3/auth/authenticate", None, r#"{"name":"root","password":"root"}"#).await;
    let token = response.split("\"token\":\"").nth(1).and_then(|rest| rest.split('"').next()).expect(&response);
    assert!(post(&ours, "/v3/kv/range", Some(token), body).await.starts_with("HTTP/1.1 200"));
    ours.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_auth_requests_get_errors() {
    let ours = TestServer::start(|_| {}).await;
    let mut clients = ours.clients().await;
    let none = within(clients.auth.role_grant_permission(AuthRoleGrantPermissionRequest::default())).await.unwrap_err();
    assert_eq!((none.code(), none.message()), (Code::InvalidArgument, "etcdserver: permission not given"));
    let long = AuthUserAddRequest { name: "a".into(), password: "x".repeat(73), ..AuthUserAddRequest::default() };
    let long = within(clients.auth.user_add(long)).await.unwrap_err();
    assert_eq!((long.code(), long.message()), (Code::Unknown, "bcrypt: password length exceeds 72 bytes"));
    let status = within(clients.auth.auth_status(AuthStatusRequest {})).await.unwrap().into_inner();
    assert_eq!((status.enabled, status.auth_revision), (false, 1));
    enable_auth(&ours.store).await;
    // This token names a Raft index that will never be reached.
    let mut request = tonic::Request::new(get("k"));
    request.metadata_mut().insert("token", "18446744073709551615.18446744073709551615".parse().unwrap());
    assert_eq!(within(clients.kv.range(request)).await.unwrap_err().code(), Code::Unauthenticated);
    assert_eq!(within(clients.auth.auth_status(AuthStatusRequest {})).await.unwrap_err().code(), Code::InvalidArgument);
    ours.stop().await;
}
