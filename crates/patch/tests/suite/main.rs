//! Integration tests for patches and managed fields.
#![allow(clippy::unwrap_used)]

mod apps;
mod builtin;
mod large;
mod ownership;
mod properties;
mod versions;
