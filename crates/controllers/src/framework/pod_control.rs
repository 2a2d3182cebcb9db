//! What every controller of pods works with, and how it makes and removes them.

use std::sync::Arc;

use futures::future::join_all;
use k8s_openapi::api::core::v1::{ObjectReference, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::core::{ApiResource, DynamicObject, GroupVersionKind, Status};
use kube::{Api, ResourceExt};
use tricorn_client::{Context as _, Deletion, EventKind, Key, Kind, Objects, Recorder, RequestError, Shared};

use crate::framework::context::Context;
use crate::framework::expectations::Expectations;
use crate::framework::owners::{Claim, adoption_patch, claim, controller_reference, release_patch};
use crate::framework::parallelize::slow_start;
use crate::framework::pods;

/// What one controller works with.
pub(crate) struct Hands {
    pub(crate) objects: Objects,
    pub(crate) recorder: Recorder,
    pub(crate) pods: Shared<Pod>,
    pub(crate) expectations: Expectations,
}

impl Hands {
    /// Those of the controller called `name`.
    pub(crate) fn new(context: &Context, name: &str) -> Self {
        Self {
            objects: context.objects(name),
            recorder: context.recorder.named(name),
            pods: context.informers.of(),
            expectations: Expectations::default(),
        }
    }

    /// Makes `count` pods for `owner`, each as `pod` says by its place among them, and removes those that are `doomed`. Events tell of it
    /// `about` the owner.
    pub(crate) async fn carry_out(
        &self,
        owner: &Key,
        about: &ObjectReference,
        count: usize,
        pod: impl Fn(usize) -> Pod + Send + Sync,
        doomed: &[Arc<Pod>],
    ) -> Result<(), RequestError> {
        if count == 0 && doomed.is_empty() {
            return Ok(());
        }
        self.expectations.expect(owner, count, doomed, &self.pods);
        let made = self.make(owner, about, count, pod).await;
        self.remove(owner, about, doomed).await.and(made)
    }

    async fn make(
        &self,
        owner: &Key,
        about: &ObjectReference,
        count: usize,
        pod: impl Fn(usize) -> Pod + Send + Sync,
    ) -> Result<(), RequestError> {
        for batch in slow_start(count) {
            let done = batch.end;
            let requests = batch.map(|place| {
                let pod = pod(place);
                async move { self.objects.create(&pod).await }
            });
            let mut failure = None;
            for made in join_all(requests).await {
                match made {
                    Ok(pod) => {
                        let text = format!("Created pod: {}", pods::name(&pod));
                        self.recorder.event_about(about.clone(), EventKind::Normal, "SuccessfulCreate", text);
                    }
                    Err(error) => {
                        self.expectations.created(owner);
                        failure = Some(error);
                    }
                }
            }
            if let Some(error) = failure {
                (done..count).for_each(|_| self.expectations.created(owner));
                // Nothing new may come where all is to go.
                if error.is_namespace_terminating() {
                    return Ok(());
                }
                let text = format!("Error creating: {}", error.message());
                self.recorder.event_about(about.clone(), EventKind::Warning, "FailedCreate", text);
                return Err(error);
            }
        }
        Ok(())
    }

    async fn remove(&self, owner: &Key, about: &ObjectReference, doomed: &[Arc<Pod>]) -> Result<(), RequestError> {
        let requests = doomed.iter().map(|pod| async move {
            let deletion = Deletion::of_uid(pods::uid(pod));
            (pod, self.objects.delete::<Pod>(owner.namespace(), pods::name(pod), &deletion).await)
        });
        let mut failure = None;
        for (pod, done) in join_all(requests).await {
            let (kind, reason, text) = match &done {
                Ok(()) => (EventKind::Normal, "SuccessfulDelete", format!("Deleted pod: {}", pods::name(pod))),
                Err(error) => (EventKind::Warning, "FailedDelete", format!("Error deleting: {}", error.message())),
            };
            self.recorder.event_about(about.clone(), kind, reason, text);
            if done.is_err() {
                self.expectations.deleted(owner, pods::uid(pod));
            }
            failure = done.err().or(failure);
        }
        failure.map_or(Ok(()), Err)
    }
}

/// What `owner` controls among `all` once it has adopted what `matches` and is nobody's, and let go of what no longer does.
pub(crate) async fn claim_all<K: Kind, O: Kind>(
    objects: &Objects,
    all: &Shared<K>,
    owner: &O,
    matches: impl Fn(&K) -> bool,
) -> Result<Vec<Arc<K>>, RequestError> {
    let (reference, namespace) = (controller_reference(owner), owner.meta().namespace.as_deref());
    let mut owned = Vec::new();
    for one in all.controlled_by(&reference.uid).into_iter().chain(all.uncontrolled_in(namespace.unwrap_or_default())) {
        match claim(one.meta(), &reference.uid, owner.meta().deletion_timestamp.is_some(), matches(&one)) {
            Claim::Keep => owned.push(one),
            Claim::Adopt => {
                let patch = adoption(objects, one.meta(), &reference).await?;
                owned.push(Arc::new(objects.merge(namespace, &one.name_any(), patch).await?));
            }
            Claim::Release => drop(objects.merge::<K>(namespace, &one.name_any(), release_patch(one.meta(), &reference.uid)).await?),
            Claim::Ignore => {}
        }
    }
    Ok(owned)
}

/// The patch that makes `owner` the controller of an object. An owner that is deleted without its dependents has given them up, and a cache may not
/// know of it yet: so the server itself is asked first, and it is an error if the owner is going or gone.
pub(crate) async fn adoption(objects: &Objects, object: &ObjectMeta, owner: &OwnerReference) -> Result<serde_json::Value, RequestError> {
    let (group, version) = tricorn_meta::gvk::split_api_version(&owner.api_version);
    let resource = ApiResource::from_gvk(&GroupVersionKind::gvk(group, version, &owner.kind));
    let api: Api<DynamicObject> =
        Api::namespaced_with(objects.client().clone(), object.namespace.as_deref().unwrap_or_default(), &resource);
    let staying = api.get_metadata(&owner.name).await.and_then(|now| {
        let is_there = now.metadata.uid.as_ref() == Some(&owner.uid) && now.metadata.deletion_timestamp.is_none();
        is_there
            .then_some(())
            .ok_or_else(|| kube::Error::Api(Status::failure("it has just been deleted", "Conflict").with_code(409).boxed()))
    });
    staying.context("adopt for", || format!("{} {}", owner.kind, owner.name)).map(|()| adoption_patch(object, owner))
}
