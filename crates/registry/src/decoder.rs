//! Decrypts and decodes the store's values into objects.

use crate::encryption::Encryption;
use crate::keys::StoredResource;
use crate::object::Object;
use std::sync::Arc;
use tricorn_meta::Status;
use tricorn_proto::mvccpb::KeyValue;

/// Decodes the stored values of one resource.
///
/// A value that cannot be decrypted is an error, because a client would take an object that is missing from a list for deleted. A value that is
/// not a JSON object is logged and skipped.
#[derive(Clone, Copy)]
pub(crate) struct Decoder<'a> {
    pub encryption: &'a Encryption,
    pub resource: &'a StoredResource,
}

impl Decoder<'_> {
    pub(crate) async fn decode(self, kv: &KeyValue) -> Result<Option<Arc<Object>>, Status> {
        let Ok(key) = str::from_utf8(&kv.key) else { return Ok(None) };
        let text = self.encryption.decrypt(self.resource, &kv.key, &kv.value).await?;
        let object = Object::decode(key.into(), &text, kv.mod_revision);
        let object = object.inspect_err(|error| tracing::error!(key, %error, "a stored value is not a JSON object; skipping it"));
        Ok(object.ok().map(Arc::new))
    }

    pub(crate) async fn decode_all(self, kvs: Vec<KeyValue>) -> Result<Vec<Arc<Object>>, Status> {
        let mut objects = Vec::with_capacity(kvs.len());
        for kv in kvs {
            // Yield to other tasks: decoding 100,000 objects takes about a second.
            tokio::task::consume_budget().await;
            objects.extend(self.decode(&kv).await?);
        }
        Ok(objects)
    }
}
