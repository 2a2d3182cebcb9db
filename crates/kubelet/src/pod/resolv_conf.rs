//! The host's resolver configuration, which pods inherit and to whose name servers cluster DNS forwards.

use std::path::{Path, PathBuf};

use crate::error::{Error, Result};

const SYSTEM_PATH: &str = "/etc/resolv.conf";
/// Where systemd-resolved lists the real name servers behind its stub.
const SYSTEMD_PATH: &str = "/run/systemd/resolve/resolv.conf";
const SYSTEMD_STUBS: [&str; 2] = ["127.0.0.53", "127.0.0.54"];

/// The content of a `resolv.conf` file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ResolvConf {
    /// Addresses as they are written; an IPv6 address may have a `%zone`.
    pub nameservers: Vec<String>,
    /// Search domains, without a trailing dot.
    pub searches: Vec<String>,
    /// Each `name` or `name:value`, one for each name.
    pub options: Vec<String>,
}

impl ResolvConf {
    /// `/etc/resolv.conf`, unless that names only the stub of systemd-resolved, which pods cannot reach.
    pub fn default_path() -> PathBuf {
        choose(Path::new(SYSTEM_PATH), Path::new(SYSTEMD_PATH)).to_owned()
    }

    /// Reads a file. Only one of the default files may be missing, and then counts as empty.
    pub fn read(path: &Path) -> Result<Self> {
        match std::fs::read(path) {
            Ok(bytes) => Ok(Self::parse(&String::from_utf8_lossy(&bytes))),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound && (path == SYSTEM_PATH || path == SYSTEMD_PATH) => {
                Ok(Self::default())
            }
            Err(error) => Err(Error::io("read the resolver configuration", path)(error)),
        }
    }

    pub(crate) fn parse(text: &str) -> Self {
        let mut config = Self::default();
        for line in text.trim_start_matches('\u{feff}').lines() {
            let mut words = line.split(['#', ';']).next().unwrap_or_default().split_whitespace();
            match words.next() {
                Some("nameserver") => config.nameservers.extend(words.next().map(str::to_owned)),
                Some("search" | "domain") => {
                    config.searches = words.map(|word| word.trim_end_matches('.').to_owned()).filter(|domain| !domain.is_empty()).collect();
                }
                Some("options") => words.for_each(|option| config.set_option(option.to_owned())),
                _ => {}
            }
        }
        config
    }

    /// Adds an option in place of any other of its name.
    pub(crate) fn set_option(&mut self, option: String) {
        self.options.retain(|known| known.split(':').next() != option.split(':').next());
        self.options.push(option);
    }
}

fn choose<'a>(system: &'a Path, systemd: &'a Path) -> &'a Path {
    let servers = ResolvConf::read(system).unwrap_or_default().nameservers;
    let is_stub = !servers.is_empty() && servers.iter().all(|server| SYSTEMD_STUBS.contains(&server.as_str()));
    if is_stub && systemd.exists() { systemd } else { system }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_are_skipped_and_later_lines_win() {
        let text = "\u{feff}nameserver 192.0.2.1 # first\r\n;nameserver 192.0.2.9\nnameserver\tfe80::1%eth0\nsearch old.test\n\
                    search a.test. . b.test\noptions ndots:2 edns0\noptions ndots:3";
        let config = ResolvConf::parse(text);
        assert_eq!(config.nameservers, ["192.0.2.1", "fe80::1%eth0"]);
        assert_eq!(config.searches, ["a.test", "b.test"]);
        assert_eq!(config.options, ["edns0", "ndots:3"]);
    }

    #[test]
    fn the_stub_of_systemd_resolved_gives_way_to_its_upstream_servers() {
        let directory = tempfile::tempdir().unwrap();
        let (system, systemd) = (directory.path().join("etc"), directory.path().join("run"));
        std::fs::write(&system, "nameserver 127.0.0.53\n").unwrap();
        assert_eq!(choose(&system, &systemd), system, "systemd's file is missing");
        assert!(ResolvConf::read(&systemd).is_err());
        std::fs::write(&systemd, "nameserver 192.0.2.1\n").unwrap();
        assert_eq!(choose(&system, &systemd), systemd);
        std::fs::write(&system, "nameserver 192.0.2.2\n").unwrap();
        assert_eq!(choose(&system, &systemd), system);
    }
}
