//! Stub domains and extra hosts, from the ConfigMap `kube-system/tricorn-dns`.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use ahash::AHashMap;
use hickory_proto::rr::Name;

use crate::forward::{DNS_PORT, MAX_SERVERS};

const STUB_DOMAINS: &str = "stubDomains";
const HOSTS: &str = "hosts";
/// Every forwarded query is compared with each stub domain.
const MAX_STUB_DOMAINS: usize = 256;

/// What the ConfigMap says.
#[derive(Debug, Default)]
pub(crate) struct Custom {
    pub stub_domains: Vec<(Name, Vec<SocketAddr>)>,
    pub hosts: Hosts,
}

/// Names with fixed addresses.
#[derive(Debug, Default)]
pub(crate) struct Hosts {
    pub addresses: AHashMap<Name, Vec<IpAddr>>,
    /// The first name of each address.
    pub names: AHashMap<IpAddr, Name>,
}

impl Custom {
    /// Parses the ConfigMap's data for the server at `own_address` in the cluster domain `origin`. The error names the key and the cause.
    pub fn parse(data: &BTreeMap<String, String>, origin: &Name, own_address: SocketAddr) -> Result<Self, String> {
        let mut custom = Self::default();
        for (key, text) in data {
            let text = text.trim_start_matches('\u{feff}');
            let in_key = |cause| format!("key {key}: {cause}");
            match key.as_str() {
                STUB_DOMAINS => custom.stub_domains = parse_stub_domains(text, origin, own_address).map_err(in_key)?,
                HOSTS => custom.hosts = parse_hosts(text, origin).map_err(in_key)?,
                _ => return Err(format!("unknown key {key}: the keys are {STUB_DOMAINS} and {HOSTS}")),
            }
        }
        Ok(custom)
    }
}

/// An absolute name from text, with or without its last dot.
pub(crate) fn parse_name(text: &str) -> Result<Name, String> {
    if text == "." {
        return Ok(Name::root());
    }
    if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)) {
        return Err(format!("{text:?} is not a DNS name: use letters, digits, '-', '_' and '.'"));
    }
    let name = Name::from_labels(text.split_terminator('.').map(str::as_bytes));
    name.map(|name| name.to_lowercase()).map_err(|error| format!("{text:?} is not a DNS name: {error}"))
}

fn parse_outside_name(text: &str, origin: &Name) -> Result<Name, String> {
    let name = parse_name(text)?;
    if origin.zone_of(&name) {
        return Err(format!("{text} is in the cluster domain, whose names come from Services"));
    }
    Ok(name)
}

fn parse_stub_domains(text: &str, origin: &Name, own_address: SocketAddr) -> Result<Vec<(Name, Vec<SocketAddr>)>, String> {
    let listed: Option<BTreeMap<String, Vec<String>>> = serde_saphyr::from_str(text)
        .map_err(|error| format!("expected lines such as `corp.example: [10.0.0.53]`: {}", error.without_snippet()))?;
    let listed = listed.unwrap_or_default();
    if listed.len() > MAX_STUB_DOMAINS {
        return Err(format!("there are {} domains, and at most {MAX_STUB_DOMAINS} are allowed", listed.len()));
    }
    let mut domains = BTreeMap::new();
    for (domain, servers) in listed {
        if !(1..=MAX_SERVERS).contains(&servers.len()) {
            return Err(format!("{domain} has {} servers: list 1 to {MAX_SERVERS}", servers.len()));
        }
        let parse = |server: &String| match server.parse().or_else(|_| server.parse().map(|ip| SocketAddr::new(ip, DNS_PORT))) {
            Ok(address) if address == own_address => Err(format!("{domain}: {server} is the cluster DNS itself")),
            Ok(address) if address.port() != 0 && !address.ip().is_unspecified() => Ok(address),
            _ => Err(format!("{domain}: {server:?} is not the address of a server: write IP or IP:PORT")),
        };
        if domains.insert(parse_outside_name(&domain, origin)?, servers.iter().map(parse).collect::<Result<_, _>>()?).is_some() {
            return Err(format!("{domain} is listed twice"));
        }
    }
    Ok(domains.into_iter().collect())
}

