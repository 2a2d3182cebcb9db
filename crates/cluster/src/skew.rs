//! Which releases may run together in one cluster.
//!
//! All servers and workers must be of at most two adjacent minor releases, such as 0.1 and 0.2. Patch releases mix freely. The first minor
//! release of a major version is adjacent to any of the major version before it, since the numbers do not say which was the last.

use std::collections::BTreeSet;

use semver::Version;

/// How far apart the releases in a cluster are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Skew {
    /// All run the same release.
    None,
    /// They differ, as they do during an upgrade, and work together.
    Supported,
    /// They are too far apart, or one is not a version number.
    Unsupported,
}

/// The skew of the versions of a cluster's servers and workers.
pub fn skew<'a>(versions: impl IntoIterator<Item = &'a str>) -> Skew {
    let versions: BTreeSet<&str> = versions.into_iter().collect();
    if versions.len() <= 1 {
        return Skew::None;
    }
    let minors: Option<BTreeSet<_>> = versions.iter().map(|text| Version::parse(text).ok().map(|one| (one.major, one.minor))).collect();
    match Vec::from_iter(minors.into_iter().flatten())[..] {
        [_] => Skew::Supported,
        [(major, minor), newer] if newer == (major, minor.saturating_add(1)) || newer == (major.saturating_add(1), 0) => Skew::Supported,
        _ => Skew::Unsupported,
    }
}

/// Tricorn's version in a Node's `kubeletVersion`, such as `v1.36.2+tricorn0.1.0`. `None` for another kubelet.
pub fn worker_version(kubelet_version: &str) -> Option<&str> {
    kubelet_version.split_once("+tricorn").map(|(_, version)| version)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn at_most_two_adjacent_minor_releases_run_together() {
        for (versions, expected) in [
            ("", Skew::None),
            ("0.2.0 0.2.0", Skew::None),
            ("0.2.0 0.2.7 0.2.1-rc.1", Skew::Supported),
            ("0.10.0 0.9.3 0.9.0", Skew::Supported),
            ("0.9.0 1.0.2", Skew::Supported),
            ("0.1.0 0.3.0", Skew::Unsupported),
            ("0.1.0 0.2.0 0.3.0", Skew::Unsupported),
            ("0.9.0 1.1.0", Skew::Unsupported),
            ("0.1.0 unknown", Skew::Unsupported),
        ] {
            assert_eq!(skew(versions.split_whitespace()), expected, "{versions}");
        }
    }

    #[test]
    fn only_our_kubelets_have_a_worker_version() {
        assert_eq!(["v1.36.2+tricorn0.1.0", "v1.36.4"].map(worker_version), [Some("0.1.0"), None]);
    }
}
