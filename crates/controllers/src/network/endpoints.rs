//! Writes the Endpoints object of each Service with a selector, for clients that do not read EndpointSlices.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{EndpointAddress, EndpointPort, EndpointSubset, Endpoints, Service};
use kube::ResourceExt;
use tricorn_client::{Deletion, Informer, Key, Next, Objects, RequestError};

use super::backends::{Backend, Backends, Port, families, inherited_labels, is_headless, selector};
use super::trigger_time::{TriggerTimes, annotate};
use crate::framework::own_writes::OwnWrites;
use crate::framework::pacer::Pacer;
use crate::framework::{Builder, Context, ControllerError, pods};

const MAX_ADDRESSES: usize = 1000;
const MANAGED_BY: &str = "endpoints.kubernetes.io/managed-by";
/// The annotation on Endpoints that were truncated to [`MAX_ADDRESSES`].
const OVER_CAPACITY: &str = "endpoints.kubernetes.io/over-capacity";

struct Controller {
    services: Informer<Service>,
    endpoints: Informer<Endpoints>,
    backends: Backends,
    trigger_times: TriggerTimes,
    own_writes: OwnWrites<Endpoints>,
    pacer: Pacer,
    objects: Objects,
}

/// Runs the controller until shutdown.
pub(super) async fn run(context: Context) -> Result<(), ControllerError> {
    let mut builder = Builder::new(&context, "endpoint");
    let backends = Backends::watch(&mut builder);
    let this = Controller {
        services: builder.watches(),
        endpoints: builder.watches(),
        backends,
        trigger_times: TriggerTimes::default(),
        own_writes: OwnWrites::new(&mut builder),
        pacer: builder.pacer(),
        objects: context.objects(),
    };
    builder.reconcile(Arc::new(this), Controller::reconcile).await
}

impl Controller {
    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, RequestError> {
        let current = self.endpoints.get(&key);
        if current.as_ref().is_some_and(|current| self.own_writes.is_stale(current)) {
            return Ok(Next::Done);
        }
        let Some(service) = self.services.get(&key) else {
            self.trigger_times.forget(&key);
            // Endpoints that a user wrote stay. The Service is read again, since it may have been created just before its Endpoints.
            if let Some(uid) = current.filter(|current| current.labels().contains_key(MANAGED_BY)).and_then(|current| current.uid())
                && self.objects.get::<Service>(key.namespace(), &key.name).await?.is_none()
            {
                self.objects.delete::<Endpoints>(key.namespace(), &key.name, &Deletion::of_uid(uid)).await?;
            }
            return Ok(Next::Done);
        };
        if selector(&service).is_none() || service.metadata.deletion_timestamp.is_some() {
            return Ok(Next::Done);
        }
        // An Endpoints object lists only one IP family.
        let backends = families(&service).first().map_or_default(|primary| self.backends.of(&service, *primary));
        let trigger = self.trigger_times.observe(&service, backends.iter().map(|backend| backend.pod.as_ref()));
        let (pods, metadata) = (backends.len(), current.as_ref().map_or_default(|current| current.metadata.clone()));
        let mut desired = desired(Endpoints { metadata, subsets: None }, &service, backends);
        let is_right = current.as_deref() == Some(&desired);
        self.pacer.synced(&key, pods, !is_right);
        if is_right {
            return Ok(Next::Done);
        }
        annotate(&mut desired.metadata, trigger);
        let result = match current {
            Some(_) => self.objects.update(&desired).await.inspect(|written| self.own_writes.record(written)),
            None => self.objects.create(&desired).await,
        };
        match result {
            Err(error) if !error.is_already_exists() && !error.is_namespace_terminating() => Err(error),
            _ => Ok(Next::Done),
        }
    }
}

/// `endpoints` with the subsets, labels and annotations that the Service calls for.
fn desired(mut endpoints: Endpoints, service: &Service, mut backends: Vec<Backend>) -> Endpoints {
    backends.retain(|backend| (backend.ready || !pods::is_deleting(&backend.pod)) && (!backend.ports.is_empty() || is_headless(service)));
    // Truncation drops unready addresses first.
    backends.sort_by_key(|backend| !backend.ready);
    let mut subsets: BTreeMap<&[Port], EndpointSubset> = BTreeMap::new();
    for backend in backends.iter().take(MAX_ADDRESSES) {
        let ports = || (!backend.ports.is_empty()).then(|| backend.ports.iter().map(port).collect());
        let subset = subsets.entry(&backend.ports).or_insert_with(|| EndpointSubset { ports: ports(), ..EndpointSubset::default() });
        let addresses = if backend.ready { &mut subset.addresses } else { &mut subset.not_ready_addresses };
        addresses.get_or_insert_default().push(address(backend));
    }
    endpoints.subsets = (!subsets.is_empty()).then(|| subsets.into_values().collect());
    let meta = &mut endpoints.metadata;
    (meta.namespace, meta.name) = (service.namespace(), service.metadata.name.clone());
    meta.labels.insert(inherited_labels(service)).insert(MANAGED_BY.to_owned(), "endpoint-controller".to_owned());
    let mut annotations = meta.annotations.take().unwrap_or_default();
    annotations.remove(OVER_CAPACITY);
    annotations.extend((backends.len() > MAX_ADDRESSES).then(|| (OVER_CAPACITY.to_owned(), "truncated".to_owned())));
    meta.annotations = (!annotations.is_empty()).then_some(annotations);
    endpoints
}

fn port(port: &Port) -> EndpointPort {
    EndpointPort {
        name: Some(port.name.clone()).filter(|name| !name.is_empty()),
        port: port.number,
        protocol: Some(port.protocol.clone()),
        app_protocol: port.app_protocol.clone(),
    }
}

fn address(backend: &Backend) -> EndpointAddress {
    EndpointAddress {
        ip: backend.address.clone(),
        hostname: backend.hostname.clone(),
        node_name: pods::node(&backend.pod).map(str::to_owned),
        target_ref: Some(backend.target_ref()),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;

    #[test]
    fn ready_addresses_are_kept_when_there_are_too_many() {
        let ports: Arc<[Port]> = [Port { name: String::new(), number: 80, protocol: "TCP".into(), app_protocol: None }].into();
        let backend =
            |n: usize| Backend { pod: Arc::default(), address: n.to_string(), ports: ports.clone(), ready: n >= 5, hostname: None };
        let endpoints = desired(Endpoints::default(), &Service::default(), (0..MAX_ADDRESSES + 2).map(backend).collect());
        let subset = &endpoints.subsets.as_ref().unwrap()[0];
        assert_eq!([&subset.addresses, &subset.not_ready_addresses].map(|list| list.as_ref().unwrap().len()), [MAX_ADDRESSES - 3, 3]);
        assert_eq!(endpoints.annotations()[OVER_CAPACITY], "truncated");
        assert_eq!(desired(endpoints, &Service::default(), vec![backend(5)]).metadata.annotations, None);
    }
}
