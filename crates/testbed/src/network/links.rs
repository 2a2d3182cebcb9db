//! Builds the bridges and the router, and plugs hosts in and out.

use std::net::IpAddr;

use super::layout::{IpFamilies, list};
use super::{GATEWAY, Network, gateway_of, in_netns, netns_lock};
use crate::error::{Error, Result};
use crate::state::HostRecord;
use crate::system::command::{run, run_with};

impl Network {
    /// Creates a bridge for each subnet, and routes between them.
    pub(crate) async fn create(&self) -> Result<()> {
        let (hub, what) = (self.hub(), "create the cluster's network");
        add_netns(&hub).await?;
        let mut settings = self.sysctls("default");
        if self.layout.subnets > 1 {
            let forwarding = list(self.layout.families.select("ipv4/ip_forward", "ipv6/conf/all/forwarding"));
            settings.extend(forwarding.into_iter().map(|name| (name.to_owned(), 1)));
        }
        set_sysctls(&hub, settings)?;
        let mut script = String::from("link set lo up\n");
        for link in 0..self.layout.subnets {
            // Without snooping, a bridge floods neighbour solicitations whether or not it has seen a listener's report.
            script += &format!("link add br{link} mtu {} type bridge stp_state 0 forward_delay 0 mcast_snooping 0\n", self.layout.mtu);
            script.extend(list(self.addresses(link, GATEWAY)).into_iter().map(|address| add_address(address, &format!("br{link}"))));
            script += &format!("link set br{link} up\n");
        }
        ip_batch(what, &hub, &script).await?;
        if self.layout.filter_icmp { self.apply_cuts(&[], &[]).await } else { Ok(()) }
    }

    /// Creates a host's namespace and connects it to the bridge of subnet `link`.
    pub(crate) async fn attach(&self, host: &str, link: u8, addresses: &[IpAddr]) -> Result<()> {
        let (netns, mtu) = (self.netns(host), self.layout.mtu);
        add_netns(&netns).await?;
        let script = format!("link add name {host} mtu {mtu} master br{link} type veth peer name eth0 mtu {mtu} netns {netns}\n");
        ip_batch(&format!("connect {host} to the network"), &self.hub(), &script).await?;
        set_sysctls(&netns, self.sysctls("eth0"))?;
        self.bring_up(host, addresses).await
    }

    async fn bring_up(&self, host: &str, addresses: &[IpAddr]) -> Result<()> {
        let what = format!("connect {host} to the network");
        ip_batch(&what, &self.hub(), &format!("link set dev {host} up\n")).await?;
        let mut script = String::from("link set lo up\n");
        script.extend(addresses.iter().map(|&address| add_address(address, "eth0")));
        script += "link set eth0 up\n";
        script.extend(addresses.iter().map(|&address| format!("route add default via {}\n", gateway_of(address))));
        ip_batch(&what, &self.netns(host), &script).await
    }

    /// Makes a host silent, by taking its port on the bridge down.
    pub(crate) async fn disconnect(&self, host: &str) -> Result<()> {
        // After `tricorn down` there is nothing to disconnect from.
        if !Self::netns_path(&self.hub()).exists() {
            return Ok(());
        }
        ip_batch(&format!("disconnect {host} from the network"), &self.hub(), &format!("link set dev {host} down\n")).await
    }

    /// Connects a [disconnected](Self::disconnect) host again, with only the links, addresses and routes that it had at first. Its firewall
    /// rules stay.
    pub(crate) async fn reconnect(&self, host: &HostRecord) -> Result<()> {
        let what = format!("reset the links of {}", host.name);
        if !run(&what, &["ip", "-n", &self.hub(), "-brief", "link", "show", "dev", &host.name, "up"]).await?.trim().is_empty() {
            return Ok(());
        }
        let mut script = String::new();
        // The veths of pods go with the pods' namespaces.
        for kind in ["bridge", "vxlan", "dummy"] {
            let links = run(&what, &["ip", "-n", &host.netns, "-brief", "link", "show", "type", kind]).await?;
            script.extend(links.lines().filter_map(|line| line.split([' ', '@']).next()).map(|name| format!("link delete dev {name}\n")));
        }
        script.extend(["lo", "eth0"].map(|name| format!("link set {name} down\naddress flush dev {name}\n")));
        ip_batch(&what, &host.netns, &script).await?;
        self.bring_up(&host.name, &host.addresses()).await
    }

    /// The sysctls below `net/` of a namespace whose links to the network are configured under the name `device`.
    fn sysctls(&self, device: &str) -> Vec<(String, u8)> {
        // A host that comes back announces itself, so that its peers need not wait for their next ARP request.
        let mut settings = vec![(format!("ipv4/conf/{device}/arp_notify"), 1)];
        if self.layout.subnets > 1 {
            settings.extend(["all", "default", device].map(|name| (format!("ipv4/conf/{name}/rp_filter"), 1)));
        }
        if self.layout.families != IpFamilies::Ipv4 {
            // Duplicate address detection would hold back the link-local address, which forwarding needs, for a second or two.
            settings.extend([(format!("ipv6/conf/{device}/accept_dad"), 0), (format!("ipv6/conf/{device}/ndisc_notify"), 1)]);
        }
        settings
    }
}

async fn add_netns(name: &str) -> Result<()> {
    let lock = tokio::task::spawn_blocking(netns_lock).await.map_err(|e| Error::io("lock /run", e.into()))??;
    let created = run("create a network namespace", &["ip", "netns", "add", name]).await;
    drop(lock);
    created.map(drop)
}

/// The line of an `ip` batch that adds `address` with the prefix of its subnet.
fn add_address(address: IpAddr, device: &str) -> String {
    if address.is_ipv4() {
        format!("address add {address}/24 dev {device}\n")
    } else {
        format!("address add {address}/64 dev {device} nodad\n")
    }
}

async fn ip_batch(what: &str, netns: &str, script: &str) -> Result<()> {
    run_with(what, &["ip", "-n", netns, "-batch", "-"], Some(script)).await.map(drop)
}

fn set_sysctls(netns: &str, settings: Vec<(String, u8)>) -> Result<()> {
    for (name, value) in settings {
        let path = format!("/proc/sys/net/{name}");
        let written = in_netns(Network::netns_path(netns), || std::fs::write(&path, value.to_string()));
        written.map_err(|e| Error::io(format!("write {path} in {netns}"), e))?;
    }
    Ok(())
}
