//! The ReplicaSet and ReplicationController controllers, which differ only in the shape of their objects.

mod controller;
mod kinds;
mod plan;
#[cfg(test)]
mod tests;

pub(super) use controller::run;
