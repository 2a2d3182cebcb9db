//! The write pipeline that every create, update, patch and apply goes through.
//!
//! The verb decodes and prunes the object. `mutate` defaults it, records field ownership and runs mutating admission. Only then does the
//! server set what it owns, such as the UID, the generation and a new object's status, so admission cannot forge those. `validate` allocates,
//! validates and runs validating admission. The object is converted to the storage version, and written in one transaction with its quota
//! charges. Until that conversion, objects are in the resource's internal version.

pub(crate) mod attempts;
pub(crate) mod checks;
pub(crate) mod field_validation;
mod managed_fields;
mod pod_certificate;

use super::admission::{Admission, complete_unstored};
use super::options::WriteParameters;
use crate::admission::check_param_access;
use crate::allocator::{HeldAllocations, ServiceAllocator, ServiceWrite};
use crate::auth::Authorization;
use crate::blocking;
use crate::context::RequestContext;
use crate::handlers::Target;
use crate::handlers::custom::crd;
use crate::handlers::warnings::{AFTER_ADMISSION, dedup_owner_references};
use crate::object_meta;
use crate::storage::Storage;
use attempts::CopyPerAttempt;
use checks::{changes_only_ownership, check_admitted, check_identity, invalid, is_unchanged};
use futures::future::BoxFuture;
use serde_json::Value;
use std::sync::Arc;
use tokio::sync::Mutex;
use tricorn_admission::AdmissionAttributes;
use tricorn_meta::Status;
use tricorn_registry::{Object, UpdateAction, WriteOptions};

/// How many generated names are tried before a conflict is returned.
const MAX_NAME_ATTEMPTS: usize = 8;

/// What the pipeline does with an object's `managedFields`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ManagedFields {
    /// Record the writer's ownership.
    Record,
    /// The caller has recorded it already.
    Recorded,
    /// Drop them, because the object is too large for the store with them.
    Drop,
}

/// One write: its request, its target and its options.
#[derive(Clone, Copy)]
pub(crate) struct Write<'a> {
    pub context: &'a RequestContext,
    pub target: Target<'a>,
    pub parameters: &'a WriteParameters,
    pub managed_fields: ManagedFields,
    /// Set for a write to the `scale` subresource, where admission sees only the Scale that this derives from an object. The caller runs
    /// the mutating phase.
    pub to_scale: Option<&'a (dyn Fn(&Value) -> Value + Sync)>,
}

impl<'a> Write<'a> {
    /// A write whose field ownership the pipeline records.
    pub(crate) fn new(context: &'a RequestContext, target: Target<'a>, parameters: &'a WriteParameters) -> Self {
        Self { context, target, parameters, managed_fields: ManagedFields::Record, to_scale: None }
    }

    /// Whether to retry without `managedFields`, which can be larger than the rest of the object. An apply depends on them, so it is not
    /// retried.
    fn may_drop_managed_fields(&self, err: &Status) -> bool {
        self.managed_fields == ManagedFields::Record && err.code() == 413
    }

    pub(crate) fn options(&self) -> WriteOptions {
        self.context.write_options(self.parameters.dry_run)
    }
}

/// Calls `create` with names generated from `base` until one is free.
async fn with_generated_name<T, F>(base: &str, value: Value, mut create: impl FnMut(Value) -> F) -> Result<T, Status>
where
    F: Future<Output = Result<T, Status>>,
{
    let (copies, mut attempts) = (CopyPerAttempt::new(value)?, 0);
    loop {
        attempts += 1;
        let mut value = copies.take()?;
        if let Some(metadata) = object_meta::metadata(&mut value) {
            metadata.insert("name".to_owned(), object_meta::generated_name(base).into());
        }
        match create(value).await {
            Err(err) if err.is_already_exists() && attempts < MAX_NAME_ATTEMPTS => {}
            result => return result,
        }
    }
}

/// Writes objects on behalf of requests and of the server's own controllers.
pub(crate) struct WritePipeline {
    pub storage: Arc<Storage>,
    pub authorization: Arc<Authorization>,
    pub admission: Admission,
    pub allocator: Arc<ServiceAllocator>,
}

