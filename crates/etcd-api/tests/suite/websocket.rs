//! The gateway over WebSockets, compared with the installed etcd.

use futures::{SinkExt, StreamExt};
use serde_json::Value;
use tokio::net::TcpStream;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::{Error, Message};
use tokio_tungstenite::{WebSocketStream, client_async};
use tricorn_proto::etcdserverpb::{LeaseGrantRequest, PutRequest};

use crate::gateway::normalized_lines;
use crate::support::{Clients, Etcd, TestServer, within};

const WATCH: &str = r#"{"create_request":{"key":"aw=="}}"#;

struct Socket(WebSocketStream<TcpStream>);

impl Socket {
    async fn open(address: &str, path: &str, headers: &[(&'static str, &str)]) -> Result<Self, Error> {
        let mut request = format!("ws://{address}/v3{path}").into_client_request().unwrap();
        request.headers_mut().extend(headers.iter().map(|(name, value)| (http::HeaderName::from_static(name), value.parse().unwrap())));
        Ok(Self(within(client_async(request, TcpStream::connect(address).await.unwrap())).await?.0))
    }

    async fn next(&mut self) -> Message {
        within(self.0.next()).await.unwrap().unwrap()
    }

    async fn call(&mut self, text: &str) -> String {
        self.0.send(Message::text(text)).await.unwrap();
        self.next().await.into_text().unwrap().as_str().to_owned()
    }

    async fn ends_with(&mut self, code: CloseCode) {
        let last = self.next().await;
        assert!(matches!(&last, Message::Close(Some(frame)) if frame.code == code), "{last:?}");
    }
}

async fn watches_end(ours: &TestServer) {
    within(async {
        while ours.store.status().watchers > 0 {
            tokio::task::yield_now().await;
        }
    })
    .await;
}

async fn transcript_of(address: &str, mut clients: Clients) -> Vec<String> {
    let mut watch = Socket::open(address, "/watch", &[]).await.unwrap();
    let mut actual = vec![watch.call(WATCH).await];
    for bytes in [1, 300_000] {
        clients.kv.put(PutRequest { key: "k".into(), value: vec![b'v'; bytes].into(), ..PutRequest::default() }).await.unwrap();
        actual.push(watch.next().await.into_text().unwrap().as_str().to_owned());
    }
    actual.push(watch.call(r#"{"cancel_request":{}}"#).await);
    clients.lease.lease_grant(LeaseGrantRequest { id: 7, ttl: 100 }).await.unwrap();
    let mut alive = Socket::open(address, "/lease/keepalive", &[]).await.unwrap();
    actual.extend([alive.call(r#"{"ID":7}"#).await, alive.call(r#"{"ID":8}"#).await]);
    assert!(actual.iter().all(|message| !message.contains('\n')));
    actual.iter().map(|message| normalized_lines(message)).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn websocket_streams_match_etcd() {
    let Some(etcd) = Etcd::start().await else { return };
    let ours = TestServer::start(|_| {}).await;
    let expected = transcript_of(etcd.endpoint.strip_prefix("http://").unwrap(), etcd.clients().await).await;
    assert!(transcript_of(&ours.address.to_string(), ours.clients().await).await == expected);
    // Both sockets were dropped without a close frame.
    watches_end(&ours).await;
    ours.stop().await;
}

#[tokio::test]
async fn a_unary_call_is_one_message_each_way_at_any_size() {
    let ours = TestServer::start(|_| {}).await;
    for key in ["a", "b", "c", "d", "e", "f", "g"] {
        ours.store.put(PutRequest { key: key.into(), value: vec![0; 900_000].into(), ..PutRequest::default() }, None).await.unwrap();
    }
    let mut socket = Socket::open(&ours.address.to_string(), "/kv/range", &[]).await.unwrap();
    let found: Value = serde_json::from_str(&socket.call(r#"{"key":"YQ==","range_end":"eg=="}"#).await).unwrap();
    assert_eq!(found["kvs"].as_array().unwrap().len(), 7);
    socket.ends_with(CloseCode::Normal).await;
    ours.stop().await;
}

#[tokio::test]
async fn a_close_frame_is_acknowledged_and_ends_the_watch() {
    let ours = TestServer::start(|_| {}).await;
    let mut socket = Socket::open(&ours.address.to_string(), "/watch", &[]).await.unwrap();
    socket.call(WATCH).await;
    socket.0.send(Message::Ping("there?".into())).await.unwrap();
    assert_eq!(socket.next().await, Message::Pong("there?".into()));
    assert_eq!(ours.store.status().watchers, 1);
    socket.0.close(None).await.unwrap();
    assert!(socket.next().await.is_close());
    watches_end(&ours).await;
    ours.stop().await;
}

#[tokio::test]
async fn shutdown_is_reported_to_open_sockets() {
    let ours = TestServer::start(|_| {}).await;
    let open = async || Socket::open(&ours.address.to_string(), "/watch", &[]).await.unwrap();
    let (mut silent, mut watching) = (open().await, open().await);
    watching.call(WATCH).await;
    ours.stop().await;
    silent.ends_with(CloseCode::Away).await;
    assert!(watching.next().await.to_text().unwrap().contains("etcdserver: server stopped"));
    watching.ends_with(CloseCode::Normal).await;
}

#[tokio::test]
async fn foreign_origins_oversized_messages_and_missing_tokens_are_rejected() {
    let ours = TestServer::start(|_| {}).await;
    let address = ours.address.to_string();
    let refused = Socket::open(&address, "/watch", &[("origin", "https://evil.example")]).await.err().unwrap();
    assert!(matches!(&refused, Error::Http(response) if response.status() == 403), "{refused}");

    let mut socket = Socket::open(&address, "/watch", &[]).await.unwrap();
    socket.0.send(Message::text(" ".repeat((64 << 10) + 1))).await.unwrap();
    socket.ends_with(CloseCode::Size).await;

    crate::auth::enable_auth(&ours.store).await;
    let call_once = async |path, headers: &[_], text| Socket::open(&address, path, headers).await.unwrap().call(text).await;
    let text = call_once("/kv/range", &[], r#"{"key":"aw=="}"#).await;
    assert!(text.contains("user name is empty"), "{text}");
    let logged_in: Value =
        serde_json::from_str(&call_once("/auth/authenticate", &[], r#"{"name":"root","password":"root"}"#).await).unwrap();
    let token = logged_in["token"].as_str().unwrap();
    for header in
        [("authorization", token), ("authorization", &format!("Bearer {token}")), ("sec-websocket-protocol", &format!("Bearer, {token}"))]
    {
        let text = Socket::open(&address, "/kv/range", &[header]).await.unwrap().call(r#"{"key":"aw=="}"#).await;
        assert!(text.contains("revision"), "{text}");
    }
    ours.stop().await;
}
