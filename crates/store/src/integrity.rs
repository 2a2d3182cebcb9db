//! Finding and repairing damage: hash comparison between members, divergence detection, scrubbing, and repair from a peer.

pub(crate) mod corruption;
pub(crate) mod divergence;
pub(crate) mod repair;
pub(crate) mod scrub;
