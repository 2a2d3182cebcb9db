//! Running workloads: pods, controllers, scheduling, networking and storage.

mod controllers;
mod cronjobs;
mod disruption;
mod dns;
mod garbage_collection;
mod guestbook;
mod pod_certificates;
mod pods;
mod registries;
mod scheduling;
mod upstream_components;
mod volumes;
mod web;
