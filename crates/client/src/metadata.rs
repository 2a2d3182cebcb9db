//! The metadata of an object of any kind, for controllers that watch all kinds.

use std::borrow::Cow;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference, Time};
use kube::api::ListParams;
use kube::core::{ApiResource, DynamicObject, DynamicResourceScope, ObjectList, Request};
use kube::{Client, Resource};
use serde::{Deserialize, Deserializer};

use crate::Key;
use crate::informer::Versions;

/// An object's identity, owners and deletion state. Labels, annotations and managed fields are most of its metadata, and are not read.
#[derive(Clone, Debug, Deserialize)]
pub struct PartialObjectMetadata {
    /// The fields that are kept; all others are empty.
    #[serde(deserialize_with = "trimmed")]
    pub metadata: ObjectMeta,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct TrimmedMetadata {
    namespace: Option<String>,
    name: Option<String>,
    uid: Option<String>,
    resource_version: Option<String>,
    deletion_timestamp: Option<Time>,
    finalizers: Option<Vec<String>>,
    owner_references: Option<Vec<OwnerReference>>,
}

fn trimmed<'de, D: Deserializer<'de>>(metadata: D) -> Result<ObjectMeta, D::Error> {
    let TrimmedMetadata { namespace, name, uid, resource_version, deletion_timestamp, finalizers, owner_references } =
        TrimmedMetadata::deserialize(metadata)?;
    Ok(ObjectMeta { namespace, name, uid, resource_version, deletion_timestamp, finalizers, owner_references, ..ObjectMeta::default() })
}

impl Resource for PartialObjectMetadata {
    type DynamicType = ApiResource;
    type Scope = DynamicResourceScope;

    fn kind(of: &ApiResource) -> Cow<'_, str> {
        DynamicObject::kind(of)
    }

    fn group(of: &ApiResource) -> Cow<'_, str> {
        DynamicObject::group(of)
    }

    fn version(of: &ApiResource) -> Cow<'_, str> {
        DynamicObject::version(of)
    }

    fn plural(of: &ApiResource) -> Cow<'_, str> {
        DynamicObject::plural(of)
    }

    fn metadata_api() -> bool {
        true
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

/// The resource version of each object that `request` lists; `None` if the list fails.
pub(crate) async fn list_versions(client: &Client, request: &Request, params: &ListParams) -> Option<Versions> {
    let list: ObjectList<PartialObjectMetadata> = client.request(request.list_metadata(params).ok()?).await.ok()?;
    Some(list.into_iter().map(|object| (Key::of(&object), object.metadata.resource_version)).collect())
}
