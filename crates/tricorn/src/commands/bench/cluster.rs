//! `tricorn bench cluster`: runs the loads with this executable as the server.

use std::path::Path;

use anyhow::Result;
use tokio_util::sync::CancellationToken;
use tricorn_bench::ProgressFn;
use tricorn_bench::cluster::{self, ClusterArgs, ClusterResults, Environment};

use super::current_exe;

/// Runs the loads. `print` gets each row when it is done.
pub async fn run(
    args: &ClusterArgs,
    dir: &Path,
    cancel: &CancellationToken,
    progress: ProgressFn<'_>,
    print: ProgressFn<'_>,
) -> Result<ClusterResults> {
    let environment = Environment { binary: &current_exe()?, dir, cancel, progress, print };
    Box::pin(cluster::run(args, &environment)).await
}
