//! A pod's resolver configuration, hostname and `/etc/hosts`. Pure.

use std::collections::HashSet;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Pod;
use tricorn_proto::cri::DnsConfig;

use super::spec;
use crate::config::KubeletConfig;
use crate::pod::resolv_conf::ResolvConf;

const NAMESERVERS_LIMIT: usize = 3;
const SEARCHES_LIMIT: usize = 32;
const SEARCH_DOMAIN_LIMIT_BYTES: usize = 253;
const SEARCH_LINE_LIMIT_BYTES: usize = 2048;
/// A longer pod name is cut to this length.
const HOSTNAME_LIMIT_BYTES: usize = 63;
/// The longest hostname that the kernel accepts.
const FQDN_LIMIT_BYTES: usize = 64;

/// The pod's resolver configuration from its `dnsPolicy` and `dnsConfig`, and a warning for each limit that it had to be cut to.
pub fn resolver(config: &KubeletConfig, pod: &Pod, host: ResolvConf) -> (DnsConfig, Vec<String>) {
    let policy = pod.spec.as_ref().and_then(|spec| spec.dns_policy.as_deref()).unwrap_or("ClusterFirst");
    let cluster_dns = config.cluster_dns.to_string();
    let mut dns = match (policy, spec::host_network(pod)) {
        ("None", _) => ResolvConf::default(),
        ("Default" | "ClusterFirst", true) => host,
        ("Default", false) => {
            // A pod cannot reach a resolver on the host's loopback interface, but cluster DNS forwards to it.
            let is_loopback = |server: &String| server.parse().is_ok_and(|address: IpAddr| address.is_loopback());
            let (loopback, reachable): (Vec<_>, Vec<_>) = host.nameservers.into_iter().partition(is_loopback);
            ResolvConf { nameservers: if reachable.is_empty() && !loopback.is_empty() { vec![cluster_dns] } else { reachable }, ..host }
        }
        _ => {
            let (domain, namespace) = (&config.cluster_domain, spec::namespace(pod));
            let searches = [format!("{namespace}.svc.{domain}"), format!("svc.{domain}"), domain.clone()].into_iter().chain(host.searches);
            ResolvConf { nameservers: vec![cluster_dns], searches: searches.collect(), options: vec!["ndots:5".into()] }
        }
    };
    if let Some(own) = pod.spec.as_ref().and_then(|spec| spec.dns_config.clone()) {
        dns.nameservers.extend(own.nameservers.into_iter().flatten());
        dns.searches.extend(own.searches.into_iter().flatten());
        for option in own.options.into_iter().flatten() {
            let name = option.name.unwrap_or_default();
            dns.set_option(option.value.filter(|value| !value.is_empty()).map_or(name.clone(), |value| format!("{name}:{value}")));
        }
    }
    within_limits(DnsConfig { servers: distinct(dns.nameservers), searches: distinct(dns.searches), options: dns.options })
}

fn distinct(mut items: Vec<String>) -> Vec<String> {
    let mut seen = HashSet::new();
    items.retain(|item| seen.insert(item.clone()));
    items
}

fn within_limits(mut dns: DnsConfig) -> (DnsConfig, Vec<String>) {
    let mut warnings = Vec::new();
    if dns.servers.len() > NAMESERVERS_LIMIT {
        dns.servers.truncate(NAMESERVERS_LIMIT);
        let line = dns.servers.join(" ");
        warnings
            .push(format!("Nameserver limits were exceeded, some nameservers have been omitted, the applied nameserver line is: {line}"));
    }
    let wanted = dns.searches.len();
    dns.searches.truncate(SEARCHES_LIMIT);
    dns.searches.retain(|domain| domain.len() <= SEARCH_DOMAIN_LIMIT_BYTES);
    while dns.searches.join(" ").len() > SEARCH_LINE_LIMIT_BYTES {
        dns.searches.pop();
    }
    if dns.searches.len() < wanted {
        let line = dns.searches.join(" ");
        warnings.push(format!("Search Line limits were exceeded, some search paths have been omitted, the applied search line is: {line}"));
    }
    (dns, warnings)
}

