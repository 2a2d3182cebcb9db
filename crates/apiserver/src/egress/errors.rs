//! The errors of outgoing requests in the words of Go and client-go, which users search for and which some clients match.

use http::StatusCode;
use rustls::CertificateError;
use std::error::Error;
use std::io;
use tricorn_meta::Status;

/// How much of a response that is not a Status is quoted.
const MAX_QUOTED_BYTES: usize = 2048;

/// Describes the innermost cause of an error.
pub(super) fn root_cause(error: &(dyn Error + 'static)) -> String {
    if let Some(source) = error.source() {
        return root_cause(source);
    }
    if error.downcast_ref::<hyper::Error>().is_some_and(hyper::Error::is_incomplete_message) {
        return "EOF".to_owned();
    }
    let Some(error) = error.downcast_ref::<io::Error>() else { return error.to_string() };
    match (error.kind(), error.get_ref().and_then(|inner| inner.downcast_ref())) {
        (_, Some(rustls::Error::InvalidCertificate(why))) => format!("tls: failed to verify certificate: x509: {}", certificate(why)),
        (_, Some(error)) => format!("tls: {error}"),
        (io::ErrorKind::UnexpectedEof, _) => "EOF".to_owned(),
        (io::ErrorKind::ConnectionRefused, _) => "connect: connection refused".to_owned(),
        (io::ErrorKind::ConnectionReset, _) => "read: connection reset by peer".to_owned(),
        _ => error.to_string(),
    }
}

fn certificate(error: &CertificateError) -> String {
    match error {
        // An anchor that may not sign has no key, so a certificate that names it as its issuer fails with `BadEncoding`.
        CertificateError::UnknownIssuer | CertificateError::BadSignature | CertificateError::BadEncoding => {
            "certificate signed by unknown authority".to_owned()
        }
        CertificateError::ExpiredContext { .. } | CertificateError::NotValidYetContext { .. } | CertificateError::Expired => {
            "certificate has expired or is not yet valid".to_owned()
        }
        CertificateError::NotValidForNameContext { expected, presented } if presented.is_empty() => {
            format!("certificate is not valid for any names, but wanted to match {}", expected.to_str())
        }
        CertificateError::NotValidForNameContext { expected, presented } => {
            // webpki writes `DnsName("a")` and `IpAddress(10.0.0.1)`.
            let names = presented.iter().map(|name| name.split_once('(').map_or(name.as_str(), |(_, name)| name.trim_matches(['"', ')'])));
            format!("certificate is valid for {}, not {}", Vec::from_iter(names).join(", "), expected.to_str())
        }
        other => other.to_string(),
    }
}

/// Describes a response with an error status.
pub(super) fn response(code: StatusCode, content_type: &str, body: &[u8]) -> String {
    let is_text = content_type.is_empty() || content_type.starts_with("text/");
    let status = tricorn_meta::json::parse(&body[..body.len().min(1 << 16)]).ok().and_then(|body| Status::from_json(&body));
    if let Some(status) = status.filter(|status| !status.message().is_empty()) {
        return status.message().to_owned();
    }
    let quoted = if is_text { String::from_utf8_lossy(&body[..body.len().min(MAX_QUOTED_BYTES)]) } else { "unknown".into() };
    match code.as_u16() {
        400 => "the server rejected our request for an unknown reason".to_owned(),
        401 => "the server has asked for the client to provide credentials".to_owned(),
        403 | 406 | 415 => quoted.trim().to_owned(),
        404 => "the server could not find the requested resource".to_owned(),
        405 => "the server does not allow this method on the requested resource".to_owned(),
        409 => "the server reported a conflict".to_owned(),
        422 => "the server rejected our request due to an error in our request".to_owned(),
        429 => "the server has received too many requests and has asked us to try again later".to_owned(),
        503 => "the server is currently unable to handle the request".to_owned(),
        504 => "the server was unable to return a response in the time allotted, but may still be processing the request".to_owned(),
        500.. => format!("an error on the server ({:?}) has prevented the request from succeeding", quoted.trim()),
        code => format!("the server responded with the status code {code} but did not return more information"),
    }
}
