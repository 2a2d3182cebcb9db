//! The node's part in LoadBalancer Services: it announces pool addresses, and reports the ports that the host uses.
