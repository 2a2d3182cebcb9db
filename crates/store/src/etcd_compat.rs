//! etcd's on-disk formats: importing and exporting its bbolt database, and taking over its data directory in place.

pub(crate) mod bolt;
pub(crate) mod export;
pub(crate) mod import;
pub(crate) mod takeover;
