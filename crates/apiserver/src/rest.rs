//! The REST verbs that all stored resources share, and the pipeline that their writes go through.

mod admission;
pub(crate) mod options;
pub(crate) mod pipeline;
pub(crate) mod selectors;
pub(crate) mod verbs;

pub(crate) use admission::{Admission, complete_unstored};
pub(crate) use pipeline::WritePipeline;
