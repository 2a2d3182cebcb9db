//! The way of an object into the store: decode, prune, default, stamp, admit, validate, write. Every verb that writes goes through here.

mod owners;
mod reading;

pub(crate) use reading::{cannot_be_handled, complain, prune, read, strictly, unknown_field, unmarshal_errors};

use crate::allocate::Held;
use crate::context::Context;
use crate::endpoint::Endpoint;
use crate::heavy;
use crate::options::WriteParameters;
use crate::server::Server;
use crate::stamp;
use crate::warnings::{AFTER_ADMISSION, single_owners};
use futures::future::BoxFuture;
use serde_json::Value;
use std::sync::Arc;
use tokio::sync::Mutex;
use tricorn_admission::{Operation, Request};
use tricorn_meta::json::equal;
use tricorn_meta::{FieldError, FieldPath, GroupVersionKind, Status};
use tricorn_registry::{Object, Step, WriteOptions};

/// A generated name that is taken is replaced this often.
const NAME_ATTEMPTS: usize = 8;

/// What is written where.
#[derive(Clone, Copy)]
pub(crate) struct Target<'a> {
    pub endpoint: &'a Endpoint,
    pub subresource: &'a str,
    pub namespace: &'a str,
    pub name: &'a str,
}

impl<'a> Target<'a> {
    pub(crate) fn new(endpoint: &'a Endpoint, context: &'a Context) -> Self {
        let info = &context.info;
        let namespace = if endpoint.namespaced { info.namespace.as_str() } else { "" };
        Self { endpoint, subresource: &info.subresource, namespace, name: &info.name }
    }

    /// The namespace as admission sees it.
    fn admission_namespace(&self) -> &'a str {
        if self.endpoint.is("", "namespaces") { self.name } else { self.namespace }
    }
}

/// What becomes of the managed fields of an object that is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Owners {
    /// Who writes is written down.
    Record,
    /// That has been done.
    Recorded,
    /// They go: the store has no room for the object with them.
    Forget,
}

/// A write: who makes it, of what, and how.
#[derive(Clone, Copy)]
pub(crate) struct Write<'a> {
    pub context: &'a Context,
    pub target: Target<'a>,
    pub parameters: &'a WriteParameters,
    pub owners: Owners,
}

impl<'a> Write<'a> {
    /// A write whose fields are still to be recorded.
    pub(crate) fn new(context: &'a Context, target: Target<'a>, parameters: &'a WriteParameters) -> Self {
        Self { context, target, parameters, owners: Owners::Record }
    }

    /// Whether a write that was refused may be made without the managed fields, which can take more room than the rest. Who applies counts on them.
    fn may_forget_owners(&self, refusal: &Status) -> bool {
        self.owners == Owners::Record && refusal.code() == 413
    }

    pub(crate) fn options(&self) -> WriteOptions {
        self.context.write_options(self.parameters.dry_run)
    }
}

/// Refuses a whole object that does not say its own name, though the path does.
pub(crate) fn check_named(target: Target<'_>, value: &Value) -> Result<(), Status> {
    if !stamp::text(value, "name").is_empty() {
        return Ok(());
    }
    Err(Status::bad_request(format!("the name of the object ({} based on URL) was undeterminable: name must be provided", target.name)))
}

/// Refuses a change that does not say which version it was made for, where its kind wants that.
pub(crate) fn check_versioned(Target { endpoint, name, .. }: Target<'_>, value: &Value) -> Result<(), Status> {
    if endpoint.allows_unconditional_update() || !matches!(stamp::text(value, "resourceVersion"), "" | "0") {
        return Ok(());
    }
    let error = FieldError::invalid(&FieldPath::new("metadata.resourceVersion"), 0, "must be specified for an update");
    // Upstream names the resource here, where other refusals of this sort name the kind.
    Err(Status::invalid(&endpoint.group, &endpoint.plural, name, vec![error]))
}

