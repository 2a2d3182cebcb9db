//! The gateway over WebSockets, beside the machine's etcd.

use futures::{SinkExt, StreamExt};
use serde_json::Value;
use tokio::net::TcpStream;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::{Error, Message};
use tokio_tungstenite::{WebSocketStream, client_async};
use tricorn_proto::etcdserverpb::{LeaseGrantRequest, PutRequest};

use crate::gateway::plain_lines;
use crate::support::{Clients, Ours, Theirs, within};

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

    async fn ask(&mut self, text: &str) -> String {
        self.0.send(Message::text(text)).await.unwrap();
        self.next().await.into_text().unwrap().as_str().to_owned()
    }

    async fn ends_with(&mut self, code: CloseCode) {
        let last = self.next().await;
        assert!(matches!(&last, Message::Close(Some(frame)) if frame.code == code), "{last:?}");
    }
}

async fn watches_end(ours: &Ours) {
    within(async {
        while ours.store.status().watchers > 0 {
            tokio::task::yield_now().await;
        }
    })
    .await;
}

async fn told_by(address: &str, mut clients: Clients) -> Vec<String> {
    let mut watch = Socket::open(address, "/watch", &[]).await.unwrap();
    let mut told = vec![watch.ask(WATCH).await];
    for bytes in [1, 300_000] {
        clients.kv.put(PutRequest { key: "k".into(), value: vec![b'v'; bytes].into(), ..PutRequest::default() }).await.unwrap();
        told.push(watch.next().await.into_text().unwrap().as_str().to_owned());
    }
    told.push(watch.ask(r#"{"cancel_request":{}}"#).await);
    clients.lease.lease_grant(LeaseGrantRequest { id: 7, ttl: 100 }).await.unwrap();
    let mut alive = Socket::open(address, "/lease/keepalive", &[]).await.unwrap();
    told.extend([alive.ask(r#"{"ID":7}"#).await, alive.ask(r#"{"ID":8}"#).await]);
    assert!(told.iter().all(|message| !message.contains('\n')));
    told.iter().map(|message| plain_lines(message)).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_are_told_as_by_etcd() {
    let Some(theirs) = Theirs::start().await else { return };
    let ours = Ours::start(|_| {}).await;
    let expected = told_by(theirs.endpoint.strip_prefix("http://").unwrap(), theirs.clients().await).await;
    assert!(told_by(&ours.address.to_string(), ours.clients().await).await == expected);
    // Both were dropped without a word.
    watches_end(&ours).await;
    ours.stop().await;
}

#[tokio::test]
async fn a_plain_call_is_one_message_each_way_however_long_its_answer() {
    let ours = Ours::start(|_| {}).await;
    for key in ["a", "b", "c", "d", "e", "f", "g"] {
        ours.store.put(PutRequest { key: key.into(), value: vec![0; 900_000].into(), ..PutRequest::default() }, None).await.unwrap();
    }
    let mut socket = Socket::open(&ours.address.to_string(), "/kv/range", &[]).await.unwrap();
    let found: Value = serde_json::from_str(&socket.ask(r#"{"key":"YQ==","range_end":"eg=="}"#).await).unwrap();
    assert_eq!(found["kvs"].as_array().unwrap().len(), 7);
    socket.ends_with(CloseCode::Normal).await;
    ours.stop().await;
}

#[tokio::test]
async fn who_closes_is_answered_and_its_watch_ends() {
    let ours = Ours::start(|_| {}).await;
    let mut socket = Socket::open(&ours.address.to_string(), "/watch", &[]).await.unwrap();
    socket.ask(WATCH).await;
    socket.0.send(Message::Ping("there?".into())).await.unwrap();
    assert_eq!(socket.next().await, Message::Pong("there?".into()));
    assert_eq!(ours.store.status().watchers, 1);
    socket.0.close(None).await.unwrap();
    assert!(socket.next().await.is_close());
    watches_end(&ours).await;
    ours.stop().await;
}

#[tokio::test]
async fn a_server_that_stops_says_so() {
    let ours = Ours::start(|_| {}).await;
    let open = async || Socket::open(&ours.address.to_string(), "/watch", &[]).await.unwrap();
    let (mut silent, mut watching) = (open().await, open().await);
    watching.ask(WATCH).await;
    ours.stop().await;
    silent.ends_with(CloseCode::Away).await;
    assert!(watching.next().await.to_text().unwrap().contains("etcdserver: server stopped"));
    watching.ends_with(CloseCode::Normal).await;
}

#[tokio::test]
async fn strangers_pages_long_messages_and_those_without_a_token_are_refused() {
    let ours = Ours::start(|_| {}).await;
    let address = ours.address.to_string();
    let refused = Socket::open(&address, "/watch", &[("origin", "https://evil.example")]).await.err().unwrap();
    assert!(matches!(&refused, Error::Http(answer) if answer.status() == 403), "{refused}");

    let mut socket = Socket::open(&address, "/watch", &[]).await.unwrap();
    socket.0.send(Message::text(" ".repeat((64 << 10) + 1))).await.unwrap();
    socket.ends_with(CloseCode::Size).await;

    crate::auth::guard(&ours.store).await;
    let ask = async |path, headers: &[_], text| Socket::open(&address, path, headers).await.unwrap().ask(text).await;
    let said = ask("/kv/range", &[], r#"{"key":"aw=="}"#).await;
    assert!(said.contains("user name is empty"), "{said}");
    let logged_in: Value = serde_json::from_str(&ask("/auth/authenticate", &[], r#"{"name":"root","password":"root"}"#).await).unwrap();
    let token = logged_in["token"].as_str().unwrap();
    for header in
        [("authorization", token), ("authorization", &format!("Bearer {token}")), ("sec-websocket-protocol", &format!("Bearer, {token}"))]
    {
        let said = Socket::open(&address, "/kv/range", &[header]).await.unwrap().ask(r#"{"key":"aw=="}"#).await;
        assert!(said.contains("revision"), "{said}");
    }
    ours.stop().await;
}
