//! Connections of which it is not known whose they are. Every pod can open them, and probes and volumes need descriptors too. A server's is one
//! of them until its handshake is done, so none is refused: an older one has to go.

use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;

use tokio::sync::oneshot;

/// So many at once: a part of the 1,024 files that a process may have open unless it is given more.
const MOST: usize = 384;

/// Those of each address, the oldest first.
#[derive(Default)]
pub(super) struct Strangers(HashMap<IpAddr, VecDeque<oneshot::Sender<()>>>);

/// Counts until it is dropped, and is ready when it has to go.
pub(super) type Stranger = oneshot::Receiver<()>;

impl Strangers {
    /// One more. Where they are too many, the address that has most loses its oldest.
    pub fn admit(&mut self, address: IpAddr) -> Stranger {
        self.0.retain(|_, open| {
            open.retain(|one| !one.is_closed());
            !open.is_empty()
        });
        if self.0.values().map(VecDeque::len).sum::<usize>() >= MOST {
            self.0.values_mut().max_by_key(|open| open.len()).and_then(VecDeque::pop_front);
        }
        let (place, stranger) = oneshot::channel();
        self.0.entry(address).or_default().push_back(place);
        stranger
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use oneshot::error::TryRecvError;

    #[test]
    fn a_flood_pushes_only_its_own_out() {
        let mut strangers = Strangers::default();
        let mut flood = |host: u8, count| (0..count).map(|_| strangers.admit([10, 0, 0, host].into())).collect::<Vec<_>>();
        let mut held = [flood(1, 1000), flood(2, 10), flood(3, 1000)];
        let stay = held.each_mut().map(|all| all.iter_mut().map(Stranger::try_recv).filter(|one| *one == Err(TryRecvError::Empty)).count());
        assert_eq!((stay[1], stay.iter().sum()), (10, MOST));
        drop(held);
        strangers.admit([10, 0, 0, 4].into());
        assert_eq!(strangers.0.len(), 1);
    }
}