/// Refuses what says that it belongs in another namespace than that of the path.
pub(crate) fn check_namespace(target: Target<'_>, value: &Value) -> Result<(), Status> {
    let namespace = stamp::text(value, "namespace");
    if namespace.is_empty() || namespace == target.namespace || !target.endpoint.namespaced {
        return Ok(());
    }
    Err(Status::bad_request("the namespace of the provided object does not match the namespace sent on the request"))
}

/// The refusal of an object of a custom kind that does not say so. Only built-in ones may leave that to the path.
fn of_another_kind(target: Target<'_>, value: &Value, said: &str) -> Status {
    let kind = &target.endpoint.kind;
    if said.is_empty() {
        return Status::bad_request(format!("the object provided is unrecognized (must be of type {kind}): Object 'Kind' is missing"));
    }
    let error = FieldError::invalid(&FieldPath::new("kind"), said, format!("must be {kind}"));
    Status::invalid(&target.endpoint.group, said, stamp::text(value, "name"), vec![error])
}

/// Checks type and place of what a client sent, and writes them in where they are missing. Its numbers are written as they will be stored.
pub(crate) fn settle(target: Target<'_>, value: &mut Value) -> Result<(), Status> {
    let endpoint = target.endpoint;
    if !endpoint.is_builtin() {
        tricorn_schema::normalize_custom(value);
        // Its metadata have the type of everybody's, in which `name:` in YAML is an empty text.
        for field in ["labels", "annotations"] {
            let map = value.get_mut("metadata").and_then(|metadata| metadata.get_mut(field)?.as_object_mut());
            let texts = map.into_iter().flat_map(|map| map.values_mut());
            texts.filter(|text| text.is_null()).for_each(|text| *text = "".into());
        }
    }
    let sent = GroupVersionKind::of(value);
    let expected = endpoint.gvk();
    if let Some(field) = ["apiVersion", "kind"].into_iter().find(|field| !matches!(value[field], Value::Null | Value::String(_))) {
        return Err(cannot_be_handled(&expected.kind, &expected.version, &format!("{field} must be a string")));
    }
    if !endpoint.is_builtin() && sent.kind != expected.kind {
        return Err(of_another_kind(target, value, &sent.kind));
    }
    if !sent.kind.is_empty() && sent.kind != expected.kind {
        return Err(Status::bad_request(format!(
            "{} in version {:?} cannot be handled as a {}: no kind {:?} is registered here",
            sent.kind,
            sent.api_version(),
            expected.kind,
            sent.kind
        )));
    }
    if !sent.version.is_empty() && sent.api_version() != expected.api_version() {
        let (sent, expected) = (sent.api_version(), expected.api_version());
        return Err(Status::bad_request(format!(
            "the API version in the data ({sent}) does not match the expected API version ({expected})"
        )));
    }
    if let Some(object) = value.as_object_mut() {
        object.insert("apiVersion".to_owned(), expected.api_version().into());
        object.insert("kind".to_owned(), expected.kind.into());
    }
    check_namespace(target, value)?;
    let Some(metadata) = stamp::metadata(value) else {
        return Err(Status::bad_request("metadata must be an object"));
    };
    if endpoint.namespaced {
        metadata.insert("namespace".to_owned(), target.namespace.into());
    } else {
        metadata.shift_remove("namespace");
    }
    if !target.name.is_empty() {
        match metadata.get("name").and_then(Value::as_str).unwrap_or_default() {
            "" => {
                metadata.insert("name".to_owned(), target.name.into());
            }
            name if name == target.name => {}
            name => {
                let message = format!("the name of the object ({name}) does not match the name on the URL ({})", target.name);
                return Err(Status::bad_request(message));
            }
        }
    }
    Ok(())
}

