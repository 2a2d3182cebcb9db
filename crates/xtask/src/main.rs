//! Workspace checks and code generation. Nothing here is shipped; `cargo xtask --help` lists the tasks.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, ensure};
use clap::{Parser, Subcommand, ValueEnum};

mod docs;
mod fields_table;
mod folders;
mod layers;
mod merge_table;
mod protobuf_table;
mod tree;

// For its effect on Cargo's features alone.
#[cfg(test)]
use workspace_hack as _;

/// The command line of xtask.
#[derive(Parser)]
#[command(about = "Workspace checks and code generation")]
struct Arguments {
    #[command(subcommand)]
    task: Task,
}

/// What xtask can do.
#[derive(Subcommand)]
enum Task {
    /// Check the layers of crates, the order and size of folders, and the paths that documents name.
    Check,
    /// Generate the tables of the schema crate from published packages.
    SchemaTables {
        /// Fail if a table is out of date, and write nothing.
        #[arg(long)]
        check: bool,
        /// The `k8s.io` folder with the Go modules of the API level. Without it the fields table is skipped.
        #[arg(long, required_if_eq("table", "fields"))]
        go_modules: Option<PathBuf>,
        /// The table to generate; all by default.
        #[arg(value_enum)]
        table: Option<Table>,
    },
}

/// The tables of the schema crate that are generated.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Table {
    /// When fields are written, and their enum values. Regenerate the protobuf table afterwards: it depends on this one.
    Fields,
    /// How lists and maps merge; needs python3 with pip.
    Merge,
    /// The tags of Kubernetes' protobuf.
    Protobuf,
}

fn main() -> ExitCode {
    let outcome = match Arguments::parse().task {
        Task::Check => check(),
        Task::SchemaTables { check, go_modules, table } => tables(check, go_modules.as_deref(), table),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("xtask: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Runs all checks and reports every problem at once.
fn check() -> anyhow::Result<()> {
    let tree = tree::read()?;
    let problems = [layers::check()?, folders::check(&tree), docs::check(&tree)].concat();
    ensure!(problems.is_empty(), "the workspace check failed:\n  {}", problems.join("\n  "));
    eprintln!("xtask: layers, folders and documents are in order");
    Ok(())
}

/// Generates or checks the tables, and stops at the first failure.
fn tables(check: bool, go_modules: Option<&Path>, only: Option<Table>) -> anyhow::Result<()> {
    let wanted = |table| only.is_none_or(|only| only == table);
    if let Some(modules) = go_modules.filter(|_| wanted(Table::Fields)) {
        write_table("fields", &fields_table::table(modules, tricorn_schema::definitions().names())?, check)?;
    }
    if wanted(Table::Protobuf) {
        write_table("protobuf", &protobuf_table::table()?, check)?;
    }
    if wanted(Table::Merge) {
        write_table("merge", &merge_table::table()?, check)?;
    }
    Ok(())
}

/// Writes a table. With `check`, fails instead if the file differs.
fn write_table(name: &str, text: &str, check: bool) -> anyhow::Result<()> {
    let path = format!("crates/schema/tables/{name}");
    if std::fs::read_to_string(&path).is_ok_and(|current| current == text) {
        return Ok(());
    }
    ensure!(!check, "{path} is out of date: run `cargo xtask schema-tables`");
    std::fs::write(&path, text).with_context(|| format!("write {path}"))
}
