//! Kernel settings. A name is a path below `/proc/sys`, such as `net/ipv4/ip_forward`.

use std::io;
use std::path::{Path, PathBuf};

use tricorn_meta::IpFamily;

use super::command::Program;
use crate::error::{Error, Result};

fn path(name: &str) -> PathBuf {
    Path::new("/proc/sys").join(name)
}

/// The value of a setting. `None` if this kernel does not have it.
pub fn read(name: &str) -> Option<String> {
    std::fs::read_to_string(path(name)).ok().map(|text| text.trim().to_owned())
}

/// Changes a setting. One that already has the value is not written, so this succeeds where `/proc/sys` is read-only and set up.
pub fn set(name: &str, value: &str) -> Result<()> {
    if read(name).as_deref() == Some(value) {
        return Ok(());
    }
    let setting = name.replace('/', ".");
    std::fs::write(path(name), value).map_err(|source| Error::Io { operation: format!("set the sysctl {setting} to {value}"), source })?;
    tracing::info!(sysctl = setting, value, "changed a sysctl");
    Ok(())
}

/// Makes the host forward packets of a family.
pub fn enable_forwarding(family: IpFamily) -> Result<()> {
    const IPV6_FORWARDING: &str = "net/ipv6/conf/all/forwarding";
    if family == IpFamily::V4 {
        return set("net/ipv4/ip_forward", "1");
    }
    if read(IPV6_FORWARDING).as_deref() == Some("1") {
        return Ok(());
    }
    // With 1, a link that forwards ignores router advertisements, and at once loses the default route that it learned.
    for link in std::fs::read_dir(path("net/ipv6/conf")).into_iter().flatten().flatten().filter(|link| link.file_name() != "all") {
        let name = format!("net/ipv6/conf/{}/accept_ra", link.file_name().display());
        if read(&name).as_deref() == Some("1") {
            set(&name, "2")?;
        }
    }
    set(IPV6_FORWARDING, "1")
}

/// Makes packets between the ports of a bridge pass through iptables. Services and policies need that between the pods of one node.
pub async fn enable_bridge_filtering(family: IpFamily) -> Result<()> {
    let name = match family {
        IpFamily::V4 => "net/bridge/bridge-nf-call-iptables",
        IpFamily::V6 => "net/bridge/bridge-nf-call-ip6tables",
    };
    // Few distributions load this module by default.
    if read(name).is_none() {
        let modprobe = Program { name: "modprobe".into(), package: "kmod" };
        modprobe.run("load the kernel module br_netfilter", &["br_netfilter"], None).await?;
        if read(name).is_none() {
            let source = io::Error::other("it is missing although br_netfilter is loaded; in a container, that needs Linux 5.3 or later");
            return Err(Error::Io { operation: format!("read the sysctl {}", name.replace('/', ".")), source });
        }
    }
    set(name, "1")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::testing::Netns;

    #[test]
    fn a_setting_is_changed_and_a_missing_one_is_named() {
        let Some(netns) = Netns::new() else { return };
        netns.enter(|| set("net/ipv4/ip_default_ttl", "77")).unwrap();
        assert_eq!(netns.sh("cat /proc/sys/net/ipv4/ip_default_ttl").trim(), "77");
        let error = netns.enter(|| set("net/ipv4/no_such_setting", "1")).unwrap_err();
        assert!(error.to_string().starts_with("set the sysctl net.ipv4.no_such_setting to 1: "), "{error}");
    }

    #[test]
    fn ipv6_forwarding_keeps_router_advertisements_only_on_links_that_accepted_them() {
        let Some(netns) = Netns::new() else { return };
        netns.sh("ip link add name yes type veth peer name no; cd /proc/sys/net/ipv6/conf; echo 1 > yes/accept_ra; echo 0 > no/accept_ra");
        netns.enter(|| enable_forwarding(IpFamily::V6)).unwrap();
        assert_eq!(netns.sh("cd /proc/sys/net/ipv6/conf; cat all/forwarding yes/accept_ra no/accept_ra"), "1\n2\n0\n");
    }
}