impl WritePipeline {
    pub(crate) fn new(
        storage: Arc<Storage>,
        authorization: Arc<Authorization>,
        admission: Admission,
        allocator: Arc<ServiceAllocator>,
    ) -> Self {
        Self { admission, storage, authorization, allocator }
    }

    /// Creates an object. `value` is in the internal version, has been pruned and has passed [`checks::complete_from_url`].
    pub(crate) async fn create_object(&self, write: Write<'_>, mut value: Value) -> Result<Arc<Object>, Status> {
        let had_version = object_meta::text(&value, "resourceVersion").parse::<u64>().is_ok_and(|version| version != 0);
        object_meta::wipe(&mut value);
        let name = object_meta::text(&value, "name").to_owned();
        let mut value = self.mutate(Write { target: Target { name: &name, ..write.target }, ..write }, None, value).await?;
        check_admitted(write.target, None, &mut value)?;
        write.target.handler.warn_early(write.context, &value);
        object_meta::create(&mut value, object_meta::now());
        let base =
            if object_meta::text(&value, "name").is_empty() { object_meta::text(&value, "generateName").to_owned() } else { String::new() };
        if base.is_empty() {
            // As upstream, a LimitRange without a name is named after its UID.
            if write.target.handler.is("", "limitranges") && object_meta::text(&value, "name").is_empty() {
                value["metadata"]["name"] = value["metadata"]["uid"].clone();
            }
            return self.create_named(write, value, had_version).await;
        }
        with_generated_name(&base, value, |named| self.create_named(write, named, had_version)).await
    }

    /// If the client sent a `resourceVersion`, the object is refused only after validation and admission, whose errors come first upstream.
    fn create_named<'a>(&'a self, write: Write<'a>, mut value: Value, had_version: bool) -> BoxFuture<'a, Result<Arc<Object>, Status>> {
        Box::pin(async move {
            let handler = write.target.handler;
            handler.prepare_for_create(&mut value);
            handler.set_transition_times(&mut value, &Value::Null, "", object_meta::now());
            if handler.is("certificates.k8s.io", "certificatesigningrequests") {
                object_meta::requester(&mut value, &write.context.user);
            }
            let name = object_meta::text(&value, "name").to_owned();
            let is_generated = !object_meta::text(&value, "generateName").is_empty();
            let write = Write { target: Target { name: &name, ..write.target }, ..write };
            let mut held = HeldAllocations::default();
            let created = async {
                let finished = match self.validate(write, None, value, &mut held).await {
                    Ok(_) if had_version => Err(Status::bad_request("resourceVersion should not be set on objects to be created")),
                    finished => finished,
                };
                let mut request = self.allocator.release_on_error(finished, &mut held).await?;
                request.object = Some(handler.internal_to_storage(request.object.take().unwrap_or_default()).await?);
                let mut write = write;
                loop {
                    match self.store_new(write, &request).await {
                        Err(err) if write.may_drop_managed_fields(&err) => {
                            write.managed_fields = ManagedFields::Drop;
                            request.object.iter_mut().for_each(drop_managed_fields);
                        }
                        created => return created,
                    }
                }
            }
            .await;
            match created {
                Err(err) => {
                    self.allocator.release(&held, &err).await;
                    Err(self.explain_conflict(write.target, is_generated, err).await)
                }
                created => created,
            }
        })
    }

    /// Writes a new object with its quota charges, conditional on the namespace, quotas and CRD that it was admitted against.
    async fn store_new(&self, write: Write<'_>, request: &AdmissionAttributes<'_>) -> Result<Arc<Object>, Status> {
        let Target { handler, namespace, name, .. } = write.target;
        let extra_ops =
            || async move { crd::guard_create(&self.storage.registry, write.target, self.admission.charge(request).await?).await };
        self.storage
            .registry
            .create_with_extra_ops(&handler.stored, namespace, name, request.new_object(), write.options(), extra_ops)
            .await
    }