/// The pod's short hostname, and its fully qualified one if it has a subdomain.
fn names(config: &KubeletConfig, pod: &Pod) -> (String, Option<String>) {
    let field =
        |get: fn(&k8s_openapi::api::core::v1::PodSpec) -> Option<&str>| pod.spec.as_ref().and_then(get).filter(|text| !text.is_empty());
    let overridden = field(|spec| spec.hostname_override.as_deref());
    let mut short = overridden.or(field(|spec| spec.hostname.as_deref())).unwrap_or(spec::name(pod));
    if short.len() > HOSTNAME_LIMIT_BYTES {
        short = short[..short.floor_char_boundary(HOSTNAME_LIMIT_BYTES)].trim_end_matches(['-', '.']);
    }
    let subdomain = field(|spec| spec.subdomain.as_deref()).filter(|_| overridden.is_none());
    (short.to_owned(), subdomain.map(|subdomain| format!("{short}.{subdomain}.{}.svc.{}", spec::namespace(pod), config.cluster_domain)))
}

/// The hostname of the pod's sandbox; empty in the host's network, where the pod keeps the host's.
pub fn hostname(config: &KubeletConfig, pod: &Pod) -> Result<String, String> {
    if spec::host_network(pod) {
        return Ok(String::new());
    }
    let (short, fqdn) = names(config, pod);
    match fqdn.filter(|_| pod.spec.as_ref().is_some_and(|spec| spec.set_hostname_as_fqdn == Some(true))) {
        Some(fqdn) if fqdn.len() > FQDN_LIMIT_BYTES => Err(format!(
            "setHostnameAsFQDN: failed to construct FQDN from pod hostname and cluster domain, FQDN {fqdn} is too long \
             ({FQDN_LIMIT_BYTES} characters is the max, {} characters requested)",
            fqdn.len()
        )),
        fqdn => Ok(fqdn.unwrap_or(short)),
    }
}

