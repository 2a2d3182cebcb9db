//! Compiles the classes that RocksDB wants in C++: see `hooks.rs`, `files.rs` and `scrub.rs` in `src`.

use std::path::PathBuf;

const SOURCES: [&str; 3] = ["src/hooks.cc", "src/files.cc", "src/scrub.cc"];
const HEADER: &str = "src/handles.h";

fn main() -> Result<(), Box<dyn std::error::Error>> {
    SOURCES.iter().chain([&HEADER]).for_each(|source| println!("cargo::rerun-if-changed={source}"));
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    if std::env::var_os("ROCKSDB_LIB_DIR").is_some() {
        return Err("unset ROCKSDB_LIB_DIR: the store's classes fit only the RocksDB that is built with them".into());
    }
    let headers = PathBuf::from(std::env::var("DEP_ROCKSDB_CARGO_MANIFEST_DIR")?).join("rocksdb/include");
    let mut build = cc::Build::new();
    // As RocksDB itself is compiled, which also brings the standard library.
    build.cpp(true).std("c++20").define("NDEBUG", "1").cpp_link_stdlib(None);
    Ok(build.include(headers).files(SOURCES).try_compile("hooks")?)
}
