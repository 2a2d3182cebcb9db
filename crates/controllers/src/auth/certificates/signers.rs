//! What each built-in signer agrees to sign. All three use the CA that also signs the API servers' own certificates.

use std::net::IpAddr;

use tricorn_pki::{KeyUsages, VerifiedRequest};

use crate::config::Reserved;

const CLIENT_AUTH: &str = "client auth";
const SERVER_AUTH: &str = "server auth";
const DIGITAL_SIGNATURE: &str = "digital signature";
const KEY_ENCIPHERMENT: &str = "key encipherment";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Signer {
    Client,
    KubeletClient,
    KubeletServing,
}

impl Signer {
    pub(super) fn named(name: &str) -> Option<Self> {
        match name {
            "kubernetes.io/kube-apiserver-client" => Some(Self::Client),
            "kubernetes.io/kube-apiserver-client-kubelet" => Some(Self::KubeletClient),
            "kubernetes.io/kubelet-serving" => Some(Self::KubeletServing),
            _ => None,
        }
    }

    /// The usages of the certificate, or the reason for refusing the request.
    pub(super) fn check(self, request: &VerifiedRequest, usages: &[String], reserved: &Reserved) -> Result<KeyUsages, String> {
        let is_server = self == Self::KubeletServing;
        let purpose = if is_server { SERVER_AUTH } else { CLIENT_AUTH };
        let has = |usage: &str| usages.iter().any(|requested| requested == usage);
        let unknown = usages.iter().find(|usage| ![purpose, DIGITAL_SIGNATURE, KEY_ENCIPHERMENT].contains(&usage.as_str()));
        if self == Self::Client {
            if let Some(usage) = unknown {
                return Err(format!("invalid usage for client certificate: {usage}"));
            }
            if !has(purpose) {
                return Err(format!("missing required usage for client certificate: {purpose}"));
            }
        } else {
            check_node(request, is_server)?;
            if unknown.is_some() || !has(purpose) || !has(DIGITAL_SIGNATURE) {
                let mut expected = [purpose, DIGITAL_SIGNATURE, KEY_ENCIPHERMENT];
                expected.sort_unstable();
                return Err(format!("usages did not match [{}]", expected.join(" ")));
            }
        }
        if is_server { check_hosts(request, &reserved.hosts) } else { check_subject(request, reserved) }?;
        Ok(KeyUsages { is_server, digital_signature: has(DIGITAL_SIGNATURE), key_encipherment: has(KEY_ENCIPHERMENT) })
    }
}

fn check_node(request: &VerifiedRequest, is_server: bool) -> Result<(), String> {
    let (subject, names) = (&request.subject, &request.names);
    let problems = [
        (subject.organizations != ["system:nodes"], "subject organization is not system:nodes"),
        (is_server && names.dns.is_empty() && names.addresses.is_empty(), "DNS or IP subjectAltName is required"),
        (!is_server && !names.dns.is_empty(), "DNS subjectAltNames are not allowed"),
        (!names.emails.is_empty(), "Email subjectAltNames are not allowed"),
        (!is_server && !names.addresses.is_empty(), "IP subjectAltNames are not allowed"),
        (!names.uris.is_empty(), "URI subjectAltNames are not allowed"),
        (!subject.common_name.starts_with("system:node:"), "subject common name does not begin with system:node:"),
    ];
    problems.into_iter().find(|(applies, _)| *applies).map_or(Ok(()), |(_, message)| Err(message.to_owned()))
}

fn check_subject(request: &VerifiedRequest, reserved: &Reserved) -> Result<(), String> {
    let subject = &request.subject;
    if reserved.users.contains(&subject.common_name) {
        return Err(format!("subject common name {} is reserved for the API servers", subject.common_name));
    }
    match subject.organizations.iter().find(|group| reserved.groups.contains(group)) {
        Some(group) => Err(format!("subject organization {group} is reserved for join tokens")),
        None => Ok(()),
    }
}

