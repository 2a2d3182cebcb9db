//! Discovery through DNS, with one SRV record (RFC 2782) for each member.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};

use anyhow::{Context, Result, anyhow, bail};
use hickory_resolver::TokioResolver;
use hickory_resolver::config::{NameServerConfig, ResolverConfig, ResolverOpts};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::proto::rr::{Name, RData};
use hickory_resolver::system_conf::read_system_conf;

use crate::etcd::urls::{addresses, is_secure};

/// Returns the peer URLs of all members, and the one among them that resolves to the same address as one of `own`.
pub async fn look_up(domain: &str, suffix: Option<&str>, own: &[String]) -> Result<(BTreeSet<String>, String)> {
    let [plain, secure] =
        ["", "-ssl"].map(|ssl| format!("_etcd-server{ssl}{}._tcp.{domain}", suffix.map(|suffix| format!("-{suffix}")).unwrap_or_default()));
    let (scheme, name, other) = if own.iter().any(|url| is_secure(url)) { ("https", secure, plain) } else { ("http", plain, secure) };
    let conf = ResolvConf::read();
    let members = targets(&conf, &name).await?;
    if members.is_empty() {
        bail!("there are no SRV records for {name}: create one for each member");
    }
    // Members that use the other scheme would form a separate cluster.
    if let Some((host, _)) =
        targets(&conf, &other).await.unwrap_or_default().iter().find(|(host, _)| members.iter().all(|(known, _)| known != host))
    {
        bail!("{host} is in the SRV records of {other} and not in those of {name}: all members must be https, or all http");
    }
    let all: BTreeSet<String> = members.iter().map(|(host, port)| format!("{scheme}://{host}:{port}")).collect();
    let mut own_addresses: Vec<SocketAddr> = Vec::new();
    for url in own {
        own_addresses.extend(addresses(url, "--initial-advertise-peer-urls").await?);
    }
    let mut found = Vec::new();
    for url in &all {
        // A host that does not resolve yet is still a member. Leaving it out would give this member a different cluster id.
        if addresses(url, &name).await.is_ok_and(|resolved| resolved.iter().any(|address| own_addresses.contains(address))) {
            found.push(url.clone());
        }
    }
    match <[String; 1]>::try_from(found) {
        Ok([url]) => Ok((all, url)),
        Err(found) => bail!(
            "cannot find local etcd member in SRV records: exactly one target of {name} ({}) must resolve to \
             --initial-advertise-peer-urls {}, but {} do",
            Vec::from_iter(all).join(", "),
            own.join(","),
            found.len()
        ),
    }
}

/// A host and a port.
type Target = (String, u16);

/// The content of /etc/resolv.conf.
struct ResolvConf {
    config: ResolverConfig,
    options: ResolverOpts,
}

impl ResolvConf {
    /// Like the C library, falls back to a name server on this host.
    fn read() -> Self {
        let (config, options) = read_system_conf().unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to read /etc/resolv.conf; using the name server at 127.0.0.1");
            (ResolverConfig::from_name_servers(vec![NameServerConfig::udp_and_tcp(Ipv4Addr::LOCALHOST.into())]), ResolverOpts::default())
        });
        Self { config, options }
    }
}

/// The targets of the first name on the search list that has SRV records.
///
/// The resolver's own search is not used, because it moves on to the next name after an error. Members could then see different records.
async fn targets(conf: &ResolvConf, name: &str) -> Result<Vec<Target>> {
    let suffixes = conf.config.search().iter().filter(|suffix| !suffix.is_root() && !name.ends_with('.'));
    let mut names: Vec<String> = suffixes.map(|suffix| format!("{name}.{}", suffix.to_ascii())).collect();
    names.insert(if name.matches('.').count() < conf.options.ndots { names.len() } else { 0 }, name.to_owned());
    for name in &names {
        let mut answer = Err(anyhow!("there is no name server"));
        // Strictly in order, because a later name server may not know the local zone.
        for server in conf.config.name_servers() {
            answer = query(server, &conf.options, name).await;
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

async fn query(server: &NameServerConfig, options: &ResolverOpts, name: &str) -> Result<Vec<Target>> {
    let config = ResolverConfig::from_name_servers(vec![server.clone()]);
    let resolver = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default()).with_options(options.clone()).build()?;
    let mut name = Name::from_ascii(name)?;
    name.set_fqdn(true);
    let lookup = match resolver.srv_lookup(name).await {
        Err(error) if error.is_no_records_found() => return Ok(Vec::new()),
        lookup => lookup?,
    };
    let records = lookup.answers().iter().filter_map(|record| if let RData::SRV(srv) = &record.data { Some(srv) } else { None });
    // Name servers may change the case of a name, and member ids are derived from these URLs.
    Ok(records.map(|srv| (srv.target.to_ascii().trim_end_matches('.').to_lowercase(), srv.port)).collect())
}

#[cfg(test)]
mod tests {
    use hickory_resolver::proto::op::{Message, ResponseCode};
    use hickory_resolver::proto::rr::Record;
    use hickory_resolver::proto::rr::rdata::SRV;
    use tokio::net::UdpSocket;

    use super::*;

    /// Starts a name server on loopback that has one SRV record under `cluster.local` and fails for names under `broken.example`.
    async fn name_server() -> NameServerConfig {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let mut server = NameServerConfig::udp(Ipv4Addr::LOCALHOST.into());
        server.connections[0].port = socket.local_addr().unwrap().port();
        tokio::spawn(async move {
            let mut buffer = [0; 512];
            while let Ok((length, client)) = socket.recv_from(&mut buffer).await {
                let mut response = Message::from_vec(&buffer[..length]).unwrap().into_response();
                let name = response.queries[0].name().clone();
                match name.to_ascii().as_str() {
                    "_etcd-server._tcp.a.cluster.local." => {
                        let srv = SRV::new(0, 0, 2380, Name::from_ascii("M1.Example.").unwrap());
                        response.add_answer(Record::from_rdata(name, 60, RData::SRV(srv)));
                    }
                    name if name.ends_with("broken.example.") => response.metadata.response_code = ResponseCode::ServFail,
                    _ => response.metadata.response_code = ResponseCode::NXDomain,
                }
                socket.send_to(&response.to_vec().unwrap(), client).await.unwrap();
            }
        });
        server
    }

    #[tokio::test]
    async fn the_search_list_is_followed_past_missing_names_but_not_past_failures() {
        let server = name_server().await;
        let search = async |suffixes: &[&str]| {
            let suffixes = suffixes.iter().map(|suffix| Name::from_ascii(suffix).unwrap()).collect();
            let conf =
                ResolvConf { config: ResolverConfig::from_parts(None, suffixes, vec![server.clone()]), options: ResolverOpts::default() };
            targets(&conf, "_etcd-server._tcp.a").await.ok()
        };
        assert_eq!(search(&["other.example", "cluster.local"]).await, Some(vec![("m1.example".to_owned(), 2380)]));
        assert_eq!(search(&["other.example"]).await, Some(Vec::new()));
        assert_eq!(search(&["broken.example", "cluster.local"]).await, None);
    }
}
