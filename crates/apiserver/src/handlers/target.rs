//! The object that a request addresses.

use super::ResourceHandler;
use crate::context::RequestContext;

/// A resource, a subresource, a namespace and a name. Parts that do not apply are empty.
#[derive(Clone, Copy)]
pub(crate) struct Target<'a> {
    pub handler: &'a ResourceHandler,
    pub subresource: &'a str,
    pub namespace: &'a str,
    pub name: &'a str,
}

impl<'a> Target<'a> {
    pub(crate) fn new(handler: &'a ResourceHandler, context: &'a RequestContext) -> Self {
        let info = &context.info;
        let namespace = if handler.namespaced { info.namespace.as_str() } else { "" };
        Self { handler, subresource: &info.subresource, namespace, name: &info.name }
    }
}