/// Has `create` make the object under names that begin with `base`, until one is not taken.
async fn under_a_free_name<T, F>(base: &str, value: &Value, mut create: impl FnMut(Value) -> F) -> Result<T, Status>
where
    F: Future<Output = Result<T, Status>>,
{
    let mut attempts = 0;
    loop {
        attempts += 1;
        let mut value = value.clone();
        if let Some(metadata) = stamp::metadata(&mut value) {
            metadata.insert("name".to_owned(), stamp::generated_name(base).into());
        }
        match create(value).await {
            Err(refusal) if refusal.is_already_exists() && attempts < NAME_ATTEMPTS => {}
            result => return result,
        }
    }
}

impl Server {
    /// Stores a new object. `value` has been settled and pruned.
    pub(crate) async fn create_object(&self, write: Write<'_>, mut value: Value) -> Result<Arc<Object>, Status> {
        if stamp::text(&value, "resourceVersion").parse::<u64>().is_ok_and(|version| version != 0) {
            return Err(Status::bad_request("resourceVersion should not be set on objects to be created"));
        }
        stamp::create(&mut value, stamp::now());
        let base = if stamp::text(&value, "name").is_empty() { stamp::text(&value, "generateName").to_owned() } else { String::new() };
        if base.is_empty() {
            // Nobody refers to these by their names.
            if write.target.endpoint.is("", "limitranges") && stamp::text(&value, "name").is_empty() {
                value["metadata"]["name"] = value["metadata"]["uid"].clone();
            }
            return self.create_named(write, value).await;
        }
        under_a_free_name(&base, &value, |named| self.create_named(write, named)).await
    }

    fn create_named<'a>(&'a self, write: Write<'a>, mut value: Value) -> BoxFuture<'a, Result<Arc<Object>, Status>> {
        Box::pin(async move {
            let endpoint = write.target.endpoint;
            // Some of what is filled in is made of the name.
            endpoint.default(&mut value);
            endpoint.warn_early(write.context, &value);
            if !write.context.is_patch() {
                single_owners(write.context, &mut value, "");
            }
            self.prepare(write, None, &mut value);
            endpoint.date(&mut value, &Value::Null, "", stamp::now());
            if endpoint.is("certificates.k8s.io", "certificatesigningrequests") {
                stamp::requester(&mut value, &write.context.user);
            }
            let name = stamp::text(&value, "name").to_owned();
            let is_generated = !stamp::text(&value, "generateName").is_empty();
            let write = Write { target: Target { name: &name, ..write.target }, ..write };
            let mut held = Held::default();
            let created = async {
                let finished = self.finish_create(write, value, &mut held).await;
                let mut request = self.give_up_unless(finished, &mut held).await?;
                let mut write = write;
                loop {
                    match self.store_new(write, &request).await {
                        Err(refusal) if write.may_forget_owners(&refusal) => {
                            write.owners = Owners::Forget;
                            request.object.iter_mut().for_each(forget_owners);
                        }
                        made => return made,
                    }
                }
            }
            .await;
            match created {
                Err(refusal) => {
                    self.release(&held, &refusal).await;
                    Err(self.explained(write.target, is_generated, refusal).await)
                }
                made => made,
            }
        })
    }

    /// Writes a new object down, with what depends on it, if all that it was made of is still so.
    async fn store_new(&self, write: Write<'_>, request: &Request<'_>) -> Result<Arc<Object>, Status> {
        let Target { endpoint, namespace, name, .. } = write.target;
        let beside = || async move { self.hold_definition(write.target, self.charge(request).await?).await };
        self.registry.create_beside(&endpoint.stored, namespace, name, request.new_object(), write.options(), beside).await
    }

    /// Has the kind of an object prepare it, and writes down whose its fields are then. What is only filled in is nobody's.
    fn prepare(&self, write: Write<'_>, old: Option<&Value>, new: &mut Value) {
        let (endpoint, subresource) = (write.target.endpoint, write.target.subresource);
        let only_fills_in = endpoint.only_fills_in(subresource, old.is_none());
        if only_fills_in {
            self.record_owners(write, old, new);
        }
        match old {
            None => endpoint.prepare_for_create(new),
            Some(old) => endpoint.prepare_for_update(new, old, subresource),
        }
        if !only_fills_in {
            self.record_owners(write, old, new);
        }
    }

