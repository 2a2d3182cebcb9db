//! What `tricorn etcd` serves to its clients, and where.

use std::time::Duration;

use anyhow::Result;
use clap::ArgAction;
use clap::builder::BoolishValueParser;
use tricorn_etcd_api::{Address, EtcdApiConfig};

use super::{age, age_or_none, resolve, url};
use crate::commands::etcd_tls::{Named, is_secure};
use crate::open_files;

const CLIENTS: &str = "--listen-client-urls";
const HTTP: &str = "--listen-client-http-urls";
const METRICS: &str = "--listen-metrics-urls";
/// As with etcd. A bare number in its file counts nanoseconds.
const LEAST_PROGRESS: Duration = Duration::from_millis(100);

/// The flags.
#[derive(clap::Args)]
pub struct ClientArgs {
    /// Where it listens for clients: http://HOST:PORT or unix://PATH; with TLS, https or unixs
    #[arg(long, env = "ETCD_LISTEN_CLIENT_URLS", value_delimiter = ',', value_parser = url, default_value = "http://localhost:2379")]
    listen_client_urls: Vec<String>,
    /// Where it listens for all that is not gRPC: the API as JSON, metrics and health. --listen-client-urls then takes gRPC alone
    #[arg(long, env = "ETCD_LISTEN_CLIENT_HTTP_URLS", value_delimiter = ',', value_parser = url)]
    listen_client_http_urls: Vec<String>,
    /// Further addresses for metrics and health. https there is that of clients
    #[arg(long, env = "ETCD_LISTEN_METRICS_URLS", value_delimiter = ',', value_parser = url)]
    listen_metrics_urls: Vec<String>,
    /// Whether the API is served as JSON, too
    #[arg(
        long, env = "ETCD_ENABLE_GRPC_GATEWAY", default_value_t = true, action = ArgAction::Set, num_args = 0..=1, require_equals = true,
        default_missing_value = "true", value_parser = BoolishValueParser::new()
    )]
    enable_grpc_gateway: bool,
    /// The hosts under whose names HTTP requests without TLS are taken [default: all]. Naming them keeps pages of strangers, which browsers
    /// show to people near by, from using this member
    #[arg(long, env = "ETCD_HOST_WHITELIST", value_delimiter = ',')]
    host_whitelist: Vec<String>,
    /// Where pages come from that may read answers in a browser, such as https://HOST:PORT; * for all [default: none, unlike etcd]
    #[arg(long, env = "ETCD_CORS", value_delimiter = ',')]
    cors: Vec<String>,
    /// Most requests and streams under way at once on one connection [default: 10000]
    #[arg(long, env = "ETCD_MAX_CONCURRENT_STREAMS")]
    max_concurrent_streams: Option<u32>,
    /// How long a connection is quiet before its client is asked whether it is there, such as 2h; 0 for never [default: 30s]
    #[arg(long, env = "ETCD_GRPC_KEEPALIVE_INTERVAL", value_parser = age_or_none)]
    grpc_keepalive_interval: Option<Duration>,
    /// How long the client may take to answer that [default: 20s]
    #[arg(long, env = "ETCD_GRPC_KEEPALIVE_TIMEOUT", value_parser = age_or_none)]
    grpc_keepalive_timeout: Option<Duration>,
    /// How often a watch that asks for it is told how far the store has come, such as 5s [default: 10m]
    #[arg(long, env = "ETCD_WATCH_PROGRESS_NOTIFY_INTERVAL", value_parser = age)]
    watch_progress_notify_interval: Option<Duration>,
}

impl ClientArgs {
    /// The URLs whose TLS is that of clients. Metrics without any are usual, and nothing to wonder about.
    pub fn urls(&self) -> Vec<Named<'_>> {
        let clients = self.listen_client_urls.iter().map(|url| (CLIENTS, url.as_str()));
        let http = self.listen_client_http_urls.iter().map(|url| (HTTP, url.as_str()));
        let metrics = self.listen_metrics_urls.iter().map(|url| (METRICS, url.as_str())).filter(|(_, url)| is_secure(url));
        clients.chain(http).chain(metrics).collect()
    }

    /// The settings of the door, but for who may come in.
    pub async fn config(&self) -> Result<EtcdApiConfig> {
        let usual = EtcdApiConfig::default();
        let mut kinds = Vec::new();
        let timeout = self.grpc_keepalive_timeout.unwrap_or(usual.ping_timeout);
        let interval = self.grpc_keepalive_interval.or(usual.ping_interval);
        Ok(EtcdApiConfig {
            listen: listen(&self.listen_client_urls, CLIENTS, &mut kinds).await?,
            http_listen: listen(&self.listen_client_http_urls, HTTP, &mut kinds).await?,
            metrics_listen: listen(&self.listen_metrics_urls, METRICS, &mut kinds).await?,
            without_tls: kinds.into_iter().filter(|(_, has_tls)| !has_tls).map(|(address, _)| address).collect(),
            gateway: self.enable_grpc_gateway,
            hosts: self.host_whitelist.iter().filter(|host| !host.is_empty()).cloned().collect(),
            origins: self.cors.clone(),
            max_concurrent_streams: self.max_concurrent_streams.unwrap_or(usual.max_concurrent_streams),
            // As with etcd, no time for either is no question at all.
            ping_interval: interval.filter(|interval| !interval.is_zero() && !timeout.is_zero()),
            ping_timeout: timeout,
            progress_interval: self.watch_progress_notify_interval.unwrap_or(usual.progress_interval).max(LEAST_PROGRESS),
            max_connections: open_files::connections(usual.max_connections, 15),
            max_metrics_connections: open_files::connections(usual.max_metrics_connections, 1),
            ..usual
        })
    }
}

