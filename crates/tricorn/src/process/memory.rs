//! The memory limit of this process.

use std::fs::read_to_string;
use std::path::Path;

/// The lowest memory limit of the process's cgroups and their ancestors, in bytes.
pub fn limit() -> Option<u64> {
    limit_in(Path::new("/sys/fs/cgroup"), &read_to_string("/proc/self/cgroup").ok()?)
}

/// `groups` has a line `NUMBER:CONTROLLERS:PATH` for each hierarchy (cgroups(7)). In a container the process's cgroup may be mounted as the
/// root.
fn limit_in(root: &Path, groups: &str) -> Option<u64> {
    let of_line = |line: &str| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        let file = if controllers.is_empty() { "memory.max" } else { "memory.limit_in_bytes" };
        let limit = |group: &Path| read_to_string(root.join(controllers).join(group).join(file)).ok()?.trim().parse::<u64>().ok();
        Path::new(path.trim_start_matches('/')).ancestors().filter_map(limit).min()
    };
    groups.lines().filter_map(of_line).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_of_all_ancestors_applies() {
        let root = tempfile::tempdir().unwrap();
        for (file, limit) in [("a/memory.max", "700\n"), ("a/b/memory.max", "max\n"), ("memory/memory.limit_in_bytes", "500\n")] {
            let file = root.path().join(file);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, limit).unwrap();
        }
        let found = ["0::/a/b", "0::/", "3:cpu:/a\n4:memory:/docker/1f\n0::/"].map(|groups| limit_in(root.path(), groups));
        assert_eq!(found, [Some(700), None, Some(500)]);
    }
}
