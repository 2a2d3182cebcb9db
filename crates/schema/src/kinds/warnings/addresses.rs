//! Warnings for ambiguous IP addresses and CIDRs. Validation rejects new ones, so these mostly concern existing objects.

use std::net::IpAddr;

use super::{Warnings, add_warning};
use crate::validation::Field;
use crate::validation::addresses::{parse_cidr, parse_ip, strip_leading_zeros};

/// Parses an address, allowing the legacy forms.
fn parse_ip_leniently(text: &str) -> Option<IpAddr> {
    parse_ip(text).or_else(|| parse_ip(&strip_leading_zeros(text))).map(|ip| ip.to_canonical())
}

/// Whether all programs parse the address the same way.
fn is_standard_ip(text: &str) -> bool {
    parse_ip(text).is_some_and(|ip| ip.to_canonical() == ip)
}

/// Warns about a non-standard or non-canonical address. Other strings are hostnames, or fail validation.
pub(super) fn warn_ip(field: &Field<'_>, warnings: &mut Warnings) {
    let text = field.text();
    let Some(meant) = parse_ip_leniently(text) else { return };
    if !is_standard_ip(text) {
        add_warning(&field.path, &format!("non-standard IP address {text:?} is invalid: use \"{meant}\""), warnings);
    } else if meant.is_ipv6() && meant.to_string() != text {
        add_warning(&field.path, &format!("IPv6 address {text:?} should be in RFC 5952 canonical format (\"{meant}\")"), warnings);
    }
}

/// Parses a CIDR into address and prefix length, allowing the legacy forms.
fn parse_cidr_leniently(text: &str) -> Option<(IpAddr, u8)> {
    let (first, bits) = text.split_once('/')?;
    let (first, bits) = parse_cidr(&format!("{}/{bits}", strip_leading_zeros(first)))?;
    match first.to_canonical() {
        four @ IpAddr::V4(_) if first.is_ipv6() => Some((four, bits.checked_sub(96)?)),
        same => Some((same, bits)),
    }
}

/// The network address of a CIDR.
fn masked(ip: IpAddr, bits: u8) -> IpAddr {
    match ip {
        IpAddr::V4(four) => IpAddr::V4((four.to_bits() & u32::MAX.checked_shl(32 - u32::from(bits)).unwrap_or(0)).into()),
        IpAddr::V6(six) => IpAddr::V6((six.to_bits() & u128::MAX.checked_shl(128 - u32::from(bits)).unwrap_or(0)).into()),
    }
}

/// Warns about an ambiguous, non-standard or non-canonical CIDR.
pub(super) fn warn_cidr(field: &Field<'_>, warnings: &mut Warnings) {
    let text = field.text();
    let Some((ip, bits)) = parse_cidr_leniently(text) else { return };
    let (first, all) = (masked(ip, bits), if ip.is_ipv4() { 32 } else { 128 });
    let count_before = warnings.len();
    if first != ip {
        let message = format!("CIDR value {text:?} is ambiguous in this context (should be \"{first}/{bits}\" or \"{ip}/{all}\"?)");
        add_warning(&field.path, &message, warnings);
    }
    let (written, length) = text.split_once('/').unwrap_or((text, ""));
    let zeros = length.len() > 1 && length.starts_with('0');
    if !is_standard_ip(written) || zeros {
        add_warning(&field.path, &format!("non-standard CIDR value {text:?} is invalid: use \"{first}/{bits}\""), warnings);
    }
    if warnings.len() == count_before && ip.is_ipv6() && format!("{ip}/{bits}") != text {
        add_warning(&field.path, &format!("IPv6 CIDR value {text:?} should be in RFC 5952 canonical format (\"{ip}/{bits}\")"), warnings);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn warnings_for(rule: fn(&Field<'_>, &mut Warnings), text: &str) -> String {
        let (value, mut warnings) = (json!(text), Warnings::new());
        rule(&Field { value: &value, path: "ip".into() }, &mut warnings);
        warnings.join("|")
    }

    #[test]
    fn ambiguous_addresses_get_warnings() {
        let bad = "is invalid: use";
        for (text, expected) in [
            ("1.2.3.4", String::new()),
            ("fd00::1", String::new()),
            ("a.name", String::new()),
            ("", String::new()),
            ("1.2.3.04", format!("ip: non-standard IP address \"1.2.3.04\" {bad} \"1.2.3.4\"")),
            ("::ffff:1.2.3.4", format!("ip: non-standard IP address \"::ffff:1.2.3.4\" {bad} \"1.2.3.4\"")),
            ("FD00::01", "ip: IPv6 address \"FD00::01\" should be in RFC 5952 canonical format (\"fd00::1\")".to_owned()),
        ] {
            assert_eq!(warnings_for(warn_ip, text), expected, "{text}");
        }
        for (text, expected) in [
            ("1.2.3.0/24", String::new()),
            ("1.2.3.4", String::new()),
            (
                "1.2.3.4/24",
                "ip: CIDR value \"1.2.3.4/24\" is ambiguous in this context (should be \"1.2.3.0/24\" or \"1.2.3.4/32\"?)".to_owned(),
            ),
            ("1.2.03.0/24", format!("ip: non-standard CIDR value \"1.2.03.0/24\" {bad} \"1.2.3.0/24\"")),
            ("1.2.3.0/024", format!("ip: non-standard CIDR value \"1.2.3.0/024\" {bad} \"1.2.3.0/24\"")),
            ("FD00::/64", "ip: IPv6 CIDR value \"FD00::/64\" should be in RFC 5952 canonical format (\"fd00::/64\")".to_owned()),
            ("0.0.0.0/0", String::new()),
            ("::/0", String::new()),
        ] {
            assert_eq!(warnings_for(warn_cidr, text), expected, "{text}");
        }
    }
}
