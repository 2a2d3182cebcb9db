//! The former place of [`Failure`].

pub(crate) use super::Failure;
