//! How many files and connections the process may have open.

use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// Takes all that the system allows. Less is usual at the start, for old programs that cannot count further: there, clients' connections
/// would soon leave none for the files of the store.
pub fn take_all() {
    let raised = getrlimit(Resource::RLIMIT_NOFILE)
        .and_then(|(soft, hard)| if soft < hard { setrlimit(Resource::RLIMIT_NOFILE, hard, hard) } else { Ok(()) });
    if let Err(error) = raised {
        tracing::warn!(%error, "could not raise the number of open files");
    }
}

/// Files that clients' connections must leave to the store, which ends when it cannot open one; a quarter of all, where that is less.
const KEPT: u64 = 1024;

/// How many connections a door may have open that would take `usual`, and has so many `sixteenths` of what there is for all doors.
pub fn connections(usual: usize, sixteenths: u64) -> usize {
    getrlimit(Resource::RLIMIT_NOFILE).map_or(usual, |(limit, _)| share(limit, sixteenths).min(usual))
}

fn share(limit: u64, sixteenths: u64) -> usize {
    usize::try_from((limit - KEPT.min(limit / 4)) / 16 * sixteenths).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn nothing_that_is_allowed_is_left() {
        take_all();
        let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        assert_eq!(soft, hard);
    }

    #[test]
    fn doors_leave_files_to_the_store() {
        assert_eq!([1024, 65_536].map(|limit| share(limit, 16)), [768, 64_512]);
        assert!(share(u64::MAX, 15) > 20_000);
    }
}
