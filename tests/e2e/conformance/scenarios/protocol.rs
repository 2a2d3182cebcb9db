//! Scenarios for behaviour that all resources share: routing, lists, watches, apply, validation and errors.

pub mod apply;
pub mod compaction;
pub mod malformed;
pub mod metadata_endpoints;
pub mod pagination;
pub mod routing;
pub mod tables;
pub mod validation;
pub mod versions;
pub mod warnings;
