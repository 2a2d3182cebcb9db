//! Kubernetes in one binary, standing on three corners: command line, configuration, wiring, signals, drain.
//!
//! This crate puts the rooms of the house together and must never decide anything that one of them could: no rule of the
//! store, the API, a controller or the kubelet lives here.

mod admin;
mod agent;
mod cli;
mod commands;
mod configuration;
mod https;
mod lock;
mod logging;
mod open_files;
mod progress;
mod protocol;
mod server;
mod signals;

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Few arenas, since each keeps free memory of its own; what has been free for a quarter of a second goes back to the system, also while nothing is asked
/// for. One thread sees to that: a second may be started just as `host exec` replaces the process, and complain. The variable `MALLOC_CONF` has the last word.
// SAFETY: jemalloc defines this name weakly, and only reads it, as a pointer to text that ends with a zero. A reference to an array is one.
#[unsafe(export_name = "malloc_conf")]
static ALLOCATOR_OPTIONS: &[u8; 77] = b"narenas:2,dirty_decay_ms:250,background_thread:true,max_background_threads:1\0";

fn main() -> ExitCode {
    // Several libraries each bring a provider of cryptography; the choice is made once, here. Installing fails only when it has
    // been made already.
    let _ = rustls::crypto::ring::default_provider().install_default();
    cli::main()
}
