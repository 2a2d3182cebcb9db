//! What probes and hooks do: run a command in the container, ask over HTTP, TCP or gRPC, or sleep.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, HTTPGetAction, LifecycleHandler, Probe};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use tokio::net::TcpStream;

use super::http::HttpGet;
use crate::cri::Cri;
use crate::pod::env::expand;
use crate::pod::status::named_port;
use crate::room::Room;

/// Output of a probe that is kept for its event.
pub(super) const OUTPUT_LIMIT_BYTES: usize = 10 << 10;

/// How an action went: a success, perhaps with a warning, or a failure with its cause.
pub type Outcome = Result<Option<String>, String>;

/// One action, with everything resolved.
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
    /// Ask the gRPC health service.
    Grpc {
        /// Where to connect.
        address: SocketAddr,
        /// Which service's health.
        service: String,
    },
    /// Wait.
    Sleep(Duration),
}

fn port(container: &Container, port: &IntOrString) -> Result<u16, String> {
    let number = match port {
        IntOrString::Int(number) => Some(*number),
        IntOrString::String(name) => named_port(container, name).or_else(|| name.parse().ok()),
    };
    match number.map(u16::try_from) {
        Some(Ok(number)) if number > 0 => Ok(number),
        _ => Err(format!("invalid port {port:?}")),
    }
}

