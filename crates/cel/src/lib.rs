//! The Common Expression Language with Kubernetes' libraries, type checking and cost limits.
//!
//! An [`Env`] declares variables and checks an expression. The [`Checked`] expression has an estimated cost and makes a [`Program`], which is
//! evaluated with the [`Value`]s of an [`Activation`]. Results, error texts and costs are those of cel-go as Kubernetes configures it.
//!
//! This crate is pure. It must not depend on sockets, files, a clock or the schemas of kinds.

mod ast;
mod check;
mod device;
mod env;
mod error;
mod escape;
mod estimate;
pub mod formats;
pub mod library;
mod meter;
mod overload;
mod parse;
mod program;
pub mod regex;
mod schema;
mod standard;
#[cfg(test)]
mod tests;
mod time;
mod types;
mod value;

pub use self::device::{Device, DeviceAttribute, DeviceSelector};
pub use self::env::{Checked, Env};
pub(crate) use self::error::Issue;
pub use self::error::{CompileError, Error};
pub use self::escape::{escape, unescape};
pub use self::estimate::Estimate;
pub(crate) use self::estimate::{CallEstimate, CallSite, Operand};
pub(crate) use self::overload::{EstimateFn, Overload, Run};
pub use self::program::{Activation, Evaluation, LazyField, Program};
pub use self::schema::Schema;
pub use self::time::Timestamp;
pub use self::types::{ObjectType, Type};
pub use self::value::{List, Map, Object, Opaque, Str, Value};

/// The most that one evaluation of one expression may cost.
pub const PER_CALL_LIMIT: u64 = 1_000_000;
/// The most that all rules for one object, or all expressions of one policy binding, may cost together.
pub const RUNTIME_BUDGET: u64 = 10_000_000;
/// The most that the match conditions of one webhook or policy may cost together.
pub const MATCH_CONDITIONS_BUDGET: u64 = 2_500_000;
/// The largest string, list or JSON document that an expression may build.
pub(crate) const MAX_VALUE_BYTES: usize = 32 << 20;
