//! Version numbers.

/// Tricorn's own version.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The version that clients of the Kubernetes API see.
pub const GIT_VERSION: &str = concat!("v1.37.0+tricorn", env!("CARGO_PKG_VERSION"));
