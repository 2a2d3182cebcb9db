//! Protobuf messages and gRPC services, generated from the `.proto` files in the workspace's `proto/` folder. This crate must not contain
//! behaviour or state.
//!
//! Every file under `proto/` is compiled, and a `package!` below exports its package. All `bytes` fields are [`bytes::Bytes`], so values
//! are shared instead of copied.

/// Declares a module that holds the generated code of one protobuf package.
macro_rules! package {
    ($(#[$doc:meta])* $name:ident, $package:literal) => {
        $(#[$doc])*
        #[allow(missing_docs, rustdoc::all, clippy::all, clippy::unwrap_used, clippy::large_futures)]
        pub mod $name {
            tonic::include_proto!($package);
        }
    };
}

/// An encoded `FileDescriptorSet` of etcd's messages and services, for code that handles them by reflection.
pub const ETCD_DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/etcd.descriptors"));

package!(
    /// Keys, values and events of etcd v3.
    mvccpb,
    "mvccpb"
);
package!(
    /// Users, roles and permissions of etcd v3.
    authpb,
    "authpb"
);
package!(
    /// The services of etcd v3: KV, Watch, Lease, Cluster, Maintenance, Auth.
    etcdserverpb,
    "etcdserverpb"
);
package!(
    /// The client API for the database quota.
    tricornpb,
    "tricornpb"
);
package!(
    /// etcd's lock service.
    v3lockpb,
    "v3lockpb"
);
package!(
    /// etcd's election service.
    v3electionpb,
    "v3electionpb"
);
package!(
    /// The peer protocol between store members, and the entries of their Raft logs.
    peer,
    "peer"
);
package!(
    /// etcd's on-disk formats, and the peer messages for taking over an etcd cluster's data.
    takeover,
    "takeover"
);
package!(
    /// The Container Runtime Interface: pods, containers and images of a node's container runtime.
    cri,
    "runtime.v1"
);
package!(
    /// The KMS v2 plugin API, and the format of the objects that it encrypts.
    kms,
    "v2"
);
package!(
    /// The Container Storage Interface: the calls that a kubelet makes to a storage driver on its node.
    csi,
    "csi.v1"
);
package!(
    /// How a kubelet discovers the plugins that put a socket into its registration directory.
    plugin_registration,
    "pluginregistration"
);
package!(
    /// The device plugin API.
    device_plugin,
    "v1beta1"
);

/// The API of the node plugins of drivers for dynamic resource allocation (DRA).
pub mod dra {
    package!(
        /// The messages, and the current service.
        v1,
        "k8s.io.kubelet.pkg.apis.dra.v1"
    );
    package!(
        /// The service of older drivers.
        v1beta1,
        "k8s.io.kubelet.pkg.apis.dra.v1beta1"
    );
}

/// How DRA drivers report the health of their devices.
pub mod dra_health {
    package!(
        /// The messages, and the current service.
        v1,
        "v1"
    );
    package!(
        /// The service of older drivers.
        v1alpha1,
        "v1alpha1"
    );
}

/// The kubelet's pods API. Its protobuf package has the same name as that of [`dra_health::v1alpha1`], so both are generated together.
pub mod pods {
    pub use crate::dra_health::v1alpha1::{
        EventType, GetPodRequest, GetPodResponse, ListPodsRequest, ListPodsResponse, WatchPodsEvent, WatchPodsRequest, pods_client,
        pods_server,
    };
}