    fn record_owners(&self, write: Write<'_>, old: Option<&Value>, new: &mut Value) {
        match write.owners {
            Owners::Record => self.track(write.target, old, new, write.parameters),
            Owners::Recorded => {}
            Owners::Forget => forget_owners(new),
        }
    }

    /// The refusal of a new object. Where its name is taken, the client is told if another attempt would make another name, and if this one will be free
    /// soon.
    async fn explained(&self, target: Target<'_>, is_generated: bool, mut refusal: Status) -> Status {
        let endpoint = target.endpoint;
        if !refusal.is_already_exists() {
            return refusal;
        }
        if is_generated {
            refusal = Status::generate_name_conflict(&endpoint.group, &endpoint.plural, target.name);
        }
        match self.registry.read(&endpoint.stored, target.namespace, target.name).await {
            Ok(object) if stamp::is_terminating(object.value()) => refusal.preceded_by("object is being deleted: "),
            _ => refusal,
        }
    }

    /// The second half of every creation: the request with what is to be stored.
    async fn finish_create<'a>(&self, write: Write<'a>, value: Value, held: &mut Held) -> Result<Request<'a>, Status> {
        let Write { context, target, parameters, .. } = write;
        let endpoint = target.endpoint;
        let mut request = self.admission_request(context, target, Operation::Create, parameters.dry_run);
        request.object = Some(value);
        self.admission.mutate(&mut request, &self.admission_objects()).await?;
        let mut value = request.object.take().unwrap_or_default();
        endpoint.settle_admitted(&mut value, None, target.subresource);
        single_owners(context, &mut value, AFTER_ADMISSION);
        self.check_rules(context, target, None, &value).await?;
        self.allocate(write, None, &mut value, held).await?;
        endpoint.normalize(&mut value);
        let mut errors = endpoint.in_turn(|| endpoint.validate_create(&value)).await;
        errors.extend(self.out_of_place(target, None, &value).await?);
        if !errors.is_empty() {
            return Err(invalid(target, errors));
        }
        endpoint.warn(context, target.subresource, &value, None);
        request.object = Some(value);
        self.validate_admission(context, &mut request).await?;
        request.object.iter_mut().for_each(|new| endpoint.prune_for_storage(new));
        Ok(request)
    }

    /// Changes an object: `make` turns the current one into the new one, or leaves it with `None`. It is asked again when somebody else was faster. Nothing
    /// is refused because of what an earlier attempt of this same request has allocated. The answer to a change with which the object goes is what the
    /// change made of it.
    pub(crate) async fn update_object<M>(&self, mut write: Write<'_>, make: M) -> Result<Arc<Object>, Status>
    where
        M: Fn(&Object) -> Result<Option<Value>, Status> + Send + Sync,
    {
        loop {
            match self.try_update(write, &make).await {
                Err(refusal) if write.may_forget_owners(&refusal) => write.owners = Owners::Forget,
                updated => return updated,
            }
        }
    }

    async fn try_update<M>(&self, write: Write<'_>, make: &M) -> Result<Arc<Object>, Status>
    where
        M: Fn(&Object) -> Result<Option<Value>, Status> + Send + Sync,
    {
        let target = write.target;
        // Attempts come one after the other; the lock only carries what is held from one to the next.
        let attempt = &Mutex::new(Attempt::default());
        let change = |old: Arc<Object>| {
            let bytes = old.body().len();
            let changing = Box::pin(async move {
                let mut attempt = attempt.lock().await;
                attempt.last = None;
                match make(&old)? {
                    Some(new) => {
                        let finished = self.finish_update(write, &old, new, &mut attempt).await;
                        self.give_up_unless(finished, &mut attempt.held).await
                    }
                    None => Ok(Step::Keep),
                }
            });
            heavy::on(bytes, changing)
        };
        let updated = self.registry.update(&target.endpoint.stored, target.namespace, target.name, write.options(), change).await;
        let mut attempt = attempt.lock().await;
        match &updated {
            // A dry run has changed nothing: what the Service used, it still uses.
            Ok(_) if write.parameters.dry_run => {}
            Ok(object) => self.settle(target, object, &attempt.held).await,
            Err(refusal) => self.release(&attempt.held, refusal).await,
        }
        let last = attempt.last.take();
        match last {
            Some(last) if updated.is_ok() => Object::unstored(last).map(Arc::new).map_err(Status::internal),
            _ => updated,
        }
    }

    /// What is to be done to turn `old` into `new`: the second half of every update and patch.
    fn finish_update<'a>(
        &'a self,
        write: Write<'a>,
        old: &'a Arc<Object>,
        mut new: Value,
        attempt: &'a mut Attempt,
    ) -> BoxFuture<'a, Result<Step, Status>> {
        Box::pin(async move {
            let Write { context, target, parameters, .. } = write;
            let endpoint = target.endpoint;
            check_identity(write, old, &new)?;
            stamp::update(&mut new, old.value(), target.subresource);
            endpoint.default(&mut new);
            if !context.is_patch() {
                single_owners(context, &mut new, "");
            }
            let before = endpoint.as_read(old.value());
            self.prepare(write, Some(&before), &mut new);
            // What the server writes down itself is nobody's.
            endpoint.date(&mut new, old.value(), target.subresource, stamp::now());
            let mut request = self.admission_request(context, target, Operation::Update, parameters.dry_run);
            request.object = Some(new);
            request.old_object = Some(old.shared());
            self.admission.mutate(&mut request, &self.admission_objects()).await?;
            let mut new = request.object.take().unwrap_or_default();
            endpoint.settle_admitted(&mut new, Some(old.value()), target.subresource);
            single_owners(context, &mut new, AFTER_ADMISSION);
            self.check_rules(context, target, Some(old.value()), &new).await?;
            self.allocate(write, Some(old.value()), &mut new, &mut attempt.held).await?;
            endpoint.normalize(&mut new);
            let mut errors = endpoint.in_turn(|| endpoint.validate_update(&new, &before, target.subresource)).await;
            errors.extend(self.out_of_place(target, Some(old.value()), &new).await?);
            if !errors.is_empty() {
                return Err(invalid(target, errors));
            }
            endpoint.warn(context, target.subresource, &new, Some(old.value()));
            request.object = Some(new);
            self.validate_admission(context, &mut request).await?;
            request.object.iter_mut().for_each(|new| endpoint.prune_for_storage(new));
            let new = request.new_object();
            if stamp::is_terminating(old.value()) && stamp::may_vanish(new) {
                let step = self.end(target, old).await?;
                if matches!(step, Step::Delete) {
                    attempt.last = request.object.take().map(|last| stamp::versioned(last, old.revision()));
                }
                return Ok(step);
            }
            if same(old.value(), new) {
                return Ok(Step::Keep);
            }
            let charged = self.charge(&request).await?;
            Ok(Step::PutBeside(request.object.take().unwrap_or_default(), charged))
        })
    }

    /// Asks the validating plugins, and passes on what all plugins have to say to the client and to the audit log.
    pub(crate) async fn validate_admission(&self, context: &Context, request: &mut Request<'_>) -> Result<(), Status> {
        let verdict = self.admission.validate(request, &self.admission_objects()).await;
        context.note(|record| request.annotations.iter().for_each(|(key, value)| record.annotate(key, value)));
        verdict.inspect(|()| request.warnings.drain(..).for_each(|text| context.warn(text)))
    }

    pub(crate) fn admission_request<'a>(
        &self,
        context: &'a Context,
        target: Target<'a>,
        operation: Operation,
        dry_run: bool,
    ) -> Request<'a> {
        let endpoint = target.endpoint;
        let mut request =
            Request::new(operation, endpoint.gvk(), endpoint.gvr(), target.admission_namespace(), target.name, context.user.as_ref());
        request.subresource = target.subresource;
        request.dry_run = dry_run;
        request
    }
}

