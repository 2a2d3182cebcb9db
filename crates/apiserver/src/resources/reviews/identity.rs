//! TokenReview and SelfSubjectReview.

use crate::auth::Authenticator;
use crate::context::RequestContext;
use serde_json::{Value, json};
use tricorn_meta::{Status, UserInfo};

/// Evaluates a TokenReview.
pub(super) async fn token(authenticator: &Authenticator, spec: &Value) -> Result<Value, Status> {
    let token = spec["token"]
        .as_str()
        .filter(|token| !token.is_empty())
        .ok_or_else(|| Status::bad_request("token is required for TokenReview in authentication"))?;
    let requested: Vec<String> =
        spec["audiences"].as_array().into_iter().flatten().filter_map(|one| one.as_str().map(str::to_owned)).collect();
    let audiences = if requested.is_empty() { vec![authenticator.issuer.clone()] } else { requested };
    Ok(match authenticator.authenticate_token(token, &audiences).await {
        Ok((user, audiences)) => json!({"authenticated": true, "user": info(&user), "audiences": audiences}),
        Err(err) if err.code() == 401 => json!({"authenticated": false, "user": {}, "error": err.message()}),
        Err(err) => return Err(err),
    })
}

/// Evaluates a SelfSubjectReview.
pub(super) fn own(context: &RequestContext) -> Value {
    json!({"userInfo": info(&context.user)})
}

fn info(user: &UserInfo) -> Value {
    serde_json::to_value(user).unwrap_or_default()
}
