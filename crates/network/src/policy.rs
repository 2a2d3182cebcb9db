//! NetworkPolicy: a pure compiler to iptables rules and IP sets, and the loop that keeps them in the kernel.