/// What the attempts of one request to change an object leave to the next, and to its end.
#[derive(Default)]
struct Attempt {
    held: Held,
    /// The object as the change made it, if it goes with that.
    last: Option<Value>,
}

/// The refusal of an object with these errors.
fn invalid(target: Target<'_>, errors: Vec<FieldError>) -> Status {
    Status::invalid(target.endpoint.stored_group(), &target.endpoint.kind, target.name, errors)
}

fn forget_owners(value: &mut Value) {
    if let Some(metadata) = stamp::metadata(value) {
        metadata.shift_remove("managedFields");
    }
}

/// The refusal of what was meant for an object with another `what`. These are the words of upstream's store: logs are searched for them.
pub(crate) fn not_as_meant(target: Target<'_>, what: &str, wanted: &str, there: &str) -> Status {
    let Target { endpoint, namespace, name, .. } = target;
    let why = format!(
        "StorageError: invalid object, Code: 4, Key: {}, ResourceVersion: 0, AdditionalErrorMsg: Precondition failed: {what} in precondition: {wanted}, \
         {what} in object meta: {there}",
        endpoint.stored.key(namespace, name)
    );
    Status::conflict(&endpoint.group, &endpoint.plural, name, why)
}

/// Refuses an update that was made for another object, or for an older state of it.
fn check_identity(write: Write<'_>, old: &Object, new: &Value) -> Result<(), Status> {
    let endpoint = write.target.endpoint;
    let (name, uid, version) = (old.name(), stamp::text(new, "uid"), stamp::text(new, "resourceVersion"));
    let is_of_another = !uid.is_empty() && uid != old.uid();
    if is_of_another && !write.context.is_patch() {
        return Err(not_as_meant(write.target, "UID", uid, old.uid()));
    }
    if !version.is_empty() && version != "0" && version != old.revision().to_string() {
        return Err(Status::modified(&endpoint.group, &endpoint.plural, name));
    }
    if is_of_another {
        // Controllers patch with the uid of the object that they know, and take this for its end.
        let error = FieldError::invalid(&FieldPath::new("metadata.uid"), uid, "field is immutable");
        return Err(invalid(write.target, vec![error]));
    }
    Ok(())
}

