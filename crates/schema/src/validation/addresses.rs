//! Validation of IP addresses and CIDRs.

use std::cell::LazyCell;
use std::collections::HashSet;
use std::net::IpAddr;

use serde_json::Value;
use tricorn_meta::FieldError;

use super::{ErrorList, Field};

/// Validates an IP address. Ambiguous forms are rejected: some programs read a leading zero as octal, and an IPv4-mapped IPv6 address as
/// either family.
pub(crate) fn ip(text: &str) -> Vec<String> {
    let problem = match parse_ip(text) {
        Some(IpAddr::V6(six)) if six.to_ipv4_mapped().is_some() => MAPPED,
        Some(_) => return Vec::new(),
        None if parse_ip(&strip_leading_zeros(text)).is_some() => ZEROS,
        None => "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)",
    };
    vec![problem.to_owned()]
}

/// Strips the leading zeros from the octets of an IPv4 address.
pub(crate) fn strip_leading_zeros(text: &str) -> String {
    let (six, four) = text.rfind(':').map_or(("", text), |colon| text.split_at(colon + 1));
    if !four.contains('.') {
        return text.to_owned();
    }
    let bare = |number: &str| match number.trim_start_matches('0') {
        "" if !number.is_empty() => "0".to_owned(),
        rest => rest.to_owned(),
    };
    format!("{six}{}", four.split('.').map(bare).collect::<Vec<_>>().join("."))
}

pub(crate) fn parse_ip(text: &str) -> Option<IpAddr> {
    text.parse().ok()
}

/// Validates a CIDR as strictly as an IP address. It must not have host bits set.
pub(crate) fn cidr(text: &str) -> Vec<String> {
    let problem = match parse_cidr(text) {
        Some((IpAddr::V6(six), _)) if six.to_ipv4_mapped().is_some() => MAPPED_IN_CIDR,
        Some((_, bits)) if text.rsplit('/').next() != Some(bits.to_string().as_str()) => ZEROS_IN_CIDR,
        Some((first, bits)) if !is_network_address(first, bits) => HOST_BITS_SET,
        Some(_) => return Vec::new(),
        None if text
            .split_once('/')
            .is_some_and(|(first, bits)| parse_cidr(&format!("{}/{bits}", strip_leading_zeros(first))).is_some()) =>
        {
            ZEROS_IN_CIDR
        }
        None => "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)",
    };
    vec![problem.to_owned()]
}

const MAPPED: &str = "must not be an IPv4-mapped IPv6 address";
const ZEROS: &str = "must not have leading 0s";
const MAPPED_IN_CIDR: &str = "must not have an IPv4-mapped IPv6 address";
const HOST_BITS_SET: &str = "must not have bits set beyond the prefix length";
const ZEROS_IN_CIDR: &str = "must not have leading 0s in IP or prefix length";

/// Whether all bits after the prefix are zero.
fn is_network_address(first: IpAddr, bits: u8) -> bool {
    match first {
        IpAddr::V4(four) => four.to_bits().checked_shl(u32::from(bits)).unwrap_or(0) == 0,
        IpAddr::V6(six) => six.to_bits().checked_shl(u32::from(bits)).unwrap_or(0) == 0,
    }
}

/// Parses a CIDR into its address and prefix length.
pub(crate) fn parse_cidr(text: &str) -> Option<(IpAddr, u8)> {
    let (first, bits) = text.split_once('/')?;
    let first: IpAddr = first.parse().ok()?;
    let bits = Some(bits).filter(|b| b.bytes().all(|b| b.is_ascii_digit()))?.parse::<u8>().ok()?;
    let most = if first.is_ipv4() { 32 } else { 128 };
    (bits <= most).then_some((first, bits))
}

/// Validates an IP address in a newer field, which requires the canonical form.
pub(crate) fn canonical_ip(text: &str) -> Vec<String> {
    let written = parse_ip(text).map(|address| address.to_string());
    match written.filter(|written| written != text) {
        Some(written) if ip(text).is_empty() => vec![format!("must be in canonical form ({written:?})")],
        _ => ip(text),
    }
}

/// Validates a CIDR in a newer field, which requires the canonical form.
pub(crate) fn canonical_cidr(text: &str) -> Vec<String> {
    let written = parse_cidr(text).map(|(first, bits)| format!("{first}/{bits}"));
    match written.filter(|written| written != text) {
        Some(written) if cidr(text).is_empty() => vec![format!("must be in canonical form ({written:?})")],
        _ => cidr(text),
    }
}

/// Validates a dual-stack list of addresses or CIDRs: at most one per IP family.
pub(crate) fn validate_one_per_family(list: &Field<'_>, what: &str, text: fn(&Value) -> &str, errors: &mut ErrorList) {
    let six = list.items().filter(|item| text(item.value).contains(':')).count();
    if list.len() > 2 || (list.len() == 2 && six != 1) {
        list.invalid(format!("may specify no more than one {what} for each IP family"), errors);
    }
}

