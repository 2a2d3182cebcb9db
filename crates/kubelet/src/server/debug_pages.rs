//! `/statusz` and `/flagz`.

use axum::extract::State;
use axum::response::{AppendHeaders, IntoResponse, Response};
use http::header::{ACCEPT, CONTENT_TYPE, WARNING};
use http::{HeaderMap, StatusCode};
use tricorn_metrics::debug_pages::{Page, Rendered};

use super::ServerState;
use super::error::HttpError;

const PATHS: [&str; 8] = ["/configz", "/flagz", "/healthz", "/logs", "/metrics", "/pods", "/runningpods", "/stats"];
const JSON: &str = "application/json";
const YAML: &str = "application/yaml";

pub(super) async fn status(State(state): State<ServerState>, headers: HeaderMap) -> Result<Response, HttpError> {
    serve(&headers, Page::Status { version: &state.context.config.version, paths: &PATHS })
}

pub(super) async fn flags(State(state): State<ServerState>, headers: HeaderMap) -> Result<Response, HttpError> {
    serve(&headers, Page::Flags(&state.context.config.flags))
}

fn serve(headers: &HeaderMap, page: Page<'_>) -> Result<Response, HttpError> {
    let accept = headers.get(ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    match page.render("kubelet", accept, &[JSON, YAML]) {
        None => {
            Err(HttpError(StatusCode::NOT_ACCEPTABLE, format!("only the following media types are accepted: {JSON}, {YAML}, text/plain")))
        }
        Some(Rendered::Text(text)) => Ok(text.into_response()),
        Some(Rendered::Object { media, object, warning }) => {
            let body = if media == YAML { serde_saphyr::to_string(&object) } else { Ok(object.to_string()) };
            let body = body.map_err(|error| HttpError(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?;
            let warning = AppendHeaders(warning.map(|text| (WARNING, format!("299 - {text:?}"))));
            Ok(([(CONTENT_TYPE, media)], warning, body).into_response())
        }
    }
}