/// Whether a write would change nothing but its own time.
fn same(old: &Value, new: &Value) -> bool {
    let (Some(old), Some(new)) = (old.as_object(), new.as_object()) else { return false };
    if old.len() != new.len() {
        return false;
    }
    // Metadata come first in an object, and the status last: most writes differ sooner from that end.
    new.iter().rev().all(|(field, value)| match (field.as_str(), old.get(field)) {
        ("metadata", Some(before)) => same_metadata(before, value),
        (_, before) => before.is_some_and(|before| equal(before, value)),
    })
}

fn same_metadata(old: &Value, new: &Value) -> bool {
    let (Some(old), Some(new)) = (old.as_object(), new.as_object()) else { return false };
    let relevant = |field: &&String| field.as_str() != "resourceVersion";
    if old.keys().filter(relevant).count() != new.keys().filter(relevant).count() {
        return false;
    }
    new.iter().filter(|(field, _)| field.as_str() != "resourceVersion").all(|(field, value)| match old.get(field) {
        Some(before) if field == "managedFields" => equal(before, value) || same_but_for_times(before, value),
        before => before == Some(value),
    })
}

/// Of managed fields.
fn same_but_for_times(old: &Value, new: &Value) -> bool {
    let (Some(old), Some(new)) = (old.as_array(), new.as_array()) else { return false };
    let has = |one: &Value, other: &Value| other.as_object().into_iter().flatten().all(|(key, value)| key == "time" || one[key] == *value);
    old.len() == new.len() && old.iter().zip(new).all(|(old, new)| has(old, new) && has(new, old))
}

#[cfg(test)]
mod tests;
