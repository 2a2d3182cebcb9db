//! Interfaces to the kernel: iptables, IP sets, conntrack and sysctls.
