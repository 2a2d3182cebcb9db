//! The `get` verb.

use super::respond_with;
use crate::context::RequestContext;
use crate::handlers::ResourceHandler;
use crate::http::HandlerResult;
use crate::rest::options;
use http::StatusCode;
use tricorn_meta::Status;
use tricorn_registry::Registry;

pub(crate) async fn serve(registry: &Registry, context: &RequestContext, handler: &ResourceHandler) -> HandlerResult {
    if context.query.flag("export") {
        return Err(Status::bad_request("the export parameter, deprecated since v1.14, is no longer supported"));
    }
    let info = &context.info;
    let version = options::get_version(&context.query)?;
    let object = registry.get(&handler.stored, &info.namespace, &info.name, version).await?;
    respond_with(context, handler, StatusCode::OK, object).await
}
