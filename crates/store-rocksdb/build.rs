//! Compiles the C++ glue for what RocksDB's C API cannot do. See `hooks.rs`, `file_system.rs` and `scrub.rs` in `src`.

use std::path::PathBuf;

const SOURCES: [&str; 3] = ["src/hooks.cc", "src/file_system.cc", "src/scrub.cc"];
const HEADER: &str = "src/handles.h";

fn main() -> Result<(), Box<dyn std::error::Error>> {
    SOURCES.iter().chain([&HEADER]).for_each(|source| println!("cargo::rerun-if-changed={source}"));
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    if std::env::var_os("ROCKSDB_LIB_DIR").is_some() {
        return Err("ROCKSDB_LIB_DIR is set, but the store's C++ code only matches the bundled RocksDB: unset it".into());
    }
    let headers = PathBuf::from(std::env::var("DEP_ROCKSDB_CARGO_MANIFEST_DIR")?).join("rocksdb/include");
    let mut build = cc::Build::new();
    // Use RocksDB's own compiler settings. It also links the C++ standard library.
    build.cpp(true).std("c++20").define("NDEBUG", "1").cpp_link_stdlib(None);
    Ok(build.include(headers).files(SOURCES).try_compile("hooks")?)
}
