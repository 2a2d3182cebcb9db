//! What a worker needs of the kernel. Network features are tried out in a network namespace that ends with the check, which works
//! whether they are built in or modules.

use std::path::Path;

use nix::sched::{CloneFlags, unshare};
use rtnetlink::packet_route::link::LinkMessage;
use rtnetlink::{Handle, LinkBridge, LinkVeth, LinkVxlan};
use tricorn_meta::IpFamily;
use tricorn_network::kernel::ipset::{SetKind, Sets};
use tricorn_network::kernel::iptables::{Applier, Owner, Table, ebtables};
use tricorn_network::kernel::{netlink, sysctl};

use super::{Finding, Outcome, Worker};

/// The kubelet finds mount points with `openat2`.
const OLDEST_KERNEL: (u32, u32) = (5, 6);
const CONTROLLERS: [&str; 3] = ["cpu", "memory", "pids"];
const CHAIN: &str = "TRICORN-DOCTOR";
const SET: &str = "tricorn-doctor";
/// The matches and targets that the proxy, the pod network and NetworkPolicy use.
const RULES: [(Table, &str); 8] = [
    (Table::Raw, "-j CT --notrack"),
    (Table::Mangle, "-m mark --mark 1 -j MARK --or-mark 2"),
    (Table::Nat, "-m addrtype --dst-type LOCAL -m comment --comment doctor -j MASQUERADE"),
    (Table::Nat, "-m statistic --mode random --probability 0.5 -m recent --set -j DNAT --to-destination 192.0.2.1"),
    (Table::Filter, "-m conntrack --ctstate INVALID -j REJECT"),
    (Table::Filter, "-p tcp -m multiport --dports 1,2 -j ACCEPT"),
    (Table::Filter, "-m physdev --physdev-is-bridged -j ACCEPT"),
    (Table::Filter, "-m set --match-set tricorn-doctor src -j ACCEPT"),
];

pub(super) fn examine(worker: &Worker) -> Vec<Finding> {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let mut findings = vec![version(read("/proc/sys/kernel/osrelease").trim()), cgroups(Path::new("/sys/fs/cgroup"))];
    if !nix::unistd::geteuid().is_root() {
        findings.push(Finding::failed("root", "a worker needs root, and so do the checks of the kernel", "run this with sudo"));
        return findings;
    }
    if worker.runtime_endpoint.is_none() {
        let has_overlay = || read("/proc/filesystems").split_whitespace().any(|name| name == "overlay");
        if !has_overlay() {
            // The second look tells whether it worked.
            let _ = std::process::Command::new("modprobe").arg("overlay").output();
        }
        findings.push(feature("overlayfs", if has_overlay() { Ok(()) } else { Err("the kernel lacks it") }, Outcome::Failed, "overlay"));
    }
    // Another CNI plugin may need less.
    let when_missing = if worker.cni_bin_dir.is_some() { Outcome::Failed } else { Outcome::Warning };
    let in_namespace = std::thread::spawn(move || -> std::io::Result<_> {
        unshare(CloneFlags::CLONE_NEWNET)?;
        Ok(tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(network(when_missing)))
    });
    match in_namespace.join().unwrap_or_else(|_| Err(std::io::Error::other("the check panicked"))) {
        Ok(network) => findings.extend(network),
        Err(error) => {
            let detail = format!("failed to create a network namespace: {error}");
            findings.push(Finding::failed("namespaces", detail, "run Tricorn on the host, or in a privileged container"));
        }
    }
    findings
}

fn version(release: &str) -> Finding {
    let mut numbers = release.split(|letter: char| !letter.is_ascii_digit()).map(|number| number.parse().unwrap_or(0));
    if (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)) >= OLDEST_KERNEL {
        return Finding::ok("kernel", format!("Linux {release}"));
    }
    Finding::failed("kernel", format!("Linux {release}"), format!("install Linux {}.{} or later", OLDEST_KERNEL.0, OLDEST_KERNEL.1))
}