/// The addresses that URLs mean. Each is noted in `kinds`, too, with whether TLS is spoken there.
async fn listen(urls: &[String], flag: &str, kinds: &mut Vec<(Address, bool)>) -> Result<Vec<Address>> {
    let mut addresses = Vec::new();
    // kubeadm names 127.0.0.1 twice where that is the address of the host.
    for (_, url) in urls.iter().enumerate().filter(|(at, url)| !urls[..*at].contains(url)) {
        let address = match url.split_once("://") {
            Some(("unix" | "unixs", path)) if !path.is_empty() => Address::Unix(path.into()),
            Some(("http" | "https", _)) => Address::Tcp(resolve(url, flag).await?),
            _ => anyhow::bail!("{flag} {url}: want http://HOST:PORT, https://HOST:PORT, unix://PATH or unixs://PATH"),
        };
        // With port 0 both could be listened at, and neither would have TLS.
        if kinds.contains(&(address.clone(), !is_secure(url))) {
            anyhow::bail!("{flag} {url}: {address} is named both with TLS and without: give each a port of its own");
        }
        kinds.push((address.clone(), is_secure(url)));
        addresses.push(address);
    }
    Ok(addresses)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        clients: ClientArgs,
    }

    fn parsed(flags: &str) -> ClientArgs {
        Line::try_parse_from(std::iter::once("etcd").chain(flags.split_whitespace())).unwrap().clients
    }

    #[tokio::test]
    async fn each_url_has_its_own_kind() {
        let args = parsed(
            "--listen-client-urls https://10.0.0.1:1,http://127.0.0.1:1 --listen-client-http-urls https://127.0.0.1:2 \
             --listen-metrics-urls http://127.0.0.1:3,https://[::1]:3",
        );
        let urls: Vec<_> = args.urls().into_iter().map(|(_, url)| url).collect();
        assert_eq!(urls, ["https://10.0.0.1:1", "http://127.0.0.1:1", "https://127.0.0.1:2", "https://[::1]:3"]);
        let config = args.config().await.unwrap();
        assert_eq!((config.listen.len(), config.http_listen.len(), config.metrics_listen.len()), (2, 1, 2));
        assert_eq!(config.without_tls, ["127.0.0.1:1", "127.0.0.1:3"].map(|address| Address::Tcp(address.parse().unwrap())));
    }

    #[tokio::test]
    async fn clients_are_asked_as_etcds_flags_say() {
        let (second, usual) = (Duration::from_secs(1), EtcdApiConfig::default());
        for (flags, expected) in [
            ("", usual.ping_interval),
            ("--grpc-keepalive-interval 2h0m0s", Some(second * 7200)),
            // A number in etcd's configuration file.
            ("--grpc-keepalive-interval 1000000000ns --grpc-keepalive-timeout 1s", Some(second)),
            ("--grpc-keepalive-interval 0s", None),
            ("--grpc-keepalive-timeout 0", None),
        ] {
            assert_eq!(parsed(flags).config().await.unwrap().ping_interval, expected, "{flags}");
        }
        assert_eq!(parsed("--watch-progress-notify-interval 5ns").config().await.unwrap().progress_interval, LEAST_PROGRESS);
    }

    #[tokio::test]
    async fn a_url_counts_once_and_no_other_scheme_is_taken_for_http() {
        assert_eq!(parsed("--listen-client-urls http://127.0.0.1:1,http://127.0.0.1:1").config().await.unwrap().listen.len(), 1);
        let sockets = parsed("--listen-client-urls unixs://127.0.0.1:1,unix:///a/b").config().await.unwrap();
        assert_eq!(sockets.listen, ["127.0.0.1:1", "/a/b"].map(|path| Address::Unix(path.into())));
        assert_eq!(sockets.without_tls, sockets.listen[1..]);
        let both = parsed("--listen-client-urls https://127.0.0.1:0 --listen-metrics-urls http://127.0.0.1:0").config().await;
        assert!(both.is_err_and(|error| error.to_string().contains("both with TLS and without")));
        for scheme in ["unixx", "htps", "HTTPS"] {
            let refused = parsed(&format!("--listen-client-urls {scheme}://127.0.0.1:1")).config().await;
            assert!(refused.is_err_and(|error| error.to_string().contains("unix://PATH")), "{scheme}");
        }
    }
}
