//! The flags of the metrics port.

use anyhow::Result;

use crate::server::metrics::Config;

#[derive(clap::Args)]
#[group(id = "metrics")]
pub struct Flags {
    /// Where the control plane's metrics and health are served, over HTTP without authentication; or `off` [default: 127.0.0.1:10251, if
    /// that port is free]
    #[arg(long, env = "TRICORN_SERVER_METRICS_BIND_ADDRESS", value_name = "IP:PORT", value_parser = parse)]
    server_metrics_bind_address: Option<Config>,
}

impl Flags {
    /// Checks that a chosen address is free, before the server creates anything.
    pub fn config(self) -> Result<Config> {
        let config = self.server_metrics_bind_address.unwrap_or_default();
        config.check_free()?;
        Ok(config)
    }
}

fn parse(text: &str) -> Result<Config, &'static str> {
    match text.parse::<std::net::SocketAddr>() {
        Ok(address) if address.port() != 0 => Ok(Config::At(address)),
        _ if text == "off" => Ok(Config::Off),
        _ => Err("expected an IP address and a port, such as 0.0.0.0:10251 or [::]:10251, or off"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_value_is_an_address_with_a_port_or_off() {
        assert_eq!(parse("off"), Ok(Config::Off));
        assert_eq!(parse("[::]:10251"), Ok(Config::At("[::]:10251".parse().unwrap())));
        for text in ["", "10251", ":10251", "0.0.0.0", "localhost:10251", "127.0.0.1:0"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