fn cgroups(mount: &Path) -> Finding {
    let unified = std::fs::read_to_string(mount.join("cgroup.controllers")).ok();
    let has = |controller: &str| match &unified {
        Some(list) => list.split_whitespace().any(|listed| listed == controller),
        None => mount.join(controller).join("cgroup.procs").exists(),
    };
    let version = if unified.is_some() { "v2" } else { "v1" };
    let missing: Vec<&str> = CONTROLLERS.into_iter().filter(|controller| !has(controller)).collect();
    if missing.is_empty() {
        return Finding::ok("cgroups", format!("{version}, with {}", CONTROLLERS.join(", ")));
    }
    let options: Vec<String> = missing.iter().map(|controller| format!("cgroup_enable={controller}")).collect();
    let remedy = format!("add `{}` to the kernel's command line and reboot; in a container, delegate the controllers", options.join(" "));
    Finding::failed("cgroups", format!("{version}, without {}", missing.join(", ")), remedy)
}

async fn network(when_missing: Outcome) -> Vec<Finding> {
    let mut sets = Sets::new(SET);
    sets.create(SET, SetKind::Network, IpFamily::V4);
    sets.create("tricorn-doctor-ip", SetKind::Address, IpFamily::V4);
    sets.create("tricorn-doctor-port", SetKind::AddressPort, IpFamily::V4);
    let mut iptables = Applier::new(IpFamily::V4, Owner { jumps: &[], owns: |chain| chain == CHAIN });
    for table in Table::ALL {
        iptables.set_chain(table, CHAIN, RULES.iter().filter(|rule| rule.0 == table).map(|rule| rule.1.to_owned()).collect());
    }
    vec![
        feature("bridge", add_link(LinkBridge::new("bridge0").build()).await, when_missing, "bridge"),
        feature("veth", add_link(LinkVeth::new("veth0", "veth1").build()).await, when_missing, "veth"),
        // Only nodes on different subnets need it.
        feature("VXLAN", add_link(LinkVxlan::new("vxlan0", 1).build()).await, Outcome::Warning, "vxlan"),
        feature("br_netfilter", sysctl::enable_bridge_filtering(IpFamily::V4).await, when_missing, "br_netfilter"),
        feature("IP sets", sets.commit().await, when_missing, "ip_set_hash_ip ip_set_hash_ipport ip_set_hash_net"),
        feature("iptables rules", iptables.commit().await, when_missing, "nft_compat xt_conntrack xt_set xt_physdev xt_statistic"),
        // Only NetworkPolicy needs it.
        feature("ebtables", ebtables::replace(&[CHAIN], &[]).await, Outcome::Warning, "nf_tables"),
    ]
}

async fn add_link(link: LinkMessage) -> tricorn_network::Result<()> {
    let add = async |handle: &Handle| handle.link().add(link).execute().await.map_err(|error| netlink::error("create a device", error));
    netlink::with_route_socket(add).await
}

fn feature<T>(name: &str, tried: Result<T, impl ToString>, when_missing: Outcome, modules: &str) -> Finding {
    let Err(error) = tried else { return Finding::ok(name, "available") };
    let remedy = format!("run `modprobe -a {modules}`; if that fails, install the running kernel's modules, or reboot after an upgrade");
    Finding { outcome: when_missing, ..Finding::warning(name, error.to_string(), remedy) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_compared_as_numbers() {
        let is_ok = |release| version(release).outcome == Outcome::Ok;
        assert_eq!(["5.4.0-216-generic", "4.19", "", "5.10.0-35-arm64", "6.1-rc1"].map(is_ok), [false, false, false, true, true]);
    }

    #[test]
    fn a_missing_controller_is_named_in_both_cgroup_versions() {
        let dir = tempfile::tempdir().unwrap();
        for controller in ["cpu", "memory"] {
            std::fs::create_dir(dir.path().join(controller)).unwrap();
            std::fs::write(dir.path().join(controller).join("cgroup.procs"), "").unwrap();
        }
        assert_eq!(cgroups(dir.path()).detail, "v1, without pids");
        std::fs::write(dir.path().join("cgroup.controllers"), "cpuset cpu io pids\n").unwrap();
        assert!(cgroups(dir.path()).remedy.unwrap().contains("`cgroup_enable=memory`"));
        std::fs::write(dir.path().join("cgroup.controllers"), "cpu memory pids\n").unwrap();
        assert_eq!(cgroups(dir.path()).outcome, Outcome::Ok);
    }
}
