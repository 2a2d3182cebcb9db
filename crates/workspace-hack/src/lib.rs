//! A dev-dependency of every crate. It has no code.
//!
//! Cargo picks a library's features from the packages that a command selects, so `cargo test -p A` and `cargo test -p B` would each compile
//! their own copy of tokio and of everything built on it. This crate depends on every library, which makes the selection the same each time.
