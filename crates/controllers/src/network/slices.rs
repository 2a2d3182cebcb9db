//! Writes EndpointSlices for the EndpointSlice controller and the mirroring controller.

mod plan;

use std::sync::Arc;

use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::ResourceExt;
use tricorn_client::{Deletion, Index, Key, Next, Objects, RequestError};

pub(super) use self::plan::Desired;
use self::plan::{MANAGED_BY, SERVICE_NAME};
use crate::framework::expectations::Expectations;
use crate::framework::own_writes::OwnWrites;
use crate::framework::pacer::Pacer;
use crate::framework::{Builder, Context};

/// Reconciles the slices whose `managed-by` label names one controller.
pub(super) struct SliceWriter {
    manager: &'static str,
    /// By `manager/namespace/service`.
    slices: Index<EndpointSlice>,
    expectations: Expectations,
    own_writes: OwnWrites<EndpointSlice>,
    pacer: Pacer,
    objects: Objects,
}

/// The manager of a slice, and its Service.
fn service_of(slice: &EndpointSlice) -> Option<(&String, Key)> {
    Some((slice.labels().get(MANAGED_BY)?, Key::new(slice.namespace()?, slice.labels().get(SERVICE_NAME)?)))
}

fn by_service(slice: &EndpointSlice) -> Vec<String> {
    Vec::from_iter(service_of(slice).map(|(manager, service)| format!("{manager}/{service}")))
}

impl SliceWriter {
    /// Indexes slices by Service, and makes `builder` queue the Service of each of `manager`'s slices that changes.
    pub(super) fn watch(builder: &mut Builder, context: &Context, manager: &'static str) -> Arc<Self> {
        let slices = builder.index(by_service);
        let (own_writes, pacer) = (OwnWrites::new(builder), builder.pacer());
        let this = Arc::new(Self { manager, slices, own_writes, pacer, expectations: Expectations::default(), objects: context.objects() });
        let own = this.clone();
        builder.on_change(this.slices.informer(), move |change, queue| {
            let managed = |slice: &EndpointSlice| service_of(slice).filter(|(of, _)| *of == manager).map(|(_, service)| service);
            if let Some(service) = managed(change.latest()) {
                own.expectations.observe(&service, change);
                queue.add(service);
            }
            if let Some(former) = change.old().and_then(|old| managed(old)) {
                queue.add(former);
            }
        });
        this
    }

    /// Drops the expectations of a Service.
    pub(super) fn forget(&self, service: &Key) {
        self.expectations.forget(service);
    }

    /// Creates, updates and deletes the slices of a Service. Deletions come last, so that no endpoint is missing in between.
    pub(super) async fn write(&self, service: &Key, desired: Desired) -> Result<Next, RequestError> {
        if let Some(left) = self.expectations.time_until_expiry(service) {
            return Ok(Next::After(left));
        }
        self.forget(service);
        let current = self.slices.get(&format!("{}/{service}", self.manager));
        if current.iter().any(|slice| self.own_writes.is_stale(slice)) {
            return Ok(Next::Done);
        }
        let plan = desired.plan(current);
        let writes = plan.create.len() + plan.update.len() + plan.delete.len();
        self.pacer.synced(service, desired.groups.values().map(Vec::len).sum(), writes > 0);
        if !plan.create.is_empty() || !plan.delete.is_empty() {
            self.expectations.expect(service, plan.create.len(), &plan.delete, self.slices.informer());
        }
        let mut failure = None;
        for slice in &plan.create {
            if let Err(error) = self.objects.create(slice).await {
                self.expectations.creation_observed(service);
                failure = Some(error).filter(|error| !error.is_namespace_terminating()).or(failure);
            }
        }
        for slice in &plan.update {
            failure = self.objects.update(slice).await.inspect(|written| self.own_writes.record(written)).err().or(failure);
        }
        for slice in &plan.delete {
            let uid = slice.uid().unwrap_or_default();
            if let Err(error) = self.objects.delete::<EndpointSlice>(service.namespace(), &slice.name_any(), &Deletion::of_uid(&uid)).await
            {
                self.expectations.deletion_observed(service, &uid);
                failure = Some(error);
            }
        }
        failure.map_or_else(|| Ok(self.expectations.time_until_expiry(service).map_or(Next::Done, Next::After)), Err)
    }
}
