//! A volume is bound to one claim, and names that claim for as long as the claim names it.
//!
//! The clients' volumes are retained and their claims name no volume, so each binding is the control plane's, and is final. A volume may
//! name a claim that ends up with another volume; the binder then frees it.

use super::replay::{Findings, Invariant, Step};
use super::{Kind, Object, State};
use std::collections::HashMap;

#[derive(Default)]
pub(super) struct Bindings {
    /// The claim that each volume was first bound to, by the volume's name.
    claims: HashMap<String, String>,
}

fn volume_name(claim: &Object) -> Option<&str> {
    claim.spec["volumeName"].as_str()
}

fn check_reference(volume: &Object, claim: &Object, findings: &mut Findings<'_>) {
    if volume_name(claim) == Some(volume.name()) && volume.spec["claimRef"]["uid"] != claim.uid() {
        findings.anomaly(format!("{claim} is bound to {volume}, which names {}", volume.spec["claimRef"]["name"]));
    }
}

impl Invariant for Bindings {
    fn required(&self) -> &'static [&'static str] {
        &["bound", "competing-claims"]
    }

    fn observe(&mut self, step: &Step<'_>, findings: &mut Findings<'_>) {
        let (object, claims) = (step.object, || step.state.of(Kind::PersistentVolumeClaim));
        match (object.kind, volume_name(object)) {
            (Kind::PersistentVolume, _) => claims().for_each(|claim| check_reference(object, claim, findings)),
            (Kind::PersistentVolumeClaim, Some(name)) if step.became(|claim| volume_name(claim) == Some(name)) => {
                findings.count("bound");
                if claims().any(|other| volume_name(other).is_none() && other.spec["storageClassName"] == object.spec["storageClassName"]) {
                    findings.count("competing-claims");
                }
                if let Some(first) = self.claims.insert(name.to_owned(), object.to_string()) {
                    findings.anomaly(format!("the volume {name} is bound to both {first} and {object}"));
                }
                step.state.of(Kind::PersistentVolume).for_each(|volume| check_reference(volume, object, findings));
            }
            _ => {}
        }
    }

    /// A claim that has an owner waits for its pod to be scheduled.
    fn unfinished(&self, state: &State) -> Vec<String> {
        let work = |claim: &Object| {
            let mut free = state.of(Kind::PersistentVolume).filter(|volume| volume.phase() == "Available" && !volume.is_terminating());
            let volume = free.find(|volume| volume.spec["storageClassName"] == claim.spec["storageClassName"])?;
            Some(format!("{claim} is pending while {volume} is available"))
        };
        let pending = state.of(Kind::PersistentVolumeClaim).filter(|claim| claim.phase() == "Pending");
        pending.filter(|claim| claim.owners().is_empty() && !claim.is_terminating()).filter_map(work).collect()
    }
}
