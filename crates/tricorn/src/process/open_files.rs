//! The limit on open files, and how it is divided between the store and the listeners.

use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// Raises the soft limit to the hard limit. The usual soft limit of 1,024 exists for `select`; with it, client connections would soon leave
/// the store no file descriptors.
pub fn raise_limit() {
    let raised = getrlimit(Resource::RLIMIT_NOFILE)
        .and_then(|(soft, hard)| if soft < hard { setrlimit(Resource::RLIMIT_NOFILE, hard, hard) } else { Ok(()) });
    if let Err(error) = raised {
        tracing::warn!(%error, "failed to raise the limit on open files");
    }
}

/// File descriptors reserved for the store, which fails if it cannot open a file. At most a quarter of the limit is reserved.
const RESERVED_FILES: u64 = 1024;

/// The connection limit of a listener: `sixteenths` of the unreserved file descriptors, but no more than `max`.
pub fn connection_limit(max: usize, sixteenths: u64) -> usize {
    getrlimit(Resource::RLIMIT_NOFILE).map_or(max, |(limit, _)| share(limit, sixteenths).min(max))
}

fn share(limit: u64, sixteenths: u64) -> usize {
    usize::try_from((limit - RESERVED_FILES.min(limit / 4)) / 16 * sixteenths).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_soft_limit_is_raised_to_the_hard_limit() {
        raise_limit();
        let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        assert_eq!(soft, hard);
    }

    #[test]
    fn listeners_leave_file_descriptors_for_the_store() {
        assert_eq!([1024, 65_536].map(|limit| share(limit, 16)), [768, 64_512]);
        assert!(share(u64::MAX, 15) > 20_000);
    }
}
