//! Finds the runtimes that a RuntimeClass can name as its handler.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use nix::unistd::{AccessFlags, access};

/// The handler of pods without a RuntimeClass.
pub const DEFAULT_HANDLER: &str = "runc";
const RUNC_TYPE: &str = "io.containerd.runc.v2";
const RUNC_SHIM: &str = "containerd-shim-runc-v2";

/// Handlers whose program takes the place of runc.
const OCI_RUNTIMES: [(&str, &str); 4] =
    [("crun", "crun"), ("youki", "youki"), ("nvidia", "nvidia-container-runtime"), ("nvidia-cdi", "nvidia-container-runtime.cdi")];
/// Handlers with a shim of their own, and its version.
const SHIMS: [(&str, &str); 6] =
    [("runsc", "v1"), ("kata", "v2"), ("spin", "v2"), ("wasmedge", "v1"), ("wasmer", "v1"), ("wasmtime", "v1")];
/// Searched after `PATH`. The last three are where the installers of these runtimes put them.
const USUAL_DIRECTORIES: [&str; 9] = [
    "/usr/local/sbin",
    "/usr/local/bin",
    "/usr/sbin",
    "/usr/bin",
    "/sbin",
    "/bin",
    "/usr/local/nvidia/toolkit",
    "/opt/kata/bin",
    "/opt/kwasm/bin",
];

/// An installed runtime.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Handler {
    pub name: &'static str,
    /// containerd's name for its shim.
    pub runtime_type: String,
    /// The program that runc's shim runs. None for another shim.
    pub oci_runtime: Option<PathBuf>,
}

/// containerd's `PATH`. It prefers that to its own directory, and would otherwise run the shim of another installed version.
pub fn search_path(containerd: &Path, runc: &Path, inherited: &OsStr) -> Vec<PathBuf> {
    let locations = [Some(containerd.to_path_buf()), containerd.canonicalize().ok()];
    let beside = locations.iter().flatten().filter_map(|program| program.parent()).find(|directory| is_program(&directory.join(RUNC_SHIM)));
    let inherited = std::env::split_paths(inherited).filter(|directory| directory.is_absolute());
    // NVIDIA's runtime looks for runc.
    let last = runc.parent().into_iter().chain(USUAL_DIRECTORIES.map(Path::new)).map(Path::to_path_buf);
    let mut path = Vec::new();
    for directory in beside.map(Path::to_path_buf).into_iter().chain(inherited).chain(last) {
        if !path.contains(&directory) {
            path.push(directory);
        }
    }
    path
}

/// runc, and the other runtimes that are in `search_path`.
pub fn find(runc: &Path, search_path: &[PathBuf]) -> Vec<Handler> {
    let locate = |program: &str| search_path.iter().map(|directory| directory.join(program)).find(|path| is_program(path));
    let like_runc = |name, program| Handler { name, runtime_type: RUNC_TYPE.into(), oci_runtime: Some(program) };
    let mut handlers = vec![like_runc(DEFAULT_HANDLER, runc.to_path_buf())];
    handlers.extend(OCI_RUNTIMES.into_iter().filter_map(|(name, program)| Some(like_runc(name, locate(program)?))));
    for (name, version) in SHIMS {
        if locate(&format!("containerd-shim-{name}-{version}")).is_some() {
            handlers.push(Handler { name, runtime_type: format!("io.containerd.{name}.{version}"), oci_runtime: None });
        }
    }
    handlers
}

fn is_program(path: &Path) -> bool {
    path.is_file() && access(path, AccessFlags::X_OK).is_ok()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn the_programs_beside_containerd_come_first() {
        let root = tempfile::tempdir().unwrap();
        let bin = root.path().canonicalize().unwrap().join("bin");
        std::fs::create_dir(&bin).unwrap();
        for program in [RUNC_SHIM, "crun", "containerd-shim-runsc-v1"] {
            symlink("/bin/sh", bin.join(program)).unwrap();
        }
        for not_executable in ["containerd", "youki"] {
            std::fs::write(bin.join(not_executable), "").unwrap();
        }
        symlink(bin.join("containerd"), root.path().join("link")).unwrap();

        let path = search_path(&root.path().join("link"), Path::new("/r/runc"), OsStr::new("/usr/bin:.:"));
        assert_eq!(path[..3], [bin.clone(), "/usr/bin".into(), "/r".into()]);
        let found: Vec<_> = find(Path::new("/r/runc"), &path[..1]).into_iter().map(|handler| (handler.name, handler.oci_runtime)).collect();
        assert_eq!(found, [("runc", Some("/r/runc".into())), ("crun", Some(bin.join("crun"))), ("runsc", None)]);
    }
}
