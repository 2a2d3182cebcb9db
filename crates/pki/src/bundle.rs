//! Validation of trust bundles. The error texts are those of Kubernetes.

use std::collections::BTreeMap;

use crate::inspect::parse;
use crate::pair::{CERTIFICATE, blocks};

const BEGIN: &str = "-----BEGIN ";

/// The validation errors of a PEM bundle. It must have at least one CA certificate, no duplicates and no other blocks.
pub fn bundle_errors(pem: &str) -> Vec<String> {
    let (mut errors, mut indices) = (Vec::new(), BTreeMap::<_, Vec<_>>::new());
    for (index, entry) in format!("\n{pem}").split(&format!("\n{BEGIN}")).skip(1).enumerate() {
        match anchor(&format!("{BEGIN}{entry}")) {
            Ok(der) => indices.entry(der).or_default().push(index.to_string()),
            Err(why) => errors.push(format!("entry {index} {why}")),
        }
    }
    if !errors.is_empty() {
        return errors;
    }
    if indices.is_empty() {
        return vec!["at least one trust anchor must be provided".to_owned()];
    }
    indices.values().filter(|same| same.len() > 1).map(|same| format!("duplicate trust anchor (indices [{}])", same.join(" "))).collect()
}

/// The CA certificate in one PEM block. Go skips an unreadable block; here it is refused, since another parser might find an anchor in it.
fn anchor(entry: &str) -> Result<Vec<u8>, String> {
    const UNREADABLE: &str = "does not parse as X.509";
    if entry.lines().nth(1).is_some_and(|line| line.contains(':')) {
        return Err("has PEM block headers".to_owned());
    }
    let block = blocks(entry.as_bytes()).into_iter().next().ok_or(UNREADABLE)?;
    if block.label != CERTIFICATE {
        return Err(format!("has bad block type: {}", block.label));
    }
    // x509-parser accepts any BEGIN and END lines, but Go requires exactly these.
    let frame: Vec<_> = entry.lines().map(str::trim_end).filter(|line| line.starts_with("-----")).take(2).collect();
    let is_authority = match parse(&block.contents) {
        Ok(certificate) if frame == ["-----BEGIN CERTIFICATE-----", "-----END CERTIFICATE-----"] => certificate.is_ca(),
        _ => return Err(UNREADABLE.to_owned()),
    };
    if is_authority { Ok(block.contents) } else { Err("does not have the CA bit set".to_owned()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Authority, Profile};
    use std::time::{Duration, SystemTime};

    #[test]
    fn trailing_data_after_a_certificate_is_refused() {
        let authority = Authority::create("a", SystemTime::now(), Duration::from_secs(60)).unwrap();
        let der = anchor(authority.certificate_pem()).unwrap();
        assert!(parse(&[&der[..], &[0]].concat()).is_err());
    }

    #[test]
    fn a_bundle_must_hold_distinct_ca_certificates() {
        let (now, day) = (SystemTime::now(), Duration::from_hours(24));
        let [one, other] = ["a", "b"].map(|name| Authority::create(name, now, day).unwrap());
        let leaf = one.issue(&Profile::peer("peer", vec!["a".into()], day), now).unwrap().certificate_pem;
        let (a, b) = (one.certificate_pem(), other.certificate_pem());
        for (bundle, expected) in [
            (format!("first: a\n{a}then b\n{b}"), ""),
            (a.replace('\n', "\r\n"), ""),
            ("text".to_owned(), "at least one trust anchor must be provided"),
            (format!("{a}{b}{a}"), "duplicate trust anchor (indices [0 2])"),
            (format!("{a}{a}{leaf}"), "entry 2 does not have the CA bit set"),
            (a.replace("CERTIFICATE", "PRIVATE KEY"), "entry 0 has bad block type: PRIVATE KEY"),
            (a.replacen('\n', "\nA: b\n", 1), "entry 0 has PEM block headers"),
            (a.replace("END CERTIFICATE", "END OTHER"), "entry 0 does not parse as X.509"),
            (format!("{a}{}", b.replacen('\n', "\n!", 1)), "entry 1 does not parse as X.509"),
        ] {
            assert_eq!(bundle_errors(&bundle).join("; "), expected, "{bundle}");
        }
    }
}
