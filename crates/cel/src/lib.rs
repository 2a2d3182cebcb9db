//! The Common Expression Language with Kubernetes' libraries, type checking and cost limits.
//!
//! This crate is pure. It must not depend on sockets, files, a clock or the schemas of kinds.

#[allow(dead_code)]
pub mod formats;
#[allow(dead_code)]
pub mod regex;
