//! Tests of the election on a simulated link, and of the announcer with real packets.
#![allow(clippy::unwrap_used)]

mod elections;
mod packets;
