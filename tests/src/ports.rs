//! Free ports on loopback.

use parking_lot::Mutex;
use tricorn_bench::ReservedPort;

/// Reservations last until all tests end, because servers restart on their ports.
static RESERVED: Mutex<Vec<ReservedPort>> = Mutex::new(Vec::new());

/// Reserves `N` distinct ports.
///
/// # Panics
/// If there are no free ports.
pub fn free_ports<const N: usize>() -> [String; N] {
    let ports = [(); N].map(|()| ReservedPort::reserve().unwrap());
    let numbers = ports.each_ref().map(|port| port.address().port().to_string());
    RESERVED.lock().extend(ports);
    numbers
}

/// Reserves `N` distinct ports and returns their HTTP URLs.
///
/// # Panics
/// If there are no free ports.
pub fn free_urls<const N: usize>() -> [String; N] {
    free_ports::<N>().map(|port| format!("http://127.0.0.1:{port}"))
}
