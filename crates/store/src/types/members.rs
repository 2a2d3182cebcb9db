//! Member ids, peer URLs and quorums.

use crate::error::{Error, Result};
use crate::runtime::host;
use crate::types::{Member, StoredMembers};
use std::collections::BTreeSet;

/// The most peer URLs of one member.
const MAX_PEER_URLS: usize = 64;
/// The longest peer URL. A DNS name has up to 253 bytes.
const MAX_URL_BYTES: usize = 300;

/// One entry of the member list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberInfo {
    /// Its id.
    pub id: u64,
    /// Its name and addresses.
    pub member: Member,
    /// It replicates the log but does not vote.
    pub is_learner: bool,
}

pub(crate) fn list(members: &StoredMembers) -> Vec<MemberInfo> {
    let voters: BTreeSet<u64> = members.voter_ids().collect();
    let info = |(id, member): (&u64, &Member)| MemberInfo { id: *id, member: member.clone(), is_learner: !voters.contains(id) };
    members.nodes().map(info).collect()
}

/// Validates a member's peer URLs.
pub(crate) fn check_urls(urls: &[String]) -> Result<()> {
    if urls.is_empty() {
        return Err(Error::InvalidUrl("none given".into()));
    }
    if urls.len() > MAX_PEER_URLS {
        return Err(Error::InvalidUrl(format!("more than {MAX_PEER_URLS} given")));
    }
    for url in urls {
        if url.len() > MAX_URL_BYTES {
            return Err(Error::InvalidUrl(format!("one has more than {MAX_URL_BYTES} bytes")));
        }
        let parsed: http::Uri = url.parse().map_err(|error| Error::InvalidUrl(format!("{url}: {error}")))?;
        // The parser is lenient, but URLs are compared as strings and printed into shell commands.
        let is_plain = |authority: &str| authority.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_:[]%".contains(&byte));
        if !matches!(url.split_once("://"), Some(("http" | "https", authority)) if is_plain(authority)) || parsed.port_u16().is_none() {
            return Err(Error::InvalidUrl(format!("{url}: want http:// or https:// with host and port, and no path")));
        }
    }
    Ok(())
}

/// Merges an update into a member; empty fields keep their values. Updates omit what they do not change, because the sender's copy may be
/// stale: a member that has moved may not know yet that its URLs were updated.
pub(crate) fn merged(known: &Member, update: &Member) -> Member {
    let either = |new: &Vec<String>, known: &Vec<String>| if new.is_empty() { known.clone() } else { new.clone() };
    Member {
        name: if update.name.is_empty() { known.name.clone() } else { update.name.clone() },
        peer_urls: either(&update.peer_urls, &known.peer_urls),
        client_urls: either(&update.client_urls, &known.client_urls),
        promote: known.promote,
    }
}

/// Whether the members selected by `count` are a majority of each set of `voters`. Raft allows joint configurations, though this store
/// changes one voter at a time and so has a single set.
pub(crate) fn is_quorum(voters: &[BTreeSet<u64>], count: impl Fn(u64) -> bool) -> bool {
    !voters.is_empty() && voters.iter().all(|set| set.iter().filter(|voter| count(**voter)).count() * 2 > set.len())
}

/// A random member or cluster id: not zero, and positive as an `i64`.
pub(crate) fn random_id() -> u64 {
    (host::random() >> 1).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_update_keeps_the_fields_that_it_leaves_empty() {
        let member = |name: &str, peer: &[&str], client: &[&str]| {
            let urls = |urls: &[&str]| urls.iter().map(|url| (*url).to_owned()).collect();
            Member { name: name.into(), peer_urls: urls(peer), client_urls: urls(client), promote: false }
        };
        let known = member("a", &["moved"], &["old"]);
        for (update, then) in [
            (member("b", &[], &["new"]), member("b", &["moved"], &["new"])),
            (member("", &["again"], &[]), member("a", &["again"], &["old"])),
            (member("a", &[], &["old"]), known.clone()),
        ] {
            assert_eq!(merged(&known, &update), then);
        }
    }

    #[test]
    fn a_quorum_is_a_majority_of_each_voter_set() {
        let is = |sets: &[&[u64]], there: &[u64]| {
            is_quorum(&Vec::from_iter(sets.iter().map(|set| set.iter().copied().collect())), |voter| there.contains(&voter))
        };
        assert!(is(&[&[1]], &[1, 9]));
        assert!(is(&[&[1, 2, 3], &[1, 2, 4]], &[1, 2]));
        assert!(!is(&[&[1, 2, 3], &[1, 2, 4]], &[1, 3]));
        assert!(!is(&[&[1, 2, 3, 4]], &[1, 2]));
        assert!(!is(&[&[2, 3]], &[1, 2]), "a leader that is being removed does not count");
        assert!(!is(&[], &[1]), "nor does a member without a membership");
    }

    #[test]
    fn a_peer_url_has_a_port_and_no_path() {
        let is_good = |url: &str| check_urls(&[url.to_owned()]).is_ok();
        assert_eq!(["https://a:1", "http://a", "http://a:1/", "http://a:1/b"].map(is_good), [true, false, false, false]);
        let long = format!("http://{}:1", "a".repeat(MAX_URL_BYTES));
        assert_eq!(
            ["http://[::1]:1", "HTTP://a:1", "http://a:1#\"\n", "http://a:1?b", "http://$(b)@a:1", &long].map(is_good),
            [true, false, false, false, false, false]
        );
        assert!(check_urls(&vec!["http://a:1".to_owned(); MAX_PEER_URLS + 1]).is_err());
    }
}
