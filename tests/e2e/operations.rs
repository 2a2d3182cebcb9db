//! Installing and operating a cluster, as the guides describe it.

mod access;
mod backups;
mod configuration;
mod install;
mod load;
mod monitoring;
mod packages;
mod rotation;
mod status;
mod upgrade;
mod vip;
