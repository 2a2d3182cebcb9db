//! Checks and code generation of the house itself; nothing here is shipped.
//!
//! `cargo xtask house` reads the workspace graph and fails on an arrow that points up or on a library that is named
//! outside the one room it belongs to, and on documents that name what is not there. `cargo xtask --help` lists the rest.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, ensure};
use clap::{Parser, Subcommand, ValueEnum};

mod docs;
mod fields_table;
mod house;
mod merge_table;
mod protobuf_table;

// For its effect on Cargo's features alone.
#[cfg(test)]
use workspace_hack as _;

/// The command line of xtask.
#[derive(Parser)]
#[command(about = "Checks and code generation of the house itself")]
struct Arguments {
    #[command(subcommand)]
    task: Task,
}

/// What xtask can do.
#[derive(Subcommand)]
enum Task {
    /// Check that dependencies point downwards, that each library is named only where it may be, and that what documents name is there.
    House,
    /// Generate the tables of the schema crate from published packages.
    SchemaTables {
        /// Only say whether the tables are what would be written.
        #[arg(long)]
        check: bool,
        /// The folder `k8s.io` with the Go modules of the API level; without it the table of fields is left as it is.
        #[arg(long, required_if_eq("table", "fields"))]
        go_modules: Option<PathBuf>,
        /// Only this one; all of them without it.
        #[arg(value_enum)]
        table: Option<Table>,
    },
}

/// The tables of the schema crate that are generated.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Table {
    /// When fields are written, and what they may be. The table of protobuf is made with it: make that afterwards.
    Fields,
    /// How lists and maps merge; needs python3 with pip.
    Merge,
    /// The tags of Kubernetes' protobuf.
    Protobuf,
}

fn main() -> ExitCode {
    let outcome = match Arguments::parse().task {
        Task::House => house::check().and_then(|()| docs::check()),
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

/// Makes or checks the tables; the first that fails is the answer.
fn tables(check: bool, go_modules: Option<&Path>, only: Option<Table>) -> anyhow::Result<()> {
    let wanted = |table| only.is_none_or(|only| only == table);
    if let Some(modules) = go_modules.filter(|_| wanted(Table::Fields)) {
        settle("fields", &fields_table::table(modules, tricorn_schema::definitions().names())?, check)?;
    }
    if wanted(Table::Protobuf) {
        settle("protobuf", &protobuf_table::table()?, check)?;
    }
    if wanted(Table::Merge) {
        settle("merge", &merge_table::table()?, check)?;
    }
    Ok(())
}

/// Writes a table, or with `check` only says whether it is what would be written.
fn settle(name: &str, made: &str, check: bool) -> anyhow::Result<()> {
    let path = format!("crates/schema/tables/{name}");
    if std::fs::read_to_string(&path).is_ok_and(|there| there == made) {
        return Ok(());
    }
    ensure!(!check, "{path} is not what its source says: run `cargo xtask schema-tables`");
    std::fs::write(&path, made).with_context(|| format!("write {path}"))
}
