//! etcd authentication: logging in and attaching tokens.

use super::client::REQUEST_TIMEOUT;
use super::{Client, Failure};
use tonic::Request;
use tonic::metadata::MetadataValue;
use tricorn_proto::etcdserverpb as pb;
use tricorn_proto::etcdserverpb::auth_client::AuthClient;

/// Attaches a token to a request. An empty token makes the request anonymous.
pub fn with_token<T>(message: T, token: &str) -> Request<T> {
    let mut request = Request::new(message);
    // The server never issues a token that is an invalid header value.
    if let Some(value) = MetadataValue::try_from(token).ok().filter(|_| !token.is_empty()) {
        request.metadata_mut().insert("token", value);
    }
    request
}

impl Client {
    /// Logs in and returns a token.
    pub async fn authenticate(&self, name: &str, password: &str) -> Result<String, Failure> {
        let channel = self.channel().await?;
        let request = pb::AuthenticateRequest { name: name.to_owned(), password: password.to_owned() };
        let reply = self.call(REQUEST_TIMEOUT, AuthClient::new(channel).authenticate(request)).await;
        // Logging in changes nothing.
        reply.map(|reply| reply.token).map_err(|failure| Failure::Definite(failure.to_string()))
    }
}
