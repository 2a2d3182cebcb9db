//! `/statusz` and `/flagz`.

use crate::codec::encode::{self, TypeMeta};
use crate::codec::media::Encoding;
use crate::codec::respond;
use crate::context::RequestContext;
use crate::discovery::version;
use crate::http::HandlerResult;
use http::StatusCode;
use http::header::ACCEPT;
use std::collections::BTreeMap;
use tricorn_meta::Status;
use tricorn_metrics::debug_pages::{Page, Rendered};

const PATHS: [&str; 6] = ["/flagz", "/healthz", "/livez", "/metrics", "/readyz", "/version"];
const ENCODINGS: [Encoding; 3] = [Encoding::Json, Encoding::Yaml, Encoding::Cbor];

pub(super) fn status(context: &RequestContext) -> HandlerResult {
    serve(context, Page::Status { version: &version::git_version(), paths: &PATHS })
}

pub(super) fn flags(context: &RequestContext, flags: &BTreeMap<String, String>) -> HandlerResult {
    serve(context, Page::Flags(flags))
}

fn serve(context: &RequestContext, page: Page<'_>) -> HandlerResult {
    let offered = ENCODINGS.map(Encoding::media);
    match page.render("apiserver", context.header(ACCEPT), &offered) {
        None => Err(Status::not_acceptable(&[&offered[..], &["text/plain"]].concat())),
        Some(Rendered::Text(text)) => Ok(respond::text(StatusCode::OK, text)),
        Some(Rendered::Object { media, object, warning }) => {
            warning.into_iter().for_each(|text| context.warn(text));
            let encoding = ENCODINGS.into_iter().find(|encoding| encoding.media() == media).unwrap_or(Encoding::Json);
            let body = encode::body(encoding, &TypeMeta::of(&object), &encode::value_item(encoding, &object)?);
            Ok(respond::bytes(context, StatusCode::OK, media, body))
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use crate::testing::TestApi;
    use http::Request;
    use serde_json::json;

    #[tokio::test]
    async fn the_pages_need_their_permission_and_come_in_every_form() {
        let api = TestApi::with(|config| config.flags = [("name".to_owned(), "s1".to_owned())].into()).await;
        for (path, kind, line) in [("/flagz", "Flagz", "\nname=s1\n"), ("/statusz", "Statusz", "\nEmulation version: 1.37\n")] {
            let get = async |accept: &str| {
                let (head, body) = api.as_eve(Request::get(path).header("accept", accept), "").await.into_parts();
                (head, axum::body::to_bytes(body, usize::MAX).await.unwrap())
            };
            assert_eq!(get("").await.0.status, 403);
            api.allow_eve(&json!([{"nonResourceURLs": [path], "verbs": ["get"]}]));
            assert!(String::from_utf8_lossy(&get("*/*").await.1).contains(line), "{path}");
            assert_eq!(get("application/json").await.0.status, 406);
            for media in ["application/json", "application/yaml", "application/cbor"] {
                let (head, body) = get(&format!("{media};g=config.k8s.io;v=v1alpha1;as={kind}")).await;
                let object = crate::read_object(media, &body).unwrap();
                assert_eq!((&object["kind"], &object["metadata"]["name"]), (&json!(kind), &json!("apiserver")));
                assert!(head.headers["content-type"] == media && head.headers.contains_key("warning"), "{head:?}");
            }
        }
        let (_, status) = api.get("/statusz", "application/json;g=config.k8s.io;v=v1beta1;as=Statusz").await;
        for path in status["paths"].as_array().unwrap() {
            assert_ne!(api.request(Request::get(path.as_str().unwrap()), "").await.status(), 404, "{path}");
        }
        api.stop().await;
    }
}
