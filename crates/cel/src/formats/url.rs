//! Splits URLs as Go's `net/url` does, with its error messages.
//!
//! The `url` crate follows the WHATWG standard, which would give other results: it drops default ports, resolves `..` and repairs input.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use tricorn_meta::field::quote;

use super::address::parse_address;

const UNRESERVED: AsciiSet = NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
const USER: AsciiSet = UNRESERVED.remove(b'$').remove(b'&').remove(b'+').remove(b',').remove(b';').remove(b'=');
const PATH: AsciiSet = USER.remove(b'/').remove(b':').remove(b'@');
const FRAGMENT: AsciiSet = PATH.remove(b'?').remove(b'!').remove(b'(').remove(b')').remove(b'*');

/// The parts of a URL. Equal URLs have equal parts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Url {
    /// In lower case.
    pub scheme: String,
    /// Decoded, with the port and an IPv6 address's brackets.
    pub host: String,
    /// Percent-encoded.
    pub path: String,
    /// As written.
    pub query: Option<String>,
    /// What follows the scheme if it is not a path, as in `mailto:a@example.com`.
    opaque: String,
    user: Option<Vec<String>>,
    /// Distinguishes `file:///a` from `file:/a`.
    omits_host: bool,
    fragment: String,
}

impl Url {
    /// Parses the target of an HTTP request: an absolute URL, an absolute path or `*`. A `#` has no special meaning.
    pub fn parse_request(text: &str) -> Result<Self, String> {
        Self::split(text, true).map_err(|problem| failure(text, &problem))
    }

    /// Parses an absolute URL or path, with an optional fragment.
    pub fn parse(text: &str) -> Result<Self, String> {
        Self::parse_request(text)?;
        let (main, fragment) = text.split_once('#').unwrap_or((text, ""));
        let url = Self::split(main, false).map_err(|problem| failure(main, &problem))?;
        Ok(Self { fragment: encoded(fragment, &FRAGMENT, "?").map_err(|problem| failure(text, &problem))?, ..url })
    }

    /// The total length of the parts, in bytes.
    pub fn len(&self) -> usize {
        let parts = [&self.scheme, &self.host, &self.path, &self.opaque, &self.fragment];
        parts.into_iter().chain(&self.query).chain(self.user.iter().flatten()).map(String::len).sum()
    }

    /// The host without brackets, and the port, which may be empty.
    pub fn hostname_and_port(&self) -> (&str, &str) {
        let (name, port) = self.host.rsplit_once(':').filter(|(_, port)| is_number(port)).unwrap_or((&self.host, ""));
        (name.strip_prefix('[').and_then(|name| name.strip_suffix(']')).unwrap_or(name), port)
    }

    /// The decoded query parameters, without malformed ones.
    pub fn query_pairs(&self) -> impl Iterator<Item = (String, String)> {
        let pairs = self.query.as_deref().unwrap_or_default().split('&');
        let decode = |text: &str| decoded(&text.replace('+', " "));
        pairs.filter(|pair| !pair.is_empty() && !pair.contains(';') && check_escapes(pair, |_| true).is_ok()).map(move |pair| {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            (decode(name), decode(value))
        })
    }