fn parse_hosts(text: &str, origin: &Name) -> Result<Hosts, String> {
    let mut hosts = Hosts::default();
    for (number, line) in (1..).zip(text.lines()) {
        let in_line = |cause| format!("line {number}: {cause}");
        let mut words = line.split('#').next().unwrap_or_default().split_whitespace().peekable();
        let Some(first) = words.next() else { continue };
        let address: IpAddr = first.parse().map_err(|_| in_line(format!("{first:?} is not an IP address: write ADDRESS NAME...")))?;
        words.peek().ok_or_else(|| in_line(format!("{first} has no name: write ADDRESS NAME...")))?;
        for word in words {
            let name = parse_outside_name(word, origin).map_err(in_line)?;
            hosts.names.entry(address).or_insert_with(|| name.clone());
            hosts.addresses.entry(name).or_default().push(address);
        }
    }
    for addresses in hosts.addresses.values_mut() {
        addresses.sort_unstable();
        addresses.dedup();
    }
    Ok(hosts)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::name;

    fn parse(key: &str, text: &str) -> Result<Custom, String> {
        Custom::parse(&BTreeMap::from([(key.into(), text.into())]), &name("cluster.local."), "10.43.0.10:53".parse().unwrap())
    }

    #[test]
    fn stub_domains_are_read_as_yaml_and_as_the_json_of_kube_dns() {
        let wanted = [(name("corp.example."), vec!["10.0.0.1:53".parse().unwrap(), "[fd00::1]:5353".parse().unwrap()])];
        for text in [
            r#"{"corp.example": ["10.0.0.1", "[fd00::1]:5353"]}"#,
            "\u{feff}# ours\r\nCorp.Example.:\r\n  - 10.0.0.1\r\n  - '[fd00::1]:5353'\r\n",
        ] {
            assert_eq!(parse(STUB_DOMAINS, text).unwrap().stub_domains, wanted, "{text}");
        }
        for empty in ["", "\n# none\n", "{}"] {
            assert!(parse(STUB_DOMAINS, empty).unwrap().stub_domains.is_empty());
        }
    }

    #[test]
    fn hosts_are_read_like_etc_hosts() {
        let hosts =
            parse(HOSTS, "\u{feff}# ours\r\n\r\n10.0.0.7\tDB.corp db # primary\r\nfd00::7 db.corp.\r\n10.0.0.7 db\n").unwrap().hosts;
        let [v4, v6] = ["10.0.0.7", "fd00::7"].map(|address| address.parse::<IpAddr>().unwrap());
        assert_eq!(hosts.addresses[&name("db.CORP.")], [v4, v6]);
        assert_eq!(hosts.addresses[&name("db.")], [v4]);
        assert_eq!(hosts.names[&v4], name("db.corp."));
    }

    #[test]
    fn a_mistake_is_named() {
        let many: String = (0..=MAX_STUB_DOMAINS).map(|number| format!("d{number}: [10.0.0.1]\n")).collect();
        for (key, text, cause) in [
            ("Corefile", "", "unknown key Corefile"),
            (STUB_DOMAINS, "corp: 10.0.0.1", "expected lines such as"),
            (STUB_DOMAINS, "corp: []", "corp has 0 servers"),
            (STUB_DOMAINS, "corp: [ns.corp]", "\"ns.corp\" is not the address of a server"),
            (STUB_DOMAINS, "corp: [10.43.0.10]", "is the cluster DNS itself"),
            (STUB_DOMAINS, "corp: [10.0.0.1]\nCORP.: [10.0.0.2]", "listed twice"),
            (STUB_DOMAINS, "a.cluster.local: [10.0.0.1]", "is in the cluster domain"),
            (STUB_DOMAINS, &many, "at most 256"),
            (HOSTS, "\ndb 10.0.0.7", "key hosts: line 2: \"db\" is not an IP address"),
            (HOSTS, "10.0.0.7", "has no name"),
            (HOSTS, "10.0.0.7 *.corp", "is not a DNS name"),
            (HOSTS, "10.0.0.7 a..corp", "is not a DNS name"),
        ] {
            let error = parse(key, text).unwrap_err();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }
}
