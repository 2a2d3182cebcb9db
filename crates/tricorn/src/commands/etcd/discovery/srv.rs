//! Members in the DNS: one SRV record (RFC 2782) for each.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use anyhow::{Context, Result, anyhow, bail};
use domain::base::iana::Rcode;
use domain::base::{Name, Rtype};
use domain::rdata::Srv;
use domain::resolv::StubResolver;
use domain::resolv::stub::conf::ResolvConf;

use crate::commands::etcd::addresses;
use crate::commands::etcd_tls::is_secure;

/// The peer URLs of all members, and that which leads where one of `own` does.
pub async fn look_up(domain: &str, suffix: Option<&str>, own: &[String]) -> Result<(BTreeSet<String>, String)> {
    let [plain, secure] =
        ["", "-ssl"].map(|ssl| format!("_etcd-server{ssl}{}._tcp.{domain}", suffix.map(|suffix| format!("-{suffix}")).unwrap_or_default()));
    let (scheme, name, other) = if own.iter().any(|url| is_secure(url)) { ("https", secure, plain) } else { ("http", plain, secure) };
    let conf = ResolvConf::default();
    let members = targets(&conf, &name).await?;
    if members.is_empty() {
        bail!("there are no SRV records for {name}: make one for each member");
    }
    // Members have one scheme: those of the other would begin a cluster of their own.
    if let Some((host, _)) =
        targets(&conf, &other).await.unwrap_or_default().iter().find(|(host, _)| members.iter().all(|(known, _)| known != host))
    {
        bail!("{host} is in the SRV records of {other} and not in those of {name}: all members must be https, or all http");
    }
    let all: BTreeSet<String> = members.iter().map(|(host, port)| format!("{scheme}://{host}:{port}")).collect();
    let mut here: Vec<SocketAddr> = Vec::new();
    for url in own {
        here.extend(addresses(url, "--initial-advertise-peer-urls").await?);
    }
    let mut found = Vec::new();
    for url in &all {
        // One that has no address yet is a member all the same: those who left it out would begin another cluster.
        if addresses(url, &name).await.is_ok_and(|there| there.iter().any(|address| here.contains(address))) {
            found.push(url.clone());
        }
    }
    match <[String; 1]>::try_from(found) {
        Ok([url]) => Ok((all, url)),
        Err(found) => bail!(
            "cannot find local etcd member in SRV records: exactly one of those of {name}, {all:?}, must lead to --initial-advertise-peer-urls {}, and {} do",
            own.join(","),
            found.len()
        ),
    }
}

/// A host and a port.
type Target = (String, u16);

/// Those of the first name that has any, of the names that resolv.conf makes of this one.
async fn targets(conf: &ResolvConf, name: &str) -> Result<Vec<Target>> {
    let suffixes = conf.options.search.as_slice().iter().filter(|suffix| !suffix.is_root() && !name.ends_with('.'));
    let mut names: Vec<String> = suffixes.map(|suffix| format!("{name}.{suffix}")).collect();
    names.insert(if name.matches('.').count() < conf.options.ndots { names.len() } else { 0 }, name.to_owned());
    for name in &names {
        let mut answer = Err(anyhow!("there is no name server"));
        // In their order: left to itself the library now and then asks a later one first, which may not know the names of this place.
        for server in &conf.servers {
            answer =
                records(&StubResolver::from_conf(ResolvConf { servers: vec![server.clone()], options: conf.options.clone() }), name).await;
            if answer.is_ok() {
                break;
            }
        }
        let targets = answer.with_context(|| format!("error querying DNS SRV records for {name}"))?;
        if !targets.is_empty() {
            return Ok(targets);
        }
    }
    Ok(Vec::new())
}

async fn records(resolver: &StubResolver, name: &str) -> Result<Vec<Target>> {
    let answer = resolver.query((Name::vec_from_str(name)?, Rtype::SRV)).await?;
    let code = answer.header().rcode();
    // With a part of the records, or with those of the next name, members would not agree.
    if answer.is_truncated() || ![Rcode::NOERROR, Rcode::NXDOMAIN].contains(&code) {
        bail!("the name server has no whole answer ({code})");
    }
    let mut targets = Vec::new();
    for record in answer.answer()?.limit_to::<Srv<_>>() {
        let srv = record?.into_data();
        // Name servers may change the case of letters, each in its own way.
        targets.push((srv.target().to_string().to_lowercase(), srv.port()));
    }
    Ok(targets)
}
