//! The core types of the Kubernetes API, like upstream's apimachinery: names, kinds, selectors, quantities, timestamps and `Status`.
//!
//! This crate is pure. It must not depend on sockets, files, a clock or a store: the current time is always an argument.

pub mod excerpt;
pub mod field;
pub mod field_selector;
pub mod gvk;
pub mod ip_family;
pub mod json;
pub mod label_selector;
pub mod names;
pub mod quantity;
pub mod service_addresses;
pub mod status;
pub mod time;
pub mod user;

pub use field::{FieldError, FieldErrorType, FieldPath};
pub use field_selector::FieldSelector;
pub use gvk::{GroupVersionKind, GroupVersionResource};
pub use ip_family::IpFamily;
pub use label_selector::LabelSelector;
pub use quantity::Quantity;
pub use service_addresses::ServiceAddresses;
pub use status::{Reason, Status, StatusCause, StatusDetails};
pub use time::Timestamp;
pub use user::UserInfo;