fn check_hosts(request: &VerifiedRequest, reserved: &[String]) -> Result<(), String> {
    let mut requested = request.names.dns.iter().cloned().chain(request.names.addresses.iter().map(IpAddr::to_string));
    match requested.find(|name| reserved.iter().any(|host| overlap(name, host))) {
        Some(name) => Err(format!("subjectAltName {name} is a name or address of an API server")),
        None => Ok(()),
    }
}

/// Whether some host matches both names. Any label with an asterisk counts as a wildcard, since clients differ in which they accept.
fn overlap(left: &str, right: &str) -> bool {
    let labels = |name: &str| -> Vec<String> {
        let name = name.parse::<IpAddr>().map_or_else(|_| name.to_ascii_lowercase(), |address| address.to_canonical().to_string());
        name.trim_end_matches('.').split('.').map(str::to_owned).collect()
    };
    let (left, right) = (labels(left), labels(right));
    left.len() == right.len() && left.iter().zip(&right).all(|(left, right)| left == right || left.contains('*') || right.contains('*'))
}

#[cfg(test)]
mod tests {
    use tricorn_pki::SigningRequest;

    use super::super::tests::request_pem;
    use super::Signer::{Client, KubeletClient, KubeletServing};
    use super::*;

    #[test]
    fn each_signer_refuses_what_is_outside_its_purpose() {
        let list = |text: &str| text.split(',').map(str::to_owned).collect::<Vec<_>>();
        let reserved =
            Reserved { users: list("api"), groups: list("joiners"), hosts: list("kubernetes.default.svc,10.0.0.1,*.api.example") };
        let (client, server) = ("client auth,digital signature", "server auth,digital signature,key encipherment");
        let node = "system:node:w1 system:nodes";
        for (signer, subject, names, usages, refusal) in [
            (Client, "alice a b c", "kubernetes.default.svc", "client auth", ""),
            (Client, "alice", "", "client auth,server auth", "invalid usage for client certificate: server auth"),
            (Client, "alice", "", "client auth,cert sign", "invalid usage for client certificate: cert sign"),
            (Client, "alice", "", "digital signature", "missing required usage for client certificate: client auth"),
            (Client, "api", "", client, "subject common name api is reserved for the API servers"),
            (Client, "alice a joiners", "", client, "subject organization joiners is reserved for join tokens"),
            (KubeletClient, node, "", client, ""),
            (KubeletClient, "system:node:w1 system:nodes a", "", client, "subject organization is not system:nodes"),
            (KubeletClient, "alice system:nodes", "", client, "subject common name does not begin with system:node:"),
            (KubeletClient, node, "w1", client, "DNS subjectAltNames are not allowed"),
            (KubeletClient, node, "10.0.0.2", client, "IP subjectAltNames are not allowed"),
            (KubeletClient, node, "a@example.org", client, "Email subjectAltNames are not allowed"),
            (KubeletClient, node, "", "client auth", "usages did not match [client auth digital signature key encipherment]"),
            (KubeletServing, node, "w1 10.0.0.2 api.example", server, ""),
            (KubeletServing, node, "", server, "DNS or IP subjectAltName is required"),
            (KubeletServing, node, "w1 spiffe://a", server, "URI subjectAltNames are not allowed"),
            (KubeletServing, node, "w1", client, "usages did not match [digital signature key encipherment server auth]"),
        ] {
            let request = SigningRequest::read(request_pem(subject, names).as_bytes()).unwrap().verify().unwrap();
            let checked = signer.check(&request, &list(usages), &reserved).map(|usages| usages.is_server);
            let expected = if refusal.is_empty() { Ok(signer == KubeletServing) } else { Err(refusal.to_owned()) };
            assert_eq!(checked, expected, "{signer:?} {subject} {names} {usages}");
        }
        for name in ["10.0.0.1", "::ffff:10.0.0.1", "Kubernetes.default.svc.", "*.default.svc", "k*.default.svc", "s1.api.example"] {
            let request = SigningRequest::read(request_pem(node, &format!("w1 {name}")).as_bytes()).unwrap().verify().unwrap();
            let refusal = KubeletServing.check(&request, &list(server), &reserved).unwrap_err();
            assert!(refusal.ends_with("is a name or address of an API server"), "{name}: {refusal}");
        }
    }
}
