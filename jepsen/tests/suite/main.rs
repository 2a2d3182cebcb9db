//! Tests of the checkers on known histories, and short runs of the workloads.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stdout)]

mod histories;
mod hung_disk;
mod planted;
mod short;

use std::path::{Path, PathBuf};

/// The binary that is to be tested.
fn binary() -> PathBuf {
    let named = std::env::var_os("TRICORN_BINARY").map(PathBuf::from);
    let sibling = || Path::new(env!("CARGO_BIN_EXE_jepsen")).with_file_name("tricorn");
    let path = named.unwrap_or_else(sibling);
    assert!(path.is_file(), "{} does not exist: run `make test`, or set TRICORN_BINARY", path.display());
    path.canonicalize().unwrap()
}
