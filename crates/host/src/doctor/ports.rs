//! Whether Tricorn's ports are free.

use std::fs::{File, TryLockError};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, TcpListener, UdpSocket};
use std::path::Path;

use super::{Finding, Outcome, Plan};

const KUBELET_PORT: u16 = 10250;
const PROXY_HEALTH_PORT: u16 = 10256;
const VXLAN_PORT: u16 = 8472;
/// No program binds this address itself, so only one that listens on all addresses is in the way, as it is for the cluster's DNS address.
const DNS_PROBE: (Ipv4Addr, u16) = (Ipv4Addr::new(127, 43, 0, 10), 53);

pub(super) fn examine(plan: &Plan) -> Vec<Finding> {
    if is_in_use(&plan.data_dir) {
        return vec![Finding::ok("ports", format!("not checked, since Tricorn is running in {}", plan.data_dir.display()))];
    }
    let any = IpAddr::from(Ipv4Addr::UNSPECIFIED);
    let mut findings = Vec::new();
    if let Some(server) = &plan.server {
        for (port, flag) in &server.ports {
            let bound = TcpListener::bind((server.bind_address.unwrap_or(any), *port));
            findings.push(judge(*port, bound, Outcome::Failed, &format!(", or choose another port with {flag}")));
        }
    }
    if plan.worker.is_some() {
        findings.push(judge(KUBELET_PORT, TcpListener::bind((any, KUBELET_PORT)), Outcome::Failed, ": the kubelet needs the port"));
        let bound = TcpListener::bind((any, PROXY_HEALTH_PORT));
        findings.push(judge(PROXY_HEALTH_PORT, bound, Outcome::Warning, ", unless it replaces the Service proxy"));
        // A stopped worker leaves its tunnel, which has the port.
        if ["tricorn-vx4", "tricorn-vx6"].into_iter().all(|link| nix::net::if_::if_nametoindex(link).is_err()) {
            let bound = UdpSocket::bind((any, VXLAN_PORT));
            findings.push(judge(VXLAN_PORT, bound, Outcome::Warning, ", or remove its VXLAN device: nodes on other subnets need the port"));
        }
        let advice = ", or give it specific addresses: the cluster's DNS server needs the port";
        findings.push(judge(DNS_PROBE.1, UdpSocket::bind(DNS_PROBE), Outcome::Warning, advice));
    }
    findings
}

/// Whether a server or an agent holds the lock of the data directory.
fn is_in_use(data_dir: &Path) -> bool {
    File::open(data_dir.join("lock")).is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

fn judge<T>(port: u16, bound: io::Result<T>, when_taken: Outcome, advice: &str) -> Finding {
    let check = format!("port {port}");
    match bound {
        Ok(_) => Finding::ok(check, "free"),
        Err(error) if error.kind() == ErrorKind::AddrInUse => {
            let remedy = format!("find the program with `ss -tulpn sport = :{port}` and stop it{advice}");
            Finding { outcome: when_taken, ..Finding::warning(check, "in use", remedy) }
        }
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Finding::warning(check, "not checked", "run this as root"),
        Err(error) => Finding { outcome: when_taken, ..Finding::warning(check, error.to_string(), "check the host's addresses") },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::doctor::Server;

    #[test]
    fn a_taken_port_fails_unless_tricorn_is_running() {
        let (dir, listener) = (tempfile::tempdir().unwrap(), TcpListener::bind("127.0.0.1:0").unwrap());
        let address = listener.local_addr().unwrap();
        let server = Server { bind_address: Some(address.ip()), ports: vec![(address.port(), "--api-port"), (0, "--etcd-port")] };
        let plan = Plan { data_dir: dir.path().into(), server: Some(server), worker: None };
        let lock = File::create(dir.path().join("lock")).unwrap();

        let findings = examine(&plan);
        assert_eq!([findings[0].outcome, findings[1].outcome], [Outcome::Failed, Outcome::Ok]);
        assert!(findings[0].remedy.as_ref().unwrap().contains("--api-port"));

        lock.lock().unwrap();
        assert!(matches!(examine(&plan)[..], [Finding { outcome: Outcome::Ok, .. }]));
    }
}
