//! `tricorn image`.

use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use clap::Subcommand;
use tricorn_kubelet::images;
use tricorn_kubelet::runtime::external_endpoint;
use tricorn_testbed::StateFile;

/// Import, list and remove the container images of workers
#[derive(clap::Args)]
#[command(
    arg_required_else_help = true,
    after_help = "Examples:\n  tricorn image import app.tar                       into every worker of `tricorn up`\n  tricorn image import --data-dir /var/lib/tricorn app.tar.gz   into the worker that runs there\n  tricorn image list\n  tricorn image remove app:1"
)]
pub struct Args {
    /// The data directory of `tricorn up`, or of one worker
    #[arg(long, global = true, env = "TRICORN_DATA_DIR", default_value = "./tricorn-data")]
    data_dir: PathBuf,
    #[command(subcommand)]
    action: Action,
}

#[derive(Subcommand)]
enum Action {
    /// Import OCI layouts or docker archives, plain or gzip-compressed
    Import {
        /// The archives
        #[arg(required = true)]
        files: Vec<PathBuf>,
    },
    /// List images
    #[command(visible_alias = "ls")]
    List,
    /// Remove images that no pod uses
    #[command(visible_alias = "rm")]
    Remove {
        /// Names, or IDs as `list` shows them
        #[arg(required = true)]
        images: Vec<String>,
    },
}

/// A worker's name and the socket of its containerd.
type Worker = (String, PathBuf);

impl Args {
    /// Runs the subcommand.
    pub async fn run(self) -> Result<()> {
        let workers = workers(&self.data_dir)?;
        match self.action {
            Action::Import { files } => import(&workers, &files).await,
            Action::List => list(&workers).await,
            Action::Remove { images } => remove(&workers, &images).await,
        }
    }
}

#[allow(clippy::print_stdout)]
async fn import(workers: &[Worker], files: &[PathBuf]) -> Result<()> {
    for (worker, socket) in workers {
        for file in files {
            let opened = File::open(file).with_context(|| format!("open {}", file.display()))?;
            let name = file.display().to_string();
            let images = images::import(socket, &name, BufReader::new(opened)).await;
            for image in images.with_context(|| format!("import {name} into {worker}"))? {
                println!("{worker}: {image}");
            }
        }
    }
    Ok(())
}

#[allow(clippy::print_stdout)]
async fn list(workers: &[Worker]) -> Result<()> {
    let (mut rows, mut errors) = (vec![["WORKER", "IMAGE", "ID", "SIZE"].map(str::to_owned)], Vec::new());
    for (worker, socket) in workers {
        match images::list(socket).await {
            Ok(images) => rows.extend(images.into_iter().map(|image| {
                [worker.clone(), image.name.clone(), image.short_id().to_owned(), format!("{:.1}MB", image.size_bytes as f64 / 1e6)]
            })),
            Err(error) => errors.push(format!("list the images of {worker}: {error}")),
        }
    }
    let [worker_width, name_width, id_width] = [0, 1, 2].map(|column| rows.iter().map(|row| row[column].len()).max().unwrap_or_default());
    for [worker, name, id, size] in rows {
        println!("{worker:worker_width$}   {name:name_width$}   {id:id_width$}   {size}");
    }
    if errors.is_empty() { Ok(()) } else { bail!(errors.join("\n")) }
}

/// Continues after a failure, so that one stopped worker or one image in use does not block the rest.
#[allow(clippy::print_stdout)]
async fn remove(workers: &[Worker], names: &[String]) -> Result<()> {
    let mut errors = Vec::new();
    for name in names {
        let mut absent = 0;
        for (worker, socket) in workers {
            match images::remove(socket, name).await {
                Ok(true) => println!("{worker}: removed {name}"),
                Ok(false) => absent += 1,
                Err(error) => errors.push(format!("remove {name} from {worker}: {error}")),
            }
        }
        if absent == workers.len() {
            errors.push(format!("no worker has the image {name}: see `tricorn image list`"));
        }
    }
    if errors.is_empty() { Ok(()) } else { bail!(errors.join("\n")) }
}

/// The worker that owns `data_dir`, or all workers of the local cluster in it.
fn workers(data_dir: &Path) -> Result<Vec<Worker>> {
    let socket = |dir: &Path| dir.join("agent/containerd/c.sock");
    let worker = |name: String, dir: &Path| match external_endpoint(&dir.join("agent")) {
        None => Ok((name, socket(dir))),
        Some(endpoint) => bail!(
            "{name} uses the container runtime at {}: manage its images with `crictl`, `ctr -n k8s.io images` or `podman`",
            endpoint.display()
        ),
    };
    let (name, own_socket) = worker(data_dir.display().to_string(), data_dir)?;
    if own_socket.exists() {
        return Ok(vec![(name, own_socket)]);
    }
    let file = StateFile::new(data_dir)?;
    let state = file.read()?;
    let workers = state.nodes().map(|host| worker(host.name.clone(), &file.dir().join(&host.name))).collect::<Result<Vec<_>>>()?;
    if workers.is_empty() {
        bail!("the cluster in {} has no workers", data_dir.display());
    }
    Ok(workers)
}
