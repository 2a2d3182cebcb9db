//! Which server's version of an object is applied: the one whose file was modified last.

use serde::{Deserialize, Serialize};

/// The annotation that holds a [`Stamp`], as JSON.
pub(super) const ANNOTATION: &str = "tricorn.dev/manifest";

/// Where a version of an object comes from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Stamp {
    pub server: String,
    pub file: String,
    /// The file's modification time in UTC, with a fixed width so that it sorts as text.
    pub modified: String,
    /// Of the object, not of its file.
    pub digest: String,
}

impl Stamp {
    /// The stamp with which to apply this version over the one that an object has, or `None` if that one stays.
    ///
    /// Servers cannot take turns forever: a server replaces another's stamp only with a greater one.
    pub fn over(&self, live: Option<&Self>) -> Option<Self> {
        let Some(live) = live else { return Some(self.clone()) };
        if live.digest == self.digest {
            Some(if self.modified > live.modified { self } else { live }.clone())
        } else {
            // A server's own change counts even with an older time, as when a saved copy is moved back.
            (live.server == self.server || (&self.modified, &self.digest) > (&live.modified, &live.digest)).then(|| self.clone())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stamp(server: usize, modified: usize, digest: usize) -> Stamp {
        Stamp { server: server.to_string(), file: "a.yaml".into(), modified: modified.to_string(), digest: digest.to_string() }
    }

    #[test]
    fn three_servers_settle_on_the_newest_file_whatever_was_applied_before() {
        // Each of three servers, and the object at the start, has one of three times and one of two contents.
        for case in 0..6_usize.pow(4) * 4 {
            let of = |server, place| stamp(server, case / 6_usize.pow(place) % 3, case / 6_usize.pow(place) % 6 / 3);
            let servers = [of(0, 0), of(1, 1), of(2, 2)];
            let mut live = of(case / 6_usize.pow(4), 3);
            let before = live.clone();
            let round = |live: Stamp| servers.iter().fold(live, |live, own| own.over(Some(&live)).unwrap_or(live));
            for _ in 0..3 {
                live = round(live);
            }
            assert!(servers.iter().all(|own| own.over(Some(&live)).is_none_or(|next| next == live)), "{servers:?} over {before:?}");
            let newest = servers.iter().max_by_key(|own| (&own.modified, &own.digest)).unwrap();
            assert!(live == before || live.digest == newest.digest, "{servers:?} over {before:?}");
        }
    }

    #[test]
    fn only_the_server_that_applied_a_version_may_go_back_to_an_older_file() {
        let live = stamp(1, 9, 1);
        assert_eq!([1, 2].map(|server| stamp(server, 5, 2).over(Some(&live)).is_some()), [true, false]);
    }
}
