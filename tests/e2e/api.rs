//! The API server: clients, authentication, authorization, auditing, encryption, and comparison with kube-apiserver.

mod audit;
mod auth;
mod client_libraries;
mod credentials;
mod encryption;
mod follower;
mod kube_apiserver_parity;
mod large_objects;
mod upstream_tools;
