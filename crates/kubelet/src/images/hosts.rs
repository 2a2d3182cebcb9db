//! Writes the mirrors and TLS settings of `registries.yaml` as containerd's `hosts.toml` files.
//!
//! Credentials are not written: they travel with each pull request.

use std::collections::BTreeSet;
use std::path::Path;

use super::registries::{API_PATH, Endpoint, Registries, Tls, WILDCARD, api_host, registry_name};
use crate::error::{Error, Result};

impl Registries {
    /// Replaces the content of containerd's registry `config_path`.
    pub fn write_hosts(&self, directory: &Path) -> Result<()> {
        crate::volumes::remove_tree(directory).map_err(Error::io("remove", directory))?;
        for registry in self.mirrors.keys().chain(self.tls.keys()).collect::<BTreeSet<_>>() {
            let folder = directory.join(if registry == WILDCARD { "_default" } else { registry });
            std::fs::create_dir_all(&folder).map_err(Error::io("create", &folder))?;
            let file = folder.join("hosts.toml");
            std::fs::write(&file, self.hosts_toml(registry)).map_err(Error::io("write", &file))?;
        }
        Ok(())
    }

    /// containerd tries the `host` tables in order, and then the server at the top of the file.
    fn hosts_toml(&self, registry: &str) -> String {
        let endpoints = self.endpoints(registry);
        let lists_itself = endpoints.iter().any(|endpoint| endpoint.host == api_host(registry) && endpoint.path == API_PATH);
        let (mirrors, server) = match endpoints.split_last() {
            Some((last, others)) if lists_itself => (others, Some(last.clone())),
            // Without a server containerd would use plain HTTP for localhost, whatever its TLS settings.
            _ if registry != WILDCARD && self.tls.contains_key(registry) => {
                (endpoints, Some(Endpoint { is_plain_http: false, host: api_host(registry).to_owned(), path: API_PATH.to_owned() }))
            }
            _ => (endpoints, None),
        };
        let mut text = match &server {
            Some(server) => format!("server = \"{server}\"\n{}", self.endpoint_settings(server)),
            None => self.tls.get(WILDCARD).map(tls_settings).unwrap_or_default(),
        };
        // containerd 1.6 ignores a file that lacks this table.
        text.push_str("\n[host]\n");
        for mirror in mirrors {
            text.push_str(&format!("\n[host.\"{mirror}\"]\n{}", self.endpoint_settings(mirror)));
        }
        text
    }

    fn endpoint_settings(&self, endpoint: &Endpoint) -> String {
        let tls = self.tls.get(registry_name(&endpoint.host)).or_else(|| self.tls.get(WILDCARD));
        format!("override_path = true\n{}", tls.map(tls_settings).unwrap_or_default())
    }
}

fn tls_settings(tls: &Tls) -> String {
    let ca = tls.ca_file.as_deref().map(|file| format!("ca = {}\n", toml_path(file)));
    let pair = tls.cert_file.as_deref().zip(tls.key_file.as_deref());
    let client = pair.map(|(certificate, key)| format!("client = [[{}, {}]]\n", toml_path(certificate), toml_path(key)));
    let skip_verify = (tls.insecure_skip_verify == Some(true)).then(|| "skip_verify = true\n".to_owned());
    [ca, client, skip_verify].into_iter().flatten().collect()
}

fn toml_path(path: &Path) -> toml::Value {
    path.to_string_lossy().into_owned().into()
}

#[cfg(test)]
mod tests {
    use super::super::registries::tests::parse;
    use super::*;

    #[test]
    fn a_plain_http_registry_has_no_https_fallback() {
        let registries = parse("mirrors: {'r.test:5000': {endpoint: ['http://r.test:5000']}}").unwrap();
        assert_eq!(registries.hosts_toml("r.test:5000"), "server = \"http://r.test:5000/v2\"\noverride_path = true\n\n[host]\n");
    }

    #[test]
    fn each_endpoint_has_the_tls_settings_of_its_own_host() {
        let yaml = "{mirrors: {'*': {endpoint: [m.test]}}, configs: {m.test: {tls: {insecure_skip_verify: true}}}}";
        let mut registries = parse(yaml).unwrap();
        registries.tls.insert("r.test".into(), Tls { ca_file: Some("/a \"b\"\\c".into()), ..Tls::default() });
        let mirror = "\n[host]\n\n[host.\"https://m.test/v2\"]\noverride_path = true\nskip_verify = true\n";
        assert_eq!(registries.hosts_toml(WILDCARD), mirror);
        let server = "server = \"https://r.test/v2\"\noverride_path = true\nca = '/a \"b\"\\c'\n";
        assert_eq!(registries.hosts_toml("r.test"), format!("{server}{mirror}"));
    }

    #[test]
    fn files_of_an_earlier_configuration_are_removed() {
        let directory = tempfile::tempdir().unwrap();
        let hosts = directory.path().join("hosts");
        parse("mirrors: {old.test: {endpoint: [m.test]}}").unwrap().write_hosts(&hosts).unwrap();
        parse("mirrors: {'*': {endpoint: [m.test]}}").unwrap().write_hosts(&hosts).unwrap();
        let names: Vec<_> = std::fs::read_dir(&hosts).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(names, ["_default"]);
    }
}
