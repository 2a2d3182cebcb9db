//! Parses and resolves the URLs in etcd's flags.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context, Result, bail};

pub const DEFAULT_PEER_URL: &str = "http://localhost:2380";

/// A URL and the flag that it came from, for error messages.
pub type FlagUrl<'a> = (&'static str, &'a str);

/// Whether a URL uses TLS.
pub fn is_secure(url: &str) -> bool {
    url.starts_with("https://") || url.starts_with("unixs://")
}

/// The host of a URL, in the form that a certificate uses.
pub fn host(url: &str) -> Option<String> {
    Some(url.parse::<http::Uri>().ok()?.host()?.trim_matches(['[', ']']).to_owned())
}

/// Parses one URL of a comma-separated list, which may have spaces after its commas.
pub fn parse_url(text: &str) -> Result<String> {
    if !text.contains(":/") {
        bail!("expected a URL such as http://HOST:PORT");
    }
    Ok(text.trim().to_owned())
}

/// The socket address of a URL.
pub async fn resolve(url: &str, flag: &str) -> Result<SocketAddr> {
    // Prefer IPv4 if the host has both kinds of address.
    addresses(url, flag)
        .await?
        .into_iter()
        .min_by_key(SocketAddr::is_ipv6)
        .with_context(|| format!("{flag} {url}: the host has no address"))
}

/// All socket addresses of a URL.
pub async fn addresses(url: &str, flag: &str) -> Result<Vec<SocketAddr>> {
    let uri: http::Uri = url.parse().with_context(|| format!("{flag} {url}"))?;
    // A misspelled scheme must not open a port without TLS.
    let (Some(("http" | "https", _)), Some(host), Some(port)) = (url.split_once("://"), uri.host(), uri.port_u16()) else {
        bail!("{flag} {url}: expected http://HOST:PORT or https://HOST:PORT")
    };
    let addresses = tokio::net::lookup_host((host.trim_matches(['[', ']']), port)).await.with_context(|| format!("{flag} {url}"))?;
    Ok(addresses.collect())
}

/// The source address of outgoing peer connections with the feature gate `SetMemberLocalAddr`: the first routable address in `urls`.
pub fn source_address(urls: &[String]) -> Option<IpAddr> {
    let address = |url: &String| host(url)?.parse::<IpAddr>().ok();
    urls.iter().filter_map(address).find(|address| !address.is_loopback() && !address.is_unspecified())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn peer_urls_must_be_http_or_https() {
        for scheme in ["unix", "unixs", "unixx", "htps", "HTTPS"] {
            assert!(resolve(&format!("{scheme}://127.0.0.1:1"), "--listen-peer-urls").await.is_err(), "{scheme}");
        }
    }

    #[test]
    fn the_source_address_is_the_first_routable_one() {
        let of = |urls: &str| source_address(&Vec::from_iter(urls.split(' ').map(str::to_owned))).map(|address| address.to_string());
        assert_eq!(of("http://m1:2380 http://127.0.0.1:2380 http://0.0.0.0:2380"), None);
        assert_eq!(of("http://m1:2380 https://[fd00::1]:2380 http://10.0.0.1:2380").as_deref(), Some("fd00::1"));
    }
}
