//! The `create` verb.

use super::respond_with;
use crate::codec::decode::{self, Document};
use crate::context::RequestContext;
use crate::handlers::{ResourceHandler, Target};
use crate::http::HandlerResult;
use crate::rest::options::WriteParameters;
use crate::rest::pipeline::checks::complete_from_url;
use crate::rest::pipeline::field_validation::prune;
use crate::rest::pipeline::{Write, WritePipeline};
use http::StatusCode;

pub(crate) async fn serve(pipeline: &WritePipeline, context: &RequestContext, handler: &ResourceHandler, bytes: &[u8]) -> HandlerResult {
    let parameters = WriteParameters::parse(context)?;
    let Document { mut value, duplicates } = decode::document(context, bytes)?;
    let target = Target::new(handler, context);
    complete_from_url(target, &mut value)?;
    prune(context, handler, &parameters, &mut value, &duplicates)?;
    let value = handler.served_to_internal(value);
    let object = pipeline.create_object(Write::new(context, target, &parameters), value).await?;
    respond_with(context, handler, StatusCode::CREATED, object).await
}
