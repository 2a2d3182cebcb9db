//! Parses and checks `--initial-cluster`.

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use futures::future::try_join_all;
use tricorn_store::InitialMember;

use super::urls::{DEFAULT_PEER_URL, addresses};

/// Parses `NAME=URL` entries. A repeated name adds a URL to that member.
pub fn initial_members(entries: &[String]) -> Result<Vec<InitialMember>> {
    let mut members: Vec<InitialMember> = Vec::new();
    // Templates often leave a trailing comma.
    for entry in entries.iter().filter(|entry| !entry.trim().is_empty()) {
        let Some((name, url)) = entry.split_once('=') else { bail!("--initial-cluster {entry}: expected NAME=URL") };
        match members.iter_mut().find(|member| member.name == name) {
            Some(member) => member.peer_urls.push(url.trim().to_owned()),
            None => members.push(InitialMember { name: name.to_owned(), peer_urls: vec![url.trim().to_owned()] }),
        }
    }
    Ok(members)
}

/// Refuses a peer URL that is listed twice.
pub fn check_unique_urls(members: &[InitialMember]) -> Result<()> {
    let mut seen = BTreeSet::new();
    match members.iter().flat_map(|member| &member.peer_urls).find(|url| !seen.insert(*url)) {
        Some(url) => bail!("initial cluster has duplicate url {url}: --initial-cluster must name each once"),
        None => Ok(()),
    }
}

/// Refuses a founding member whose entry in `--initial-cluster` has another address than its own, since two processes with one name would
/// count as one voter. Passes if a host does not resolve yet, or if the member has only the default peer URL.
pub async fn check_is_listed(name: &str, urls: &[String], members: &[InitialMember]) -> Result<()> {
    let Some(me) = members.iter().find(|member| member.name == name) else { return Ok(()) };
    let lists = |member: &InitialMember| member.peer_urls.iter().any(|url| urls.contains(url));
    if lists(me) || urls == [DEFAULT_PEER_URL] {
        return Ok(());
    }
    let resolve_all = async |urls: &[String]| try_join_all(urls.iter().map(|url| addresses(url, ""))).await.map(|all| all.concat());
    let differs = async || matches!((resolve_all(urls).await, resolve_all(&me.peer_urls).await), (Ok(own), Ok(listed)) if !own.iter().any(|one| listed.contains(one)));
    if members.iter().any(lists) || differs().await {
        let (listed, own) = (me.peer_urls.join(","), urls.join(","));
        bail!(
            "--initial-cluster has {name}={listed} but missing from --initial-advertise-peer-urls={own}: check that --name {name} is \
             this member's"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(list: &str) -> Vec<InitialMember> {
        initial_members(&list.split(',').map(str::to_owned).collect::<Vec<_>>()).unwrap()
    }

    #[test]
    fn initial_cluster_entries_are_parsed_and_checked() {
        let two = members("a=http://1:2380,b=http://2:2380,a=http://3:2380,");
        assert_eq!((two.len(), two[0].peer_urls.len()), (2, 2));
        check_unique_urls(&two).unwrap();
        let refused = check_unique_urls(&members("a=http://1:2380,b=http://1:2380")).unwrap_err().to_string();
        assert!(refused.contains("duplicate url http://1:2380"), "{refused}");
        assert!(initial_members(&["http://1:2380".to_owned()]).is_err());
    }

    #[tokio::test]
    async fn a_founding_member_must_match_its_listed_address() {
        let all = members("a=http://127.0.0.1:1,b=http://127.0.0.1:2");
        for (own, is_listed) in [
            ("http://127.0.0.1:1", true),
            ("http://localhost:1", true),
            (DEFAULT_PEER_URL, true),
            ("http://127.0.0.1:2", false),
            ("http://127.0.0.2:1", false),
        ] {
            assert_eq!(check_is_listed("a", &[own.to_owned()], &all).await.is_ok(), is_listed, "{own}");
        }
    }
}
