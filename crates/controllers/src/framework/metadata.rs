//! The former name of [`tricorn_client::PartialObjectMetadata`].

pub(crate) use tricorn_client::PartialObjectMetadata as Outline;
