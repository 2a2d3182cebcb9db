//! Keeps more claims than volumes. The binder matches one class at once; the scheduler matches the other, for pods' ephemeral volumes.

use super::Generator;
use super::requests::{create, delete, live, one_of, patch, post, server_pod, unique};
use crate::check::control_plane::{Kind, Request, State};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde_json::{Value, json};

const NAMESPACE: &str = "volumes";
const IMMEDIATE: &str = "immediate";
const DELAYED: &str = "delayed";
/// Of each class.
const MAX_VOLUMES: usize = 2;
const MAX_CLAIMS: usize = 4;

pub(super) struct Volumes;

fn new_volume(class: &str, rng: &mut StdRng) -> Request {
    let spec = json!({
        "storageClassName": class,
        "accessModes": ["ReadWriteOnce"],
        "capacity": {"storage": "1Gi"},
        "persistentVolumeReclaimPolicy": "Retain",
        "hostPath": {"path": "/none"},
    });
    create(Kind::PersistentVolume, "", &unique(class, rng), json!({"spec": spec}))
}

fn claim(class: &str) -> Value {
    json!({"spec": {"storageClassName": class, "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}})
}

fn new_consumer(kind: Kind, class: &str, rng: &mut StdRng) -> Request {
    let mut body = claim(class);
    if kind == Kind::Pod {
        body = server_pod();
        body["spec"]["volumes"] = json!([{"name": "data", "ephemeral": {"volumeClaimTemplate": claim(class)}}]);
    }
    create(kind, NAMESPACE, &unique(class, rng), body)
}

impl Generator for Volumes {
    fn setup(&self) -> Vec<Request> {
        let class = |(name, mode)| {
            let class = json!({"metadata": {"name": name}, "provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": mode});
            post("/apis/storage.k8s.io/v1/storageclasses", class)
        };
        [(IMMEDIATE, "Immediate"), (DELAYED, "WaitForFirstConsumer")].map(class).into()
    }

    fn step(&self, view: &State, rng: &mut StdRng) -> Vec<Request> {
        let (class, kind) = one_of([(IMMEDIATE, Kind::PersistentVolumeClaim), (DELAYED, Kind::Pod)], rng);
        let volumes = live(view, "", Kind::PersistentVolume).into_iter().filter(|volume| volume.name().starts_with(class));
        let (released, usable): (Vec<_>, Vec<_>) = volumes.partition(|volume| volume.phase() == "Released");
        let mut consumers = live(view, NAMESPACE, kind);
        consumers.retain(|consumer| consumer.name().starts_with(class));
        if usable.len() < MAX_VOLUMES && consumers.len() > 1 {
            let mut requests: Vec<Request> = (usable.len()..MAX_VOLUMES).map(|_| new_volume(class, rng)).collect();
            requests.extend(released.into_iter().map(delete));
            requests
        } else if consumers.len() < MAX_CLAIMS {
            (0..3).map(|_| new_consumer(kind, class, rng)).collect()
        } else {
            consumers.sample(rng, 3).map(|consumer| delete(consumer)).collect()
        }
    }

    /// Binds a claim from a stale view, in which a bound volume is still available.
    fn planted_bug(&self, view: &State, _rng: &mut StdRng) -> Option<Vec<Request>> {
        let claims = || view.within(NAMESPACE, Kind::PersistentVolumeClaim);
        let pending = claims().find(|claim| claim.spec["volumeName"].is_null())?;
        let volume = claims().find_map(|claim| claim.spec["volumeName"].as_str())?;
        let annotations = json!({"pv.kubernetes.io/bind-completed": "yes", "pv.kubernetes.io/bound-by-controller": "yes"});
        Some(vec![patch(pending.path(), json!({"metadata": {"annotations": annotations}, "spec": {"volumeName": volume}}))])
    }
}
