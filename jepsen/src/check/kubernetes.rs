//! Checkers for the workloads of the Kubernetes API.

pub mod apply;
pub mod controllers;
pub mod finalizers;
pub mod informer;
pub mod leader_election;
pub mod object;
pub mod resource_quota;
