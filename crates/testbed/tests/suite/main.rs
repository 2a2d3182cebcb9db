//! Tests on real hosts in network namespaces, with scripts in place of the `tricorn` binary.
#![allow(clippy::unwrap_used, clippy::expect_used)]

macro_rules! need_root {
    () => {
        if !tricorn_testbed::is_root() {
            eprintln!("skipped: hosts in network namespaces need root");
            return;
        }
    };
}

mod hosts;
mod network;
