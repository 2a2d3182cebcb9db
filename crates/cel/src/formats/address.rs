//! Parses IP addresses and prefixes with the error messages of Go's `netip`.
//!
//! The standard library accepts the same addresses, apart from zones. The code here only explains a refusal.

use std::net::IpAddr;

use ipnet::IpNet;
use tricorn_meta::field::quote;

/// An address, and whether it had an IPv6 zone such as `%eth0`.
pub(crate) struct Address {
    pub ip: IpAddr,
    pub has_zone: bool,
}

/// What is wrong, and the text from that point on. The text is empty if the whole address is at fault.
type Problem<'t> = (&'static str, &'t str);

pub(crate) fn parse_address(text: &str) -> Result<Address, String> {
    let first_mark = text.chars().find(|c| ['.', ':', '%'].contains(c));
    let (address, zone) = text.split_once('%').filter(|_| first_mark == Some(':')).map_or((text, None), |(ip, zone)| (ip, Some(zone)));
    let problem = match (first_mark, address.parse()) {
        _ if zone == Some("") => Some(("zone must be a non-empty string", "")),
        (_, Ok(ip)) => return Ok(Address { ip, has_zone: zone.is_some() }),
        (Some('.'), _) => ipv4_problem(address),
        (Some(':'), _) => ipv6_problem(address),
        (Some(_), _) => Some(("missing IPv6 address", "")),
        (None, _) => None,
    };
    let (message, at) = problem.unwrap_or(("unable to parse IP", ""));
    let at = if at.is_empty() { String::new() } else { format!(" (at {})", quote(at)) };
    Err(format!("ParseAddr({}): {message}{at}", quote(text)))
}

/// Parses `address/length`. Host bits may be set.
pub(crate) fn parse_prefix(text: &str) -> Result<IpNet, String> {
    let parse = || {
        let (address, length) = text.rsplit_once('/').ok_or("no '/'")?;
        let address = parse_address(address)?;
        if address.has_zone {
            return Err("IPv6 zones cannot be present in a prefix".to_owned());
        }
        let bits = length.parse::<i64>().ok().filter(|bits| *bits >= 0 && bits.to_string() == length);
        let bits = bits.ok_or_else(|| format!("bad bits after slash: {}", quote(length)))?;
        u8::try_from(bits).ok().and_then(|bits| IpNet::new(address.ip, bits).ok()).ok_or_else(|| "prefix length out of range".to_owned())
    };
    parse().map_err(|problem| format!("netip.ParsePrefix({}): {problem}", quote(text)))
}

fn ipv4_problem(text: &str) -> Option<Problem<'_>> {
    let (mut rest, mut octets) = (text, 0);
    loop {
        let (digits, after) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len()));
        octets += 1;
        let problem = match after.strip_prefix('.') {
            _ if digits.len() > 1 && digits.starts_with('0') => ("IPv4 field has octet with leading zero", ""),
            _ if !digits.is_empty() && digits.parse::<u8>().is_err() => ("IPv4 field has value >255", ""),
            None if after.is_empty() => return (octets < 4).then_some(("IPv4 address too short", "")),
            None => ("unexpected character", after),
            Some(next) if digits.is_empty() || next.is_empty() => ("IPv4 field must have at least one digit", after),
            Some(_) if octets == 4 => ("IPv4 address too long", ""),
            Some(next) => {
                rest = next;
                continue;
            }
        };
        return Some(problem);
    }
}

fn ipv6_problem(text: &str) -> Option<Problem<'_>> {
    const NO_ROOM_FOR_GAP: Problem<'_> = ("the :: must expand to at least one field of zeros", "");
    let (mut rest, mut has_gap) = text.strip_prefix("::").map_or((text, false), |rest| (rest, true));
    for groups_before in 0..8 {
        let (digits, after) = rest.split_at(rest.find(|c: char| !c.is_ascii_hexdigit()).unwrap_or(rest.len()));
        let problem = match after.as_bytes() {
            _ if digits.len() > 4 => ("each group must have 4 or less digits", rest),
            _ if digits.is_empty() => ("each colon-separated field must have at least one digit", rest),
            [b'.', ..] if !has_gap && groups_before != 6 => ("embedded IPv4 address must replace the final 2 fields of the address", rest),
            [b'.', ..] if groups_before > 6 => ("too many hex fields to fit an embedded IPv4 at the end of the address", rest),
            [b'.', ..] => ipv4_problem(rest).unwrap_or(NO_ROOM_FOR_GAP),
            [] if has_gap => NO_ROOM_FOR_GAP,
            [] => ("address string too short", ""),
            [b':'] => ("colon must be followed by more characters", after),
            [b':', b':', ..] if has_gap => ("multiple :: in address", &after[1..]),
            [b':', next, ..] => {
                has_gap |= *next == b':';
                rest = &after[if *next == b':' { 2 } else { 1 }..];
                continue;
            }
            _ => ("unexpected character, want colon", after),
        };
        return Some(problem);
    }
    Some(if rest.is_empty() { NO_ROOM_FOR_GAP } else { ("trailing garbage after address", rest) })
}