    /// The first stages of every write: defaulting, field ownership and mutating admission. What admission adds has no owner.
    fn mutate<'a>(&'a self, write: Write<'a>, old: Option<&'a Arc<Value>>, mut new: Value) -> BoxFuture<'a, Result<Value, Status>> {
        Box::pin(async move {
            let Write { context, target, parameters, .. } = write;
            if !old.is_some_and(|old| changes_only_ownership(write, old, &new)) {
                target.handler.default(&mut new);
            }
            target.handler.translate_input(&mut new, target.subresource, old.is_none());
            if !context.is_patch() {
                dedup_owner_references(context, &mut new, "");
            }
            self.record_managed_fields(write, old.map(Arc::as_ref), &mut new).await;
            if write.to_scale.is_some() {
                return Ok(new);
            }
            let mut request = Admission::write_request(context, target, parameters, old.cloned(), new);
            self.admission.mutate(context, target.handler, &mut request).await?;
            let mut new = request.object.unwrap_or_default();
            dedup_owner_references(context, &mut new, AFTER_ADMISSION);
            Ok(new)
        })
    }

    async fn record_managed_fields(&self, write: Write<'_>, old: Option<&Value>, new: &mut Value) {
        match write.managed_fields {
            ManagedFields::Record if write.target.handler.has_conversion_webhook() => {
                Box::pin(self.track_through_webhook(write.target, old, new, write.parameters)).await;
            }
            ManagedFields::Record => self.track_managed_fields(write.target, old, new, write.parameters),
            ManagedFields::Recorded => {}
            ManagedFields::Drop => drop_managed_fields(new),
        }
    }

    /// Adds detail to an `AlreadyExists` error: whether a retry would generate another name, and whether the existing object is being
    /// deleted.
    async fn explain_conflict(&self, target: Target<'_>, is_generated: bool, mut err: Status) -> Status {
        let handler = target.handler;
        if !err.is_already_exists() {
            return err;
        }
        if is_generated {
            err = Status::generate_name_conflict(&handler.group, &handler.plural, target.name);
        }
        match self.storage.registry.read(&handler.stored, target.namespace, target.name).await {
            Ok(object) if object_meta::is_terminating(object.value()) => err.with_message_prefix("object is being deleted: "),
            _ => err,
        }
    }

    /// The last stages of every write: allocation, validation and validating admission. The result holds the admitted object.
    async fn validate<'a>(
        &self,
        write: Write<'a>,
        old: Option<&Arc<Value>>,
        mut new: Value,
        held: &mut HeldAllocations,
    ) -> Result<AdmissionAttributes<'a>, Status> {
        let Write { context, target, parameters, .. } = write;
        let Target { handler, subresource, .. } = target;
        let stored = old.map(Arc::as_ref);
        self.admission.check_escalation(context, target, stored, &new).await?;
        self.allocator.allocate(ServiceWrite { target, options: write.options() }, stored, &mut new, held).await?;
        handler.normalize(&mut new);

        let validate = || match old {
            None => handler.validate_create(&new),
            Some(old) => handler.validate_update(&new, old, subresource),
        };
        let mut errors = handler.run_validation(validate).await;
        handler.check_rules(context, &new, stored, &mut errors).await;
        errors.extend(self.admission.check_admin_access(target, stored, &new).await?);
        errors.extend(self.authorization.check_claim_status(context, stored, &new).await?);
        if errors.is_empty() {
            errors.extend(pod_certificate::check_status(write, &self.admission, stored, &new).await);
            errors.extend(check_param_access(&self.storage, &self.admission, &context.user, target, stored, &new).await);
        }
        if !errors.is_empty() {
            return Err(invalid(target, errors));
        }
        handler.warn(context, subresource, &new, stored);

        let mut request = Admission::write_request(context, target, parameters, old.cloned(), new);
        if let Some(to_scale) = write.to_scale {
            let (old, new) = (Arc::new(to_scale(request.old_object())), to_scale(request.new_object()));
            let mut of_scale = Admission::write_request(context, Target { subresource: "scale", ..target }, parameters, Some(old), new);
            complete_unstored(&mut of_scale);
            Box::pin(self.admission.validate(context, handler, &mut of_scale)).await?;
        } else {
            self.admission.validate(context, handler, &mut request).await?;
        }
        Ok(request)
    }

    /// Updates an object. `make` turns the current object into the new one, or returns `None` for no change. Both are in the internal
    /// version.
    ///
    /// After a conflict, `make` is called again, and allocations of earlier attempts are reused. If the update deletes the object by
    /// removing its last finalizer, the result is the object as updated.
    pub(crate) async fn update_object<M, F>(&self, mut write: Write<'_>, make: M) -> Result<Arc<Object>, Status>
    where
        M: Fn(Arc<Value>) -> F + Send + Sync,
        F: Future<Output = Result<Option<Value>, Status>> + Send,
    {
        loop {
            match self.try_update(write, &make).await {
                Err(err) if write.may_drop_managed_fields(&err) => write.managed_fields = ManagedFields::Drop,
                updated => return updated,
            }
        }
    }

    async fn try_update<M, F>(&self, write: Write<'_>, make: &M) -> Result<Arc<Object>, Status>
    where
        M: Fn(Arc<Value>) -> F + Send + Sync,
        F: Future<Output = Result<Option<Value>, Status>> + Send,
    {
        let target = write.target;
        // Attempts are sequential. The lock only lets the closure mutate this state.
        let attempt = &Mutex::new(UpdateState::default());
        let change = |old: Arc<Object>| {
            let bytes = old.body().len();
            let changing = Box::pin(async move {
                let mut attempt = attempt.lock().await;
                attempt.last = None;
                let before = target.handler.stored_to_internal(&old).await?;
                match make(before.clone()).await? {
                    Some(new) => {
                        let finished = self.finish_update(write, &old, &before, new, &mut attempt).await;
                        self.allocator.release_on_error(finished, &mut attempt.held).await
                    }
                    None => Ok(UpdateAction::Keep),
                }
            });
            blocking::poll_if_large(bytes, changing)
        };
        let updated =
            self.storage.registry.guaranteed_update(&target.handler.stored, target.namespace, target.name, write.options(), change).await;
        let mut attempt = attempt.lock().await;
        match &updated {
            // A dry run changed nothing, so the Service still uses its allocations.
            Ok(_) if write.parameters.dry_run => {}
            Ok(object) => self.allocator.release_unused(target, object, &attempt.held).await,
            Err(err) => self.allocator.release(&attempt.held, err).await,
        }
        let last = attempt.last.take();
        match last {
            Some(last) if updated.is_ok() => Object::unstored(last).map(Arc::new).map_err(Status::internal),
            _ => updated,
        }
    }

    /// Runs one update attempt from `old` to `new`, and returns the step for the store. `before` is `old` in the internal version.
    fn finish_update<'a>(
        &'a self,
        write: Write<'a>,
        old: &'a Arc<Object>,
        before: &'a Arc<Value>,
        new: Value,
        attempt: &'a mut UpdateState,
    ) -> BoxFuture<'a, Result<UpdateAction, Status>> {
        Box::pin(async move {
            let (target, handler) = (write.target, write.target.handler);
            check_identity(write, old, &new)?;
            let mut new = self.mutate(write, Some(before), new).await?;
            check_admitted(target, Some(old), &mut new)?;
            object_meta::update(&mut new, before, target.subresource);
            handler.prepare_for_update(&mut new, before, target.subresource);
            handler.set_transition_times(&mut new, before, target.subresource, object_meta::now());
            let mut request = self.validate(write, Some(before), new, &mut attempt.held).await?;
            if object_meta::is_terminating(before) && object_meta::is_removable(request.new_object()) {
                let step = self.allocator.delete_step(target, old).await?;
                if matches!(step, UpdateAction::Delete) {
                    attempt.last = request.object.take().map(|last| object_meta::versioned(last, old.revision()));
                }
                return Ok(step);
            }
            request.object = Some(handler.internal_to_storage(request.object.take().unwrap_or_default()).await?);
            if is_unchanged(old.value(), request.new_object()) {
                return Ok(UpdateAction::Keep);
            }
            let charged = self.admission.charge(&request).await?;
            Ok(UpdateAction::PutWithExtraOps(request.object.take().unwrap_or_default(), charged))
        })
    }
}

/// State that the attempts of one update share.
#[derive(Default)]
struct UpdateState {
    held: HeldAllocations,
    /// The updated object, if the update deletes it.
    last: Option<Value>,
}

fn drop_managed_fields(value: &mut Value) {
    if let Some(metadata) = object_meta::metadata(value) {
        metadata.shift_remove("managedFields");
    }
}

#[cfg(test)]
mod tests;
