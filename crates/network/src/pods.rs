//! The pod network: the CNI configuration, and a direct route or a VXLAN tunnel to the pods of each other node.
