//! Compiles the classes that RocksDB wants in C++: see `src/engine/rocks/hooks.rs`.

use std::path::PathBuf;

const SOURCE: &str = "src/engine/rocks/hooks.cc";

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed={SOURCE}");
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    if std::env::var_os("ROCKSDB_LIB_DIR").is_some() {
        return Err("unset ROCKSDB_LIB_DIR: the store's classes fit only the RocksDB that is built with them".into());
    }
    let headers = PathBuf::from(std::env::var("DEP_ROCKSDB_CARGO_MANIFEST_DIR")?).join("rocksdb/include");
    let mut build = cc::Build::new();
    // As RocksDB itself is compiled, which also brings the standard library.
    build.cpp(true).std("c++20").define("NDEBUG", "1").cpp_link_stdlib(None);
    Ok(build.include(headers).file(SOURCE).try_compile("hooks")?)
}
