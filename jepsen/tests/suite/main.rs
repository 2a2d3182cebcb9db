//! The checkers on histories whose worth is known, and every workload for some seconds.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stdout)]

mod hanging;
mod histories;
mod short;

use std::path::{Path, PathBuf};

/// The binary that is to be tested.
fn binary() -> PathBuf {
    let named = std::env::var_os("TRICORN_BINARY").map(PathBuf::from);
    let beside = || Path::new(env!("CARGO_BIN_EXE_jepsen")).with_file_name("tricorn");
    let path = named.unwrap_or_else(beside);
    assert!(path.is_file(), "{} is not there: run `make test`, or set TRICORN_BINARY", path.display());
    path.canonicalize().unwrap()
}
