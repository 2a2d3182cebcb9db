//! Opens the peer listeners.

use crate::config::PeerListen;
use crate::error::{Error, Result};
use tokio::net::TcpListener;

/// Binds the configured peer addresses, or adopts the given socket.
pub(crate) async fn listen(listen: &PeerListen) -> Result<Vec<TcpListener>> {
    let mut listeners = Vec::new();
    match listen {
        PeerListen::Nowhere => {}
        PeerListen::Addresses(addresses) => {
            for address in addresses {
                let bound = TcpListener::bind(address).await;
                listeners.push(bound.map_err(|error| Error::disk(format!("listen for peers on {address}"), &error))?);
            }
        }
        PeerListen::Listener(listener) => {
            let adopted = listener.set_nonblocking(true).and_then(|()| TcpListener::from_std(listener.try_clone()?));
            listeners.push(adopted.map_err(|error| Error::disk("adopt the peer socket", &error))?);
        }
    }
    Ok(listeners)
}
