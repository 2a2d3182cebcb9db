//! The network: pods across subnets, Services, load balancers, policies and IPv6.

mod disabled;
mod dual_stack;
mod ipv6;
mod load_balancers;
mod policies;
mod traffic;
