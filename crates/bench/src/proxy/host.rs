//! Sockets and programs in the network namespace of a host.

use std::fs::File;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use nix::sched::{CloneFlags, setns};
use socket2::{Domain, Socket, Type};
use tokio::process::Command;
use tokio::sync::oneshot;

use super::READY_TIMEOUT;

const CONNECT_TIMEOUT: Duration = Duration::from_millis(100);
const MIN_POLL_INTERVAL: Duration = Duration::from_micros(250);
/// A long wait polls less often, so that it takes little CPU time and adds at most this share to the result.
const POLL_INTERVAL_SHARE: f64 = 0.02;

/// A host of the cluster's network.
#[derive(Clone, Debug)]
pub struct Host {
    /// The path of its network namespace.
    pub netns: PathBuf,
    /// Its address.
    pub address: IpAddr,
}

impl Host {
    /// A command that runs `program` on the host, without a process in between.
    pub(super) fn command(&self, program: &Path) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", self.netns.display())).arg(program).kill_on_drop(true);
        command
    }

    pub(super) async fn ip(&self, arguments: &str) -> Result<()> {
        let output = self.command(Path::new("ip")).args(arguments.split(' ')).output().await.context("start nsenter")?;
        ensure!(output.status.success(), "ip {arguments}: {}", String::from_utf8_lossy(&output.stderr).trim());
        Ok(())
    }

    /// Starts `work` at once, on a thread in the host's namespace. Its argument tells whether anything still waits for the result.
    pub(super) fn spawn<T, F>(&self, work: F) -> impl Future<Output = Result<T>> + use<T, F>
    where
        T: Send + 'static,
        F: FnOnce(&dyn Fn() -> bool) -> Result<T> + Send + 'static,
    {
        let (sender, receiver) = oneshot::channel();
        let netns = self.netns.clone();
        std::thread::spawn(move || {
            let entered = File::open(&netns).and_then(|file| Ok(setns(file, CloneFlags::CLONE_NEWNET)?));
            let entered = entered.with_context(|| format!("enter the network namespace {}", netns.display()));
            let result = entered.and_then(|()| work(&|| !sender.is_closed()));
            let _ = sender.send(result);
        });
        async move { receiver.await.context("a thread of the benchmark panicked")? }
    }

    /// Starts to poll `condition` on the host, and returns when it first held.
    pub(super) fn wait_for<F>(&self, what: &'static str, condition: F) -> impl Future<Output = Result<Instant>> + use<F>
    where
        F: Fn() -> bool + Send + 'static,
    {
        self.spawn(move |is_awaited| {
            let started = Instant::now();
            while !condition() {
                if started.elapsed() > READY_TIMEOUT || !is_awaited() {
                    bail!("waited {} s for {what}", started.elapsed().as_secs());
                }
                std::thread::park_timeout(started.elapsed().mul_f64(POLL_INTERVAL_SHARE).max(MIN_POLL_INTERVAL));
            }
            Ok(Instant::now())
        })
    }
}

/// Opens a TCP connection in this thread's namespace. It ends with a reset, so that thousands of them leave nothing in TIME_WAIT.
pub(super) fn connect(source: Option<IpAddr>, destination: SocketAddr) -> io::Result<TcpStream> {
    let socket = Socket::new(Domain::for_address(destination), Type::STREAM, None)?;
    socket.set_linger(Some(Duration::ZERO))?;
    socket.set_read_timeout(Some(CONNECT_TIMEOUT))?;
    if let Some(source) = source {
        socket.bind(&SocketAddr::new(source, 0).into())?;
    }
    socket.connect_timeout(&destination.into(), CONNECT_TIMEOUT)?;
    Ok(socket.into())
}
