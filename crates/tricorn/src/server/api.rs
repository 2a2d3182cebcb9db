//! The settings of a server's Kubernetes API.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use anyhow::{Context, Result};
use tricorn_apiserver::ApiServerConfig;
use tricorn_cluster::join::ServerMembership;
use tricorn_cluster::protocol::{Addon, NetworkSettings};
use tricorn_cluster::routes::{RouteState, router};
use tricorn_cluster::{JoinTokens, ServerCertificates, ServerNames};
use tricorn_meta::IpFamily;
use tricorn_pki::{ClientAuth, TlsPolicy, server_config};
use tricorn_store::Store;

use super::config::Config;
use super::networks::api_service_address;
use crate::process::host::default_route_address_of;
use crate::process::{flags, open_files};

/// The port of the Service `kubernetes`.
const API_SERVICE_PORT: u16 = 443;

/// The names for which the server's certificate must be valid.
pub fn server_names(config: &Config, settings: &NetworkSettings) -> Result<ServerNames> {
    Ok(ServerNames {
        name: config.join.name.clone(),
        address: config.advertise_address,
        service: api_service_address(&settings.service_cidr)?,
        domain: settings.cluster_domain.clone(),
        extra_sans: config.tls_san.iter().cloned().chain(config.vip.address.map(|vip| vip.to_string())).collect(),
    })
}

/// The address at which pods reach this server. Like the Service `kubernetes`, it is of the cluster's primary family.
pub fn endpoint_address(config: &Config, settings: &NetworkSettings) -> Result<IpAddr> {
    let (advertised, family) = (config.advertise_address, IpFamily::of(api_service_address(&settings.service_cidr)?));
    if IpFamily::of(advertised) == family || advertised.is_loopback() {
        return Ok(advertised);
    }
    default_route_address_of(family).filter(|_| config.bind_address.is_none()).with_context(|| {
        format!(
            "pods reach the API over {family}, the family of the first --service-cidr, but this server advertises {advertised}: set \
             --advertise-address, and --bind-address if it is given, to an {family} address"
        )
    })
}

/// The API server's settings, including the routes under `/tricorn/v1/` and authentication with join tokens.
pub fn api_config(
    config: &Config,
    membership: &ServerMembership,
    certificates: &Arc<ServerCertificates>,
    store: &Store,
) -> Result<ApiServerConfig> {
    let ServerMembership { keys, settings, .. } = membership;
    let tokens = JoinTokens::new(store.clone(), keys.join_authority().hash());
    let kubelet_tls =
        TlsPolicy::default().client_config(certificates.authorities.clone(), Some(certificates.kubelet_client.clone()), &["http/1.1"])?;
    // The server is a member already, and the others may need its vote.
    let address = endpoint_address(config, settings).unwrap_or_else(|error| {
        tracing::warn!(error = format!("{error:#}"), "this server is not an endpoint of the Service kubernetes");
        config.advertise_address
    });
    let mut api = config.api.apply_to(ApiServerConfig::new(address, config.api_port, certificates.service_account.clone()));
    api.flags = flags::recorded();
    api.name.clone_from(&config.join.name);
    if address != config.advertise_address {
        // The certificate is not valid for this address, and pods may be unable to reach the advertised one.
        api.jwks_address = Some(SocketAddr::new(api_service_address(&settings.service_cidr)?, API_SERVICE_PORT));
    }
    // The remaining quarter is for the etcd API and for streams to kubelets.
    api.max_connections = open_files::connection_limit(api.max_connections, 12);
    api.service_ranges = settings.service_ranges()?;
    api.cluster_dns = settings.cluster_dns.parse().ok();
    api.reserve_cluster_dns = !config.disabled.contains(&Addon::Dns);
    api.resource_metrics = !config.disabled.contains(&Addon::Metrics);
    api.token_authenticator = Some(Arc::new(tokens.clone()));
    api.revoked_certificates = membership.revocations.certificates.clone();
    api.kubelet_tls = Some(Arc::new(kubelet_tls));
    api.front_proxy = Some(certificates.front_proxy());
    api.extra_routes = router(RouteState {
        name: config.join.name.clone(),
        serving_names: server_names(config, settings)?.all(),
        store: store.clone(),
        encryption: config.api.encryption.encryption.clone(),
        certificates: certificates.clone(),
        tokens,
        revocations: membership.revocations.clone(),
        settings: settings.clone(),
        disabled: config.disabled.clone(),
        data_dir: config.join.data_dir.clone(),
        vip: config.vip.address,
        backups: super::backup::config(config),
        shared_settings: super::status::shared_settings(config),
        api_port: config.api_port,
    });
    Ok(api)
}

/// The TLS settings of the API's listener. A client certificate is optional, since clients may use tokens instead.
pub fn tls_config(certificates: &ServerCertificates) -> Result<Arc<rustls::ServerConfig>> {
    let clients = ClientAuth::Optional(certificates.authorities.clone());
    Ok(Arc::new(server_config(certificates.server.clone(), &clients, &["h2", "http/1.1"])?))
}