/// The pod's `/etc/hosts`. `node_hosts` reads the node's own, which a pod in the host's network starts from.
pub fn hosts(config: &KubeletConfig, pod: &Pod, addresses: &[String], node_hosts: impl FnOnce() -> String) -> String {
    let mut text = if spec::host_network(pod) {
        format!("# Kubernetes-managed hosts file (host network).\n{}", node_hosts())
    } else {
        let mut text = String::from(
            "# Kubernetes-managed hosts file.\n127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\n\
             fe00::0\tip6-localnet\nfe00::0\tip6-mcastprefix\nfe00::1\tip6-allnodes\nfe00::2\tip6-allrouters\n",
        );
        let (short, fqdn) = names(config, pod);
        let names = fqdn.map_or(short.clone(), |fqdn| format!("{fqdn}\t{short}"));
        text.extend(addresses.iter().map(|address| format!("{address}\t{names}\n")));
        text
    };
    if let Some(aliases) = pod.spec.as_ref().and_then(|spec| spec.host_aliases.as_ref()).filter(|aliases| !aliases.is_empty()) {
        text.push_str("\n# Entries added by HostAliases.\n");
        text.extend(aliases.iter().map(|alias| format!("{}\t{}\n", alias.ip, alias.hostnames.as_deref().unwrap_or_default().join("\t"))));
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const HOST: &str = "nameserver 192.0.2.1\nsearch corp.test\noptions edns0";
    const CLUSTER: &str = "10.43.0.10 | n.svc.cluster.local svc.cluster.local cluster.local corp.test | ndots:5";

    fn config() -> KubeletConfig {
        KubeletConfig::new("w1", [192, 0, 2, 7].into(), "/nonexistent".as_ref())
    }

    fn pod(name: &str, spec: &Value) -> Pod {
        serde_json::from_value(json!({"metadata": {"name": name, "namespace": "n"}, "spec": spec})).unwrap()
    }

    #[test]
    fn every_policy_is_merged_with_the_dns_config() {
        let options = json!([{"name": "ndots", "value": "2"}, {"name": "rotate", "value": ""}]);
        let own = json!({"nameservers": ["192.0.2.1", "192.0.2.2"], "searches": ["own.test", "corp.test"], "options": options});
        for (spec, host, expected) in [
            (json!({"dnsPolicy": "ClusterFirst"}), HOST, CLUSTER),
            (json!({"dnsPolicy": "ClusterFirstWithHostNet", "hostNetwork": true}), HOST, CLUSTER),
            (json!({"dnsPolicy": "ClusterFirst", "hostNetwork": true}), HOST, "192.0.2.1 | corp.test | edns0"),
            (json!({"dnsPolicy": "Default"}), HOST, "192.0.2.1 | corp.test | edns0"),
            (json!({"dnsPolicy": "Default"}), "nameserver 127.0.0.1\nnameserver 192.0.2.1", "192.0.2.1 |  | "),
            (json!({"dnsPolicy": "Default"}), "nameserver ::1", "10.43.0.10 |  | "),
            (json!({"dnsPolicy": "Default", "hostNetwork": true}), "nameserver ::1", "::1 |  | "),
            (json!({"dnsPolicy": "None", "dnsConfig": own}), HOST, "192.0.2.1 192.0.2.2 | own.test corp.test | ndots:2 rotate"),
            (json!({"dnsPolicy": "Default", "dnsConfig": own}), HOST, "192.0.2.1 192.0.2.2 | corp.test own.test | edns0 ndots:2 rotate"),
        ] {
            let (dns, warnings) = resolver(&config(), &pod("p", &spec), ResolvConf::parse(host));
            assert_eq!([dns.servers, dns.searches, dns.options].map(|list| list.join(" ")).join(" | "), expected, "{spec}");
            assert!(warnings.is_empty());
        }
    }

    #[test]
    fn lists_are_cut_to_their_limits_with_a_warning() {
        for (domain_length, kept) in [(5, 32), (250, 10), (260, 3)] {
            let searches: Vec<String> = (0..32).map(|number| format!("{number:0domain_length$}")).collect();
            let spec = json!({"dnsConfig": {"nameservers": ["192.0.2.1", "192.0.2.2", "192.0.2.3"], "searches": searches}});
            let (dns, warnings) = resolver(&config(), &pod("p", &spec), ResolvConf::default());
            assert_eq!((dns.servers.len(), dns.searches.len(), warnings.len()), (3, kept, 2));
            assert!(warnings[0].ends_with("10.43.0.10 192.0.2.1 192.0.2.2"), "{warnings:?}");
        }
    }

    #[test]
    fn the_hostname_and_the_hosts_file_agree() {
        let (fqdn, short) = ("h.s.n.svc.cluster.local", "a".repeat(62));
        for (name, spec, expected, entry) in [
            ("p", json!({}), "p", "p".to_owned()),
            (&format!("{short}-b"), json!({}), &short, short.clone()),
            ("p", json!({"hostname": "h", "subdomain": "s"}), "h", format!("{fqdn}\th")),
            ("p", json!({"hostname": "h", "subdomain": "s", "setHostnameAsFQDN": true}), fqdn, format!("{fqdn}\th")),
            ("p", json!({"hostname": "h", "subdomain": "s", "hostnameOverride": "o.test"}), "o.test", "o.test".to_owned()),
        ] {
            let pod = pod(name, &spec);
            assert_eq!(hostname(&config(), &pod).unwrap(), expected);
            let hosts = hosts(&config(), &pod, &["10.42.0.9".into()], String::new);
            assert!(hosts.ends_with(&format!("\n10.42.0.9\t{entry}\n")), "{hosts}");
        }
        let too_long = pod(&short, &json!({"subdomain": "s", "setHostnameAsFQDN": true}));
        assert!(hostname(&config(), &too_long).unwrap_err().contains("is too long"));
    }

    #[test]
    fn host_aliases_follow_the_hosts_of_the_node() {
        let pod = pod("p", &json!({"hostNetwork": true, "hostAliases": [{"ip": "192.0.2.1", "hostnames": ["a", "b"]}]}));
        let expected = "# Kubernetes-managed hosts file (host network).\n::1 w1\n\n# Entries added by HostAliases.\n192.0.2.1\ta\tb\n";
        assert_eq!(hosts(&config(), &pod, &[], || "::1 w1\n".into()), expected);
    }
}
