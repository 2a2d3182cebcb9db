//! Compiles the pause program for the target, as a static executable without libc. `src/images/pause.rs` embeds it.

use std::env;
use std::error::Error;
use std::path::PathBuf;
use std::process::Command;

const SOURCE: &str = "src/images/pause/program.rs";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed={SOURCE}");
    let mut rustc = Command::new(env::var("RUSTC")?);
    rustc.args([SOURCE, "--crate-name=pause", "--edition=2024", "--target", &env::var("TARGET")?]);
    rustc.arg("-o").arg(PathBuf::from(env::var("OUT_DIR")?).join("pause"));
    // The workspace's profile and RUSTFLAGS are not passed on: instrumentation for profiling or coverage needs libc.
    rustc.args(["-Cpanic=abort", "-Copt-level=s", "-Clto", "-Cstrip=symbols"]);
    rustc.args(["-Crelocation-model=static", "-Clink-arg=-nostdlib", "-Clink-arg=-static"]);
    if env::var("CARGO_CFG_TARGET_ENV")? == "musl" {
        // Otherwise rustc adds musl's startup files, which define `_start` too.
        rustc.arg("-Clink-self-contained=no");
    }
    if let Ok(linker) = env::var("RUSTC_LINKER") {
        rustc.arg(format!("-Clinker={linker}"));
    }
    let status = rustc.status()?;
    if !status.success() {
        return Err(format!("failed to compile {SOURCE}: rustc ended with {status}").into());
    }
    Ok(())
}
