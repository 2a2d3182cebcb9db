//! The subcommands, one module each: their flags, help texts and output. `tricorn etcd` is in [`crate::etcd`].

pub mod agent;
pub mod backup;
pub mod bench;
pub mod certs;
pub mod completion;
pub mod doctor;
pub mod down;
pub mod history;
pub mod host;
pub mod image;
pub mod kubeconfig;
pub mod manual;
pub mod member;
pub mod network;
pub mod quota;
pub mod restore;
pub mod server;
pub mod service;
pub mod snapshot;
pub mod status;
pub mod storage;
mod table;
pub mod token;
pub mod up;
pub mod version;
