//! Ports on loopback that are free.

use parking_lot::Mutex;
use tricorn_bench::Port;

/// Servers come and go on them, so they are kept until all tests are over.
static GIVEN: Mutex<Vec<Port>> = Mutex::new(Vec::new());

/// So many of them, each another one.
///
/// # Panics
/// When there are none.
pub fn free_ports<const N: usize>() -> [String; N] {
    let ports = [(); N].map(|()| Port::reserve().unwrap());
    let numbers = ports.each_ref().map(|port| port.address().port().to_string());
    GIVEN.lock().extend(ports);
    numbers
}

/// The URLs of as many.
///
/// # Panics
/// When there are none.
pub fn free_urls<const N: usize>() -> [String; N] {
    free_ports::<N>().map(|port| format!("http://127.0.0.1:{port}"))
}