/// Rejects unspecified, loopback and link-local addresses.
pub(crate) fn validate_not_special(field: &Field<'_>, errors: &mut ErrorList) {
    let Some(address) = parse_ip(field.text()) else { return };
    let problem = match address {
        a if a.is_unspecified() => format!("may not be unspecified ({})", field.text()),
        a if a.is_loopback() => "may not be in the loopback range (127.0.0.0/8, ::1/128)".to_owned(),
        IpAddr::V4(a) if a.is_link_local() => LINK_LOCAL.to_owned(),
        IpAddr::V6(a) if a.is_unicast_link_local() => LINK_LOCAL.to_owned(),
        IpAddr::V4(a) if a.octets().starts_with(&[224, 0, 0]) => LINK_LOCAL_MULTICAST.to_owned(),
        IpAddr::V6(a) if a.segments()[0] & 0xff0f == 0xff02 => LINK_LOCAL_MULTICAST.to_owned(),
        _ => return,
    };
    field.invalid(problem, errors);
}

const LINK_LOCAL: &str = "may not be in the link-local range (169.254.0.0/16, fe80::/10)";
const LINK_LOCAL_MULTICAST: &str = "may not be in the link-local multicast range (224.0.0.0/24, ff02::/10)";

/// Drops strict-format errors for addresses that the old object already had, since it may predate strict validation.
pub(crate) fn allow_existing_legacy_addresses(errors: &mut ErrorList, old: &Value) {
    let strict = [MAPPED, ZEROS, MAPPED_IN_CIDR, HOST_BITS_SET, ZEROS_IN_CIDR];
    let old_strings = LazyCell::new(|| {
        let mut texts = HashSet::new();
        collect_strings(old, &mut texts);
        texts
    });
    let was_there = |error: &FieldError| error.bad_value.as_ref().and_then(Value::as_str).is_some_and(|text| old_strings.contains(text));
    errors.retain(|error| !(strict.contains(&error.detail.as_str()) && was_there(error)));
}

/// Collects all strings in a value, at any depth.
fn collect_strings<'a>(whole: &'a Value, texts: &mut HashSet<&'a str>) {
    match whole {
        Value::Array(items) => items.iter().for_each(|item| collect_strings(item, texts)),
        Value::Object(fields) => fields.values().for_each(|field| collect_strings(field, texts)),
        other => texts.extend(other.as_str()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ambiguous_addresses_are_rejected() {
        for (text, expected) in [
            ("10.9.8.7", ""),
            ("FE80::0ABC", ""),
            ("010.9.8.7", "must not have leading 0s"),
            ("10.00.8.7", "must not have leading 0s"),
            ("::ffff:1.2.3.4", "must not be an IPv4-mapped IPv6 address"),
            ("::ffff:1.2.3.04", "must not have leading 0s"),
            ("10.9.8", "must be a valid IP address"),
            ("10.9.8.0256", "must be a valid IP address"),
        ] {
            let found = ip(text).join(" ");
            assert!(found.starts_with(expected) && found.is_empty() == expected.is_empty(), "{text}: {found}");
        }
        assert_eq!(canonical_ip("FE80::0ABC"), ["must be in canonical form (\"fe80::abc\")"]);
        assert!(canonical_ip("10.9.8.7").is_empty());
    }

    #[test]
    fn existing_legacy_addresses_are_allowed() {
        use serde_json::json;
        let errors_for = |text: &str, message: Vec<String>| {
            message.into_iter().map(|problem| FieldError::invalid(&"ip".into(), text, problem)).collect::<Vec<_>>()
        };
        let old = json!({"spec": {"cidrs": ["10.0.0.1/8"], "ip": "1.2.3.04"}});
        for (text, message, left) in
            [("1.2.3.04", ip("1.2.3.04"), 0), ("1.2.3.05", ip("1.2.3.05"), 1), ("10.0.0.1/8", cidr("10.0.0.1/8"), 0), ("x", ip("x"), 1)]
        {
            let mut errors = errors_for(text, message);
            allow_existing_legacy_addresses(&mut errors, &old);
            assert_eq!(errors.len(), left, "{text}");
        }
    }

    #[test]
    fn ambiguous_cidrs_are_rejected() {
        for (text, expected) in [
            ("10.9.8.0/24", ""),
            ("0.0.0.0/0", ""),
            ("10.9.8.7/32", ""),
            ("2001:db8::/64", ""),
            ("10.9.8.7/24", "must not have bits set beyond the prefix length"),
            ("10.9.8.0/0", "must not have bits set beyond the prefix length"),
            ("2001:db8::1/64", "must not have bits set beyond the prefix length"),
            ("010.9.8.0/24", ZEROS_IN_CIDR),
            ("10.9.8.0/024", ZEROS_IN_CIDR),
            ("::ffff:1.2.3.0/120", "must not have an IPv4-mapped IPv6 address"),
            ("10.9.8.0/33", "must be a valid CIDR value"),
            ("10.9.8.0", "must be a valid CIDR value"),
        ] {
            let found = cidr(text).join(" ");
            assert!(found.starts_with(expected) && found.is_empty() == expected.is_empty(), "{text}: {found}");
        }
        assert_eq!(canonical_cidr("2001:DB8::/64"), ["must be in canonical form (\"2001:db8::/64\")"]);
    }
}