    fn split(text: &str, is_request: bool) -> Result<Self, String> {
        match text {
            "" => return Err("empty url".into()),
            "*" => return Ok(Self { path: text.into(), ..Self::default() }),
            _ if text.contains(|c: char| c.is_ascii_control()) => return Err("net/url: invalid control character in URL".into()),
            _ if text.starts_with(':') => return Err("missing protocol scheme".into()),
            _ => {}
        }
        let is_scheme = |name: &str| name.starts_with(|c: char| c.is_ascii_alphabetic()) && name.bytes().all(|b| is_one_of(b, "+-."));
        let (scheme, rest) = text.split_once(':').filter(|(name, _)| is_scheme(name)).unwrap_or(("", text));
        let (rest, query) = rest.split_once('?').map_or((rest, None), |(rest, query)| (rest, Some(query.to_owned())));
        let mut url = Self { scheme: scheme.to_ascii_lowercase(), query, ..Self::default() };
        if !rest.starts_with('/') {
            return if scheme.is_empty() { Err("invalid URI for request".into()) } else { Ok(Self { opaque: rest.into(), ..url }) };
        }
        let mut path = rest;
        match rest.strip_prefix("//").filter(|rest| !scheme.is_empty() || !(is_request || rest.starts_with('/'))) {
            Some(rest) => {
                let authority;
                (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
                let (user, host) = authority.rsplit_once('@').map_or((None, authority), |(user, host)| (Some(user), host));
                url.host = parse_host(&url.scheme, host)?;
                url.user = user.map(parse_user).transpose()?;
            }
            None => url.omits_host = !scheme.is_empty(),
        }
        Ok(Self { path: encoded(path, &PATH, "")?, ..url })
    }
}

fn failure(text: &str, problem: &str) -> String {
    format!("parse {}: {problem}", quote(text))
}

fn is_one_of(byte: u8, punctuation: &str) -> bool {
    byte.is_ascii_alphanumeric() || punctuation.as_bytes().contains(&byte)
}

fn is_number(text: &str) -> bool {
    text.bytes().all(|b| b.is_ascii_digit())
}

fn is_host_byte(byte: u8) -> bool {
    is_one_of(byte, "-_.~!$&'()*+,;=:[]<>\"")
}

fn decoded(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

/// Checks that each `%` starts the code of an allowed byte.
fn check_escapes(text: &str, allowed: impl Fn(u8) -> bool) -> Result<(), String> {
    text.match_indices('%').try_for_each(|(at, _)| {
        let escape = &text[at..text.ceil_char_boundary(at + 3)];
        let byte =
            Some(&escape[1..]).filter(|code| code.len() == 2 && !code.starts_with('+')).and_then(|code| u8::from_str_radix(code, 16).ok());
        if byte.is_some_and(&allowed) { Ok(()) } else { Err(format!("invalid URL escape {}", quote(escape))) }
    })
}

/// Keeps the text's own encoding if it is complete, and otherwise encodes it afresh.
fn encoded(text: &str, set: &'static AsciiSet, also_valid: &str) -> Result<String, String> {
    check_escapes(text, |_| true)?;
    if text.bytes().all(|b| is_one_of(b, "-_.~!$&'()*+,;=:@[]%/") || is_one_of(b, also_valid)) {
        return Ok(text.to_owned());
    }
    Ok(percent_encode(&percent_decode_str(text).collect::<Vec<u8>>(), set).to_string())
}

/// Returns the name and, if there is one, the password.
fn parse_user(text: &str) -> Result<Vec<String>, String> {
    if !text.bytes().all(|b| is_one_of(b, "-_.~!$&'()*+,;=:@%")) {
        return Err("net/url: invalid userinfo".into());
    }
    text.splitn(2, ':').map(|part| check_escapes(part, |_| true).map(|()| decoded(part))).collect()
}

fn parse_host(scheme: &str, text: &str) -> Result<String, String> {
    let check_port = |port: &str| match port.strip_prefix(':') {
        Some(digits) if is_number(digits) => Ok(()),
        _ if port.is_empty() => Ok(()),
        _ => Err(format!("invalid port {} after host", quote(port))),
    };
    let name = |text: &str| decode_host(text, |byte| !byte.is_ascii());
    match text.rfind('[') {
        None => {
            // Other schemes may list several hosts, each with a port.
            let colon = if matches!(scheme, "http" | "https") { text.find(':') } else { text.rfind(':') };
            check_port(&text[colon.unwrap_or(text.len())..])?;
            name(text)
        }
        Some(0) => {
            let (literal, port) = text[1..].rsplit_once(']').ok_or("missing ']' in host")?;
            check_port(port)?;
            let (address, zone) = literal.split_at(literal.find("%25").unwrap_or(literal.len()));
            let literal = name(address)? + decode_host(zone, |byte| byte == b' ' || is_host_byte(byte))?.as_str();
            let address = parse_address(&literal).map_err(|problem| format!("invalid host: {problem}"))?;
            if address.ip.is_ipv4() { Err("invalid IP-literal".into()) } else { Ok(format!("[{literal}]{port}")) }
        }
        Some(_) => Err("invalid IP-literal".into()),
    }
}

fn decode_host(text: &str, may_be_escaped: impl Fn(u8) -> bool) -> Result<String, String> {
    let invalid = text.bytes().position(|b| b.is_ascii() && b != b'%' && !is_host_byte(b));
    check_escapes(&text[..invalid.unwrap_or(text.len())], |byte| byte == b'%' || may_be_escaped(byte))?;
    invalid.map_or_else(|| Ok(decoded(text)), |at| Err(format!("invalid character {} in host name", quote(&text[at..=at]))))
}