fn join(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

fn http(get: &HTTPGetAction, container: &Container, address: IpAddr, user_agent: &'static str) -> Result<HttpGet, String> {
    let host = get.host.clone().filter(|host| !host.is_empty()).unwrap_or_else(|| address.to_string());
    let scheme = if get.scheme.as_deref() == Some("HTTPS") { "https" } else { "http" };
    let path = get.path.as_deref().unwrap_or_default();
    let url = format!("{scheme}://{}/{}", join(&host, port(container, &get.port)?), path.strip_prefix('/').unwrap_or(path));
    let headers = get.http_headers.iter().flatten().map(|header| (header.name.clone(), header.value.clone())).collect();
    Ok(HttpGet { url: url.parse().map_err(|error| format!("invalid URL {url:?}: {error}"))?, headers, user_agent })
}

fn judge(status: http::StatusCode) -> Outcome {
    match status.as_u16() {
        200..300 => Ok(None),
        code @ 300..400 => Ok(Some(format!("Probe terminated redirects at statuscode {code}: only those to the same host are followed"))),
        code => Err(format!("HTTP probe failed with statuscode: {code}")),
    }
}

impl Action {
    /// A probe's action.
    pub fn of_probe(probe: &Probe, container: &Container, address: IpAddr) -> Result<Self, String> {
        if let Some(exec) = &probe.exec {
            // As upstream, only variables whose values stand in the pod.
            let known = container.env.iter().flatten().map(|one| (one.name.clone(), one.value.clone().unwrap_or_default())).collect();
            let mut room = Room::COMMAND;
            exec.command.iter().flatten().map(|word| expand(word, &known, &mut room)).collect::<Result<_, _>>().map(Self::Exec)
        } else if let Some(get) = &probe.http_get {
            http(get, container, address, "kube-probe/1.36").map(Self::HttpProbe)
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
    pub fn of_hook(hook: &LifecycleHandler, container: &Container, address: IpAddr) -> Result<Self, String> {
        if let Some(exec) = &hook.exec {
            Ok(Self::Exec(exec.command.clone().unwrap_or_default()))
        } else if let Some(get) = &hook.http_get {
            http(get, container, address, "kube-lifecycle/1.36").map(Self::HttpHook)
        } else if let Some(sleep) = &hook.sleep {
            Ok(Self::Sleep(Duration::from_secs(sleep.seconds.max(0) as u64)))
        } else {
            Err("invalid handler: neither exec, httpGet nor sleep".into())
        }
    }

    /// Runs it; an error says in what way it failed.
    pub async fn run(&self, cri: &Cri, container_id: &str, limit: Duration) -> Result<(), String> {
        self.try_run(cri, container_id, limit).await.map_err(|error| error.to_string())?.map(drop)
    }

    /// The same, but an error of the runtime is told apart: it says nothing of the container.
    pub async fn try_run(&self, cri: &Cri, container_id: &str, limit: Duration) -> crate::Result<Outcome> {
        let network = async {
            Ok(match self {
                Self::HttpProbe(get) => get.send().await.and_then(judge),
                Self::HttpHook(get) => get.send().await.map(|_| None),
                Self::Tcp(address) => connect(address).await.map(|_| None),
                Self::Grpc { address, service } => grpc(*address, service).await.map(|()| None),
                Self::Sleep(duration) => {
                    tokio::time::sleep(*duration).await;
                    Ok(None)
                }
                Self::Exec(command) => exec(cri, container_id, command, limit).await?.map(|()| None),
            })
        };
        // A command's time is the runtime's to keep; it kills the process.
        let outer = if matches!(self, Self::Exec(_)) { limit + Duration::from_secs(15) } else { limit };
        match tokio::time::timeout(outer, network).await {
            Ok(result) => result,
            Err(_) => Ok(Err(match self {
                Self::HttpProbe(get) | Self::HttpHook(get) => {
                    format!("Get \"{}\": context deadline exceeded (Client.Timeout exceeded while awaiting headers)", get.url)
                }
                Self::Tcp(address) => format!("dial tcp {address}: i/o timeout"),
                Self::Grpc { address, .. } => {
                    format!("timeout: failed to connect service \"{address}\" within {limit:?}: context deadline exceeded")
                }
                _ => format!("timed out after {limit:?}"),
            })),
        }
    }
}

async fn exec(cri: &Cri, container_id: &str, command: &[String], limit: Duration) -> crate::Result<Result<(), String>> {
    let timed_out = || Err(format!("command timed out: \"{}\" timed out after {limit:?}", command.join(" ")));
    Ok(match cri.exec_sync(container_id, command, limit).await {
        Ok(answer) if answer.exit_code == 0 => Ok(()),
        Ok(answer) => {
            let mut output = answer.stdout.to_vec();
            output.extend_from_slice(&answer.stderr);
            output.truncate(OUTPUT_LIMIT_BYTES);
            Err(String::from_utf8_lossy(&output).into_owned())
        }
        Err(crate::Error::Runtime { status, .. }) if status.code() == tonic::Code::DeadlineExceeded => timed_out(),
        // The runtime kills the command alone, and waits for the output of its children.
        Err(crate::Error::Deadline { .. }) => timed_out(),
        Err(error) => return Err(error),
    })
}

/// A connection, or an error in the words of Go's net package.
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

/// The two messages of the standard health service.
#[derive(Clone, PartialEq, prost::Message)]
struct HealthCheckRequest {
    #[prost(string, tag = "1")]
    service: String,
}

#[derive(Clone, PartialEq, prost::Message)]
struct HealthCheckResponse {
    #[prost(int32, tag = "1")]
    status: i32,
}

const SERVING: i32 = 1;

async fn grpc(address: SocketAddr, service: &str) -> Result<(), String> {
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{address}")).map_err(|error| error.to_string())?;
    let channel = endpoint.connect().await.map_err(|error| format!("error: failed to connect service \"{address}\": {error}"))?;
    let mut client = tonic::client::Grpc::new(channel);
    client.ready().await.map_err(|error| error.to_string())?;
    let codec = tonic_prost::ProstCodec::<HealthCheckRequest, HealthCheckResponse>::default();
    let path = http::uri::PathAndQuery::from_static("/grpc.health.v1.Health/Check");
    let request = tonic::Request::new(HealthCheckRequest { service: service.to_owned() });
    let answer = client.unary(request, path, codec).await.map_err(|status| format!("error: health rpc failed: {}", status.message()))?;
    match answer.into_inner().status {
        SERVING => Ok(()),
        status => Err(format!("service unhealthy (responded with \"{status}\")")),
    }
}
