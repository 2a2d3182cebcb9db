//! Everything served over plain HTTP: health, version and metrics, the JSON gateway, and the checks on requests from browsers.

pub(crate) mod browser;
pub(crate) mod endpoints;
pub(crate) mod gateway;
