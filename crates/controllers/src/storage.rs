//! Controllers of persistent volumes and their claims.

mod attach_detach;
mod binder;
mod ephemeral;
mod expand;
mod local_path;
mod protection;
mod unused;

use crate::framework::Manager;

/// Registers this group's controllers.
pub(crate) fn register(manager: &mut Manager) {
    manager.add("local-path-provisioner", local_path::run);
    manager.add("persistent-volume-binder", binder::run);
    manager.add("attachdetach-controller", attach_detach::run);
    manager.add("expand-controller", expand::run);
    manager.add("ephemeral-volume-controller", ephemeral::run);
    manager.add("pvc-protection-controller", protection::claims);
    manager.add("pvc-protection-controller", unused::run);
    manager.add("pv-protection-controller", protection::volumes);
    manager.add("volumeattributesclass-protection-controller", protection::attributes_classes);
}
