//! The handlers of probes and lifecycle hooks: exec, HTTP, TCP, gRPC and sleep.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, HTTPGetAction, LifecycleHandler, Probe};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use tokio::net::TcpStream;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use super::http::{HttpGet, Response};
use crate::cri::Cri;
use crate::pod::env::expand;
use crate::pod::size_limit::SizeLimit;

/// Output of a probe that is kept for its event.
pub(super) const MAX_OUTPUT_BYTES: usize = 10 << 10;

const PROBE_USER_AGENT: &str = "kube-probe/1.37";

/// The outcome of an action: a success, perhaps with a warning, or a failure with its cause.
pub type Outcome = Result<Option<String>, String>;

/// One action, with its ports, addresses and variables resolved.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Run a command in the container.
    Exec(Vec<String>),
    /// GET a URL, for a probe: the status decides.
    HttpProbe(HttpGet),
    /// GET a URL, for a hook: as upstream, any response is a success.
    HttpHook(HttpGet),
    /// Open a connection.
    Tcp(String),
    /// Call the gRPC health service.
    Grpc {
        /// Where to connect.
        address: SocketAddr,
        /// Which service's health.
        service: String,
    },
    /// Wait.
    Sleep(Duration),
}

/// The number of the container's port called `name`.
fn named_port(container: &Container, name: &str) -> Option<i32> {
    container.ports.iter().flatten().find(|port| port.name.as_deref() == Some(name)).map(|port| port.container_port)
}

fn port(container: &Container, port: &IntOrString) -> Result<u16, String> {
    let number = match port {
        IntOrString::Int(number) => Some(*number),
        IntOrString::String(name) => named_port(container, name).or_else(|| name.parse().ok()),
    };
    match (number.map(u16::try_from), port) {
        (Some(Ok(number)), _) if number > 0 => Ok(number),
        (_, IntOrString::Int(number)) => Err(format!("invalid port {number}")),
        (_, IntOrString::String(name)) => Err(format!("invalid port \"{name}\"")),
    }
}

