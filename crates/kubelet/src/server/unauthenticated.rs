//! Limits unauthenticated connections. Any pod can open them, and probes and volumes need file descriptors too. The API server's connections
//! are also unauthenticated until their handshake ends, so a new connection is never refused: an older one is evicted instead.

use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;

use tokio::sync::oneshot;

/// Well below the default limit of 1,024 open files.
const MAX_CONNECTIONS: usize = 384;

/// The unauthenticated connections of each client address, oldest first.
#[derive(Default)]
pub(super) struct UnauthenticatedConnections(HashMap<IpAddr, VecDeque<oneshot::Sender<()>>>);

/// Resolves when its connection is evicted. The connection counts against the limit until this is dropped.
pub(super) type Eviction = oneshot::Receiver<()>;

impl UnauthenticatedConnections {
    /// Counts a new connection. At the limit, the address with the most connections loses its oldest.
    pub fn admit(&mut self, address: IpAddr) -> Eviction {
        self.0.retain(|_, open| {
            open.retain(|connection| !connection.is_closed());
            !open.is_empty()
        });
        if self.0.values().map(VecDeque::len).sum::<usize>() >= MAX_CONNECTIONS {
            self.0.values_mut().max_by_key(|open| open.len()).and_then(VecDeque::pop_front);
        }
        let (sender, eviction) = oneshot::channel();
        self.0.entry(address).or_default().push_back(sender);
        eviction
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use oneshot::error::TryRecvError;

    #[test]
    fn a_flood_evicts_only_connections_of_the_flooding_addresses() {
        let mut connections = UnauthenticatedConnections::default();
        let mut flood = |host: u8, count| (0..count).map(|_| connections.admit([10, 0, 0, host].into())).collect::<Vec<_>>();
        let mut held = [flood(1, 1000), flood(2, 10), flood(3, 1000)];
        let stay = held
            .each_mut()
            .map(|all| all.iter_mut().map(Eviction::try_recv).filter(|connection| *connection == Err(TryRecvError::Empty)).count());
        assert_eq!((stay[1], stay.iter().sum()), (10, MAX_CONNECTIONS));
        drop(held);
        connections.admit([10, 0, 0, 4].into());
        assert_eq!(connections.0.len(), 1);
    }
}
