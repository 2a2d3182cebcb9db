//! Rewrites a backend's redirects and the links in its HTML pages, so that they lead through the proxy.

use flate2::read::MultiGzDecoder;
use html5gum::emitters::callback::{CallbackEmitter, CallbackEvent};
use html5gum::{Span, Tokenizer};
use std::io::Read;

/// A larger page is passed on unchanged.
pub(super) const MAX_PAGE_BYTES: usize = 4 << 20;
/// So is one that would grow beyond this. Each link grows by the prefix, whose length the client chooses.
const MAX_REWRITTEN_BYTES: usize = 4 * MAX_PAGE_BYTES;
/// The attributes that hold a URL.
const LINK_ATTRIBUTES: [&str; 14] = [
    "action",
    "background",
    "cite",
    "classid",
    "codebase",
    "data",
    "formaction",
    "href",
    "icon",
    "longdesc",
    "manifest",
    "poster",
    "src",
    "usemap",
];

/// One backend, and the path under which it is proxied.
pub(super) struct Links<'a> {
    pub prefix: &'a str,
    /// The backend's `host:port`.
    pub authority: &'a str,
}

impl Links<'_> {
    /// Rewrites a URL within the backend. Returns `None` to leave it unchanged.
    pub(super) fn url(&self, url: &str) -> Option<String> {
        let own = ["http://", "https://", "//"].into_iter().find_map(|scheme| url.strip_prefix(scheme)?.strip_prefix(self.authority));
        let path = own.unwrap_or(url);
        if !path.starts_with('/') || path.starts_with("//") {
            return None;
        }
        // Some backends know their proxy prefix and include it.
        Some(if path.starts_with(self.prefix) { path.to_owned() } else { format!("{}{path}", self.prefix) })
    }

    /// Rewrites the links of a page, and returns it uncompressed. `None` if it cannot be decompressed and rewritten within the limits.
    pub(super) fn page(&self, body: &[u8], is_gzip: bool) -> Option<Vec<u8>> {
        if !is_gzip {
            return self.html(body);
        }
        let mut html = Vec::new();
        MultiGzDecoder::new(body).take(MAX_PAGE_BYTES as u64 + 1).read_to_end(&mut html).ok()?;
        (html.len() <= MAX_PAGE_BYTES).then(|| self.html(&html)).flatten()
    }

    /// Changes only the attribute values, and keeps every other byte.
    fn html(&self, html: &[u8]) -> Option<Vec<u8>> {
        let mut is_link = false;
        let mut emitter = CallbackEmitter::new(|event: CallbackEvent<'_>, span: Span<usize>| match event {
            CallbackEvent::AttributeName { name } => {
                is_link = LINK_ATTRIBUTES.iter().any(|link| link.as_bytes() == name);
                None
            }
            CallbackEvent::AttributeValue { .. } if is_link => Some(span.start..span.end),
            _ => None,
        });
        // The text of a script is not markup.
        emitter.naively_switch_states(true);
        // The prefix comes from the request's URL, and must not end the attribute.
        let prefix = self.prefix.replace('"', "%22").replace('\'', "%27").replace('>', "%3E");
        let escaped = Links { prefix: &prefix, authority: self.authority };
        let (mut page, mut copied) = (Vec::with_capacity(html.len()), 0);
        for Ok(value) in Tokenizer::new_with_emitter(html, emitter) {
            let url = html.get(value.clone()).and_then(|url| escaped.url(str::from_utf8(url).ok()?));
            if let (Some(url), Some(before)) = (url, html.get(copied..value.start)) {
                page.extend_from_slice(before);
                page.extend_from_slice(url.as_bytes());
                copied = value.end;
            }
            if page.len() > MAX_REWRITTEN_BYTES {
                return None;
            }
        }
        page.extend_from_slice(&html[copied..]);
        Some(page)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use flate2::read::GzEncoder;

    const LINKS: Links<'_> = Links { prefix: "/p", authority: "10.0.0.2:80" };

    #[test]
    fn backend_redirects_stay_behind_the_proxy() {
        for (location, expected) in [
            ("/login?a=//b", Some("/p/login?a=//b")),
            ("http://10.0.0.2:80/login", Some("/p/login")),
            ("//10.0.0.2:80/p/login", Some("/p/login")),
            ("http://10.0.0.2:8080/login", None),
            ("//example.com/login", None),
            ("login", None),
        ] {
            assert_eq!(LINKS.url(location).as_deref(), expected, "{location}");
        }
    }

    #[test]
    fn a_page_that_would_grow_too_much_is_not_rewritten() {
        let prefix = "/p".repeat(1 << 15);
        assert!(Links { prefix: &prefix, authority: "a" }.page("<a href=\"/\">".repeat(1000).as_bytes(), false).is_none());
    }

    #[test]
    fn only_links_are_rewritten() {
        let page = |prefix: &str| {
            format!(
                "<A HREF=\"{prefix}/a?b&amp;c\" title=\"/t\">\r\nZürich /x</A><img src={prefix}/i alt><form action='{prefix}/'><a href=\"r\">\
                 <!-- <a href=\"/c\"> --><script src=\"{prefix}/s\">'<a href=\"/s\">'</script>"
            )
        };
        let rewritten = |body: &[u8], is_gzip| String::from_utf8(LINKS.page(body, is_gzip).unwrap()).unwrap();
        assert_eq!(rewritten(page("").as_bytes(), false), page("/p"));
        let gzip = |bytes: &[u8]| {
            let mut compressed = Vec::new();
            GzEncoder::new(bytes, flate2::Compression::fast()).read_to_end(&mut compressed).unwrap();
            compressed
        };
        assert_eq!(rewritten(&gzip(page("").as_bytes()), true), page("/p"));
        assert_eq!(LINKS.page(&gzip(&vec![0; MAX_PAGE_BYTES + 1]), true), None);
    }
}