fn join(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

fn http(get: &HTTPGetAction, container: &Container, address: Option<IpAddr>, user_agent: &'static str) -> Result<HttpGet, String> {
    let host = get.host.clone().filter(|host| !host.is_empty()).or_else(|| address.map(|address| address.to_string()));
    let host = host.ok_or("the pod has no address")?;
    let scheme = if get.scheme.as_deref() == Some("HTTPS") { "https" } else { "http" };
    let path = get.path.as_deref().unwrap_or_default();
    let url = format!("{scheme}://{}/{}", join(&host, port(container, &get.port)?), path.strip_prefix('/').unwrap_or(path));
    let headers = get.http_headers.iter().flatten().map(|header| (header.name.clone(), header.value.clone())).collect();
    Ok(HttpGet { url: url.parse().map_err(|error| format!("invalid URL {url:?}: {error}"))?, headers, user_agent })
}

fn outcome_of_response(response: Response) -> Outcome {
    match response.status.as_u16() {
        200..300 => Ok(None),
        300..400 => Ok(Some(format!("Probe terminated redirects, Response body: {}", String::from_utf8_lossy(&response.body)))),
        code => Err(format!("HTTP probe failed with statuscode: {code}")),
    }
}

impl Action {
    /// A probe's action.
    pub fn of_probe(probe: &Probe, container: &Container, address: IpAddr) -> Result<Self, String> {
        if let Some(exec) = &probe.exec {
            // As upstream, only variables with literal values are expanded.
            let known = container.env.iter().flatten().map(|one| (one.name.clone(), one.value.clone().unwrap_or_default())).collect();
            let mut size_limit = SizeLimit::COMMAND;
            exec.command.iter().flatten().map(|word| expand(word, &known, &mut size_limit)).collect::<Result<_, _>>().map(Self::Exec)
        } else if let Some(get) = &probe.http_get {
            http(get, container, Some(address), PROBE_USER_AGENT).map(Self::HttpProbe)
        } else if let Some(socket) = &probe.tcp_socket {
            let host = socket.host.clone().filter(|host| !host.is_empty()).unwrap_or_else(|| address.to_string());
            Ok(Self::Tcp(join(&host, port(container, &socket.port)?)))
        } else if let Some(grpc) = &probe.grpc {
            let port = u16::try_from(grpc.port).map_err(|_| format!("invalid port {}", grpc.port))?;
            Ok(Self::Grpc { address: SocketAddr::new(address, port), service: grpc.service.clone().unwrap_or_default() })
        } else {
            Err("missing probe handler".into())
        }
    }

    /// A lifecycle hook's action.
    pub fn of_hook(hook: &LifecycleHandler, container: &Container, address: Option<IpAddr>) -> Result<Self, String> {
        if let Some(exec) = &hook.exec {
            Ok(Self::Exec(exec.command.clone().unwrap_or_default()))
        } else if let Some(get) = &hook.http_get {
            http(get, container, address, "kube-lifecycle/1.37").map(Self::HttpHook)
        } else if let Some(sleep) = &hook.sleep {
            Ok(Self::Sleep(Duration::from_secs(sleep.seconds.max(0) as u64)))
        } else {
            Err("invalid handler: neither exec, httpGet nor sleep".into())
        }
    }

    /// Runs the action. An error is the cause of its failure.
    pub async fn run(&self, cri: &Cri, container_id: &str, timeout: Duration) -> Result<(), String> {
        self.try_run(cri, container_id, timeout).await.map_err(|error| error.to_string())?.map(drop)
    }

    /// Like [`Action::run`], but returns a runtime error separately, since that says nothing about the container's health.
    pub async fn try_run(&self, cri: &Cri, container_id: &str, timeout: Duration) -> crate::Result<Outcome> {
        let network = async {
            Ok(match self {
                Self::HttpProbe(get) => get.send().await.and_then(outcome_of_response),
                Self::HttpHook(get) => get.send().await.map(|_| None),
                Self::Tcp(address) => connect(address).await.map(|_| None),
                Self::Grpc { address, service } => grpc(*address, service).await.map(|()| None),
                Self::Sleep(duration) => {
                    tokio::time::sleep(*duration).await;
                    Ok(None)
                }
                Self::Exec(command) => exec(cri, container_id, command, timeout).await?.map(|()| None),
            })
        };
        // For exec the runtime enforces the timeout, because it can kill the process.
        let outer = if matches!(self, Self::Exec(_)) { timeout.saturating_add(Duration::from_secs(15)) } else { timeout };
        match tokio::time::timeout(outer, network).await {
            Ok(result) => result,
            Err(_) => Ok(Err(match self {
                Self::HttpProbe(get) | Self::HttpHook(get) => {
                    format!("Get \"{}\": context deadline exceeded (Client.Timeout exceeded while awaiting headers)", get.url)
                }
                Self::Tcp(address) => format!("dial tcp {address}: i/o timeout"),
                Self::Grpc { address, .. } => {
                    format!("timeout: failed to connect service \"{address}\" within {timeout:?}: context deadline exceeded")
                }
                _ => format!("timed out after {timeout:?}"),
            })),
        }
    }
}

async fn exec(cri: &Cri, container_id: &str, command: &[String], timeout: Duration) -> crate::Result<Result<(), String>> {
    let timed_out = || Err(format!("command timed out: \"{}\" timed out after {timeout:?}", command.join(" ")));
    Ok(match cri.exec_sync(container_id, command, timeout).await {
        Ok(response) if response.exit_code == 0 => Ok(()),
        Ok(response) => {
            let mut output = response.stdout.to_vec();
            output.extend_from_slice(&response.stderr);
            output.truncate(MAX_OUTPUT_BYTES);
            Err(String::from_utf8_lossy(&output).into_owned())
        }
        Err(crate::Error::Runtime { status, .. }) if status.code() == tonic::Code::DeadlineExceeded => timed_out(),
        // The runtime kills only the command itself, and then waits until its children close their output.
        Err(crate::Error::Timeout { .. }) => timed_out(),
        Err(error) => return Err(error),
    })
}

/// Connects to `address`. Errors are worded as by Go's `net` package, as in upstream's events.
pub(super) async fn connect(address: &str) -> Result<TcpStream, String> {
    TcpStream::connect(address).await.map_err(|error| {
        let why = match error.kind() {
            std::io::ErrorKind::ConnectionRefused => "connect: connection refused".to_owned(),
            std::io::ErrorKind::HostUnreachable => "connect: no route to host".to_owned(),
            std::io::ErrorKind::TimedOut => "i/o timeout".to_owned(),
            _ => error.to_string(),
        };
        format!("dial tcp {address}: {why}")
    })
}

async fn grpc(address: SocketAddr, service: &str) -> Result<(), String> {
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{address}"));
    let endpoint = endpoint.and_then(|endpoint| endpoint.user_agent(PROBE_USER_AGENT)).map_err(|error| error.to_string())?;
    let channel = endpoint.connect().await.map_err(|error| format!("error: failed to connect service at \"{address}\": {error}"))?;
    let response = HealthClient::new(channel).check(HealthCheckRequest { service: service.to_owned() }).await;
    let failed = |status: tonic::Status| match status.code() {
        tonic::Code::Unimplemented => {
            format!("error: this server does not implement the grpc health protocol (grpc.health.v1.Health): {}", status.message())
        }
        code => format!("error: health rpc probe failed: rpc error: code = {code:?} desc = {}", status.message()),
    };
    match response.map_err(failed)?.into_inner().status() {
        ServingStatus::Serving => Ok(()),
        status => Err(format!("service unhealthy (responded with \"{}\")", status.as_str_name())),
    }
}

#[cfg(test)]
mod tests {
    use tonic::transport::Server;
    use tonic::transport::server::TcpIncoming;

    use super::*;

    #[tokio::test]
    async fn a_grpc_probe_succeeds_only_for_a_serving_service() {
        let (reporter, health) = tonic_health::server::health_reporter();
        reporter.set_service_status("down", tonic_health::ServingStatus::NotServing).await;
        let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = incoming.local_addr().unwrap();
        let _server = tokio::task::JoinSet::from_iter([Server::builder().add_service(health).serve_with_incoming(incoming)]);
        assert_eq!(grpc(address, "").await, Ok(()));
        assert_eq!(grpc(address, "down").await.unwrap_err(), "service unhealthy (responded with \"NOT_SERVING\")");
        assert!(grpc(address, "unknown").await.unwrap_err().starts_with("error: health rpc probe failed"));
    }

    #[test]
    fn a_command_gets_the_variables_that_have_literal_values() {
        let probe = serde_json::from_value(serde_json::json!({"exec": {"command": ["test", "$(A)"]}})).unwrap();
        let container = serde_json::from_value(serde_json::json!({"name": "c", "env": [{"name": "A", "value": "a"}]})).unwrap();
        assert_eq!(Action::of_probe(&probe, &container, [127, 0, 0, 1].into()), Ok(Action::Exec(vec!["test".into(), "a".into()])));
    }
}
