//! The network: pods across subnets, Services, load balancers, policies and IPv6.
