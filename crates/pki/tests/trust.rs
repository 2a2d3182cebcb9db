//! Tests of certificates in real TLS handshakes, and of service account tokens.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{ServerName, UnixTime};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::time_provider::TimeProvider;
use rustls::{ClientConnection, ServerConnection};
use tricorn_pki::*;

const YEAR: Duration = Duration::from_hours(365 * 24);

fn authority() -> Authority {
    Authority::create("test-ca", SystemTime::now(), 10 * YEAR).unwrap()
}

fn trusting(pem: &str) -> Arc<Authorities> {
    Authorities::new(pem).unwrap()
}

/// Runs a handshake in memory, and returns the subject of the client certificate that the server saw.
fn handshake(server: rustls::ServerConfig, client: rustls::ClientConfig, name: &str) -> Result<Option<Subject>, rustls::Error> {
    let mut server = ServerConnection::new(Arc::new(server))?;
    let mut client = ClientConnection::new(Arc::new(client), ServerName::try_from(name.to_owned()).unwrap())?;
    for _ in 0..8 {
        let mut wire = Vec::new();
        while client.wants_write() {
            client.write_tls(&mut wire).unwrap();
        }
        server.read_tls(&mut wire.as_slice()).unwrap();
        server.process_new_packets()?;
        let mut wire = Vec::new();
        while server.wants_write() {
            server.write_tls(&mut wire).unwrap();
        }
        client.read_tls(&mut wire.as_slice()).unwrap();
        client.process_new_packets()?;
    }
    assert!(!server.is_handshaking() && !client.is_handshaking());
    Ok(server.peer_certificates().map(|chain| subject(&chain[0]).unwrap()))
}

fn server_identity(authority: &Authority) -> Arc<RotatingIdentity> {
    let profile = Profile::server("api", vec!["api.example".into(), "127.0.0.1".into()], YEAR);
    RotatingIdentity::new(&authority.issue(&profile, SystemTime::now()).unwrap()).unwrap()
}

#[test]
fn mutual_tls_identifies_the_client() {
    let authority = authority();
    let profile = Profile::client("system:node:w1", &["system:nodes", "extra"], YEAR);
    let client = RotatingIdentity::new(&authority.issue(&profile, SystemTime::now()).unwrap()).unwrap();
    for name in ["api.example", "127.0.0.1"] {
        let server =
            server_config(server_identity(&authority), &ClientAuth::Required(trusting(authority.certificate_pem())), &["h2"]).unwrap();
        let client = client_config(authority.certificate_pem(), Some(client.clone()), &["h2"]).unwrap();
        let seen = handshake(server, client, name).unwrap().unwrap();
        assert_eq!(seen.common_name, "system:node:w1");
        assert_eq!(seen.organizations, ["system:nodes", "extra"]);
    }
}

#[test]
fn untrusted_cas_wrong_names_and_wrong_usages_are_refused() {
    let (authority, other) = (authority(), authority());
    let required = ClientAuth::Required(trusting(authority.certificate_pem()));
    let server = |clients: &ClientAuth| server_config(server_identity(&authority), clients, &[]).unwrap();
    let anonymous = || client_config(authority.certificate_pem(), None, &[]).unwrap();
    assert!(handshake(server(&required), anonymous(), "api.example").is_err(), "no certificate");
    assert!(handshake(server(&ClientAuth::None), anonymous(), "elsewhere.example").is_err(), "wrong name");
    let optional = ClientAuth::Optional(trusting(authority.certificate_pem()));
    assert_eq!(handshake(server(&optional), anonymous(), "api.example").unwrap(), None);

    let distrustful = client_config(other.certificate_pem(), None, &[]).unwrap();
    assert!(handshake(server(&ClientAuth::None), distrustful, "api.example").is_err(), "untrusted server");
    let untrusted = RotatingIdentity::new(&other.issue(&Profile::client("mallory", &["system:masters"], YEAR), SystemTime::now()).unwrap());
    let untrusted = client_config(authority.certificate_pem(), Some(untrusted.unwrap()), &[]).unwrap();
    assert!(handshake(server(&optional), untrusted, "api.example").is_err(), "untrusted client");
    let misused = client_config(authority.certificate_pem(), Some(server_identity(&authority)), &[]).unwrap();
    assert!(handshake(server(&required), misused, "api.example").is_err(), "server certificate used by a client");
}

#[test]
fn an_expired_certificate_is_refused_and_a_rotated_one_is_used() {
    let authority = authority();
    let past = SystemTime::now() - 2 * YEAR;
    let old = authority.issue(&Profile::server("api", vec!["api.example".into()], YEAR), past).unwrap();
    assert_eq!(certificate_info(&old.certificate_pem).unwrap().remaining(SystemTime::now()), None);
    let identity = RotatingIdentity::new(&old).unwrap();
    let server = server_config(identity.clone(), &ClientAuth::None, &[]).unwrap();
    let client = client_config(authority.certificate_pem(), None, &[]).unwrap();
    assert!(handshake(server.clone(), client.clone(), "api.example").is_err());
    let new = authority.issue(&Profile::server("api", vec!["api.example".into()], YEAR), SystemTime::now()).unwrap();
    identity.replace(&new).unwrap();
    handshake(server, client, "api.example").unwrap();
}

#[test]
fn an_expired_ca_is_refused_without_affecting_others_in_the_bundle() {
    let (old, new) = (Authority::create("test-ca", SystemTime::now() - 2 * YEAR, YEAR).unwrap(), authority());
    let both = [old.certificate_pem(), new.certificate_pem()].concat();
    let profile = Profile::peer("member", vec!["m.example".into()], YEAR);
    let signed = |by: &Authority| RotatingIdentity::new(&by.issue(&profile, SystemTime::now()).unwrap()).unwrap();
    for (of_server, of_client, passes) in [(&new, &new, true), (&old, &new, false), (&new, &old, false)] {
        let server = server_config(signed(of_server), &ClientAuth::Required(trusting(&both)), &[]).unwrap();
        let refusal = handshake(server, client_config(&both, Some(signed(of_client)), &[]).unwrap(), "m.example").err();
        assert_eq!(refusal, (!passes).then(|| rustls::CertificateError::Expired.into()));
    }
}

/// Records the CA names that a server sends, and presents no certificate.
#[derive(Debug, Default)]
struct HintRecorder(std::sync::Mutex<Vec<Vec<u8>>>);

impl rustls::client::ResolvesClientCert for HintRecorder {
    fn resolve(&self, names: &[&[u8]], _: &[rustls::SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        *self.0.lock().unwrap() = names.iter().map(|name| name.to_vec()).collect();
        None
    }

    fn has_certs(&self) -> bool {
        false
    }
}

#[test]
fn cas_can_be_replaced_on_both_sides_and_an_invalid_bundle_changes_nothing() {
    let all = ["old-ca", "new-ca"].map(|name| (name, Authority::create(name, SystemTime::now(), YEAR).unwrap()));
    let [old, new] = all.each_ref().map(|(_, authority)| authority.certificate_pem());
    let (both, trusted) = ([old, new].concat(), trusting(old));
    let profile = Profile::peer("member", vec!["m.example".into()], YEAR);
    let sides = all.each_ref().map(|(name, by)| {
        let identity = RotatingIdentity::new(&by.issue(&profile, SystemTime::now()).unwrap()).unwrap();
        let server = |trusted| server_config(identity.clone(), &ClientAuth::Required(trusted), &[]).unwrap();
        let client = |trusted| TlsPolicy::default().client_config(trusted, Some(identity.clone()), &[]).unwrap();
        (name, [(server(trusted.clone()), client(trusting(&both))), (server(trusting(&both)), client(trusted.clone()))])
    });
    for (now, is_read, wanted) in
        [(old, true, [true, false]), (&both, true, [true; 2]), (new, true, [false, true]), ("", false, [false, true])]
    {
        assert_eq!(trusted.replace(now).is_ok(), is_read);
        for ((name, pairs), passes) in sides.iter().zip(wanted) {
            for (server, client) in pairs {
                assert_eq!(handshake(server.clone(), client.clone(), "m.example").is_ok(), passes, "{name} where {wanted:?}");
            }
            // Clients choose their certificate by these names.
            let ((server, mut client), hints) = (pairs[0].clone(), Arc::new(HintRecorder::default()));
            client.client_auth_cert_resolver = hints.clone();
            assert!(handshake(server, client, "m.example").is_err());
            assert_eq!(hints.0.lock().unwrap().iter().any(|hints| hints.ends_with(name.as_bytes())), passes, "{name} where {wanted:?}");
        }
    }
}

/// A resumed session would skip the check of the server's certificate.
#[test]
fn a_session_is_not_resumed_after_its_ca_is_removed() {
    let (old, new) = (authority(), authority());
    let (server, trusted) = (server_config(server_identity(&old), &ClientAuth::None, &[]).unwrap(), trusting(old.certificate_pem()));
    let client = TlsPolicy::default().client_config(trusted.clone(), None, &[]).unwrap();
    handshake(server.clone(), client.clone(), "api.example").unwrap();
    trusted.replace(new.certificate_pem()).unwrap();
    assert!(handshake(server, client, "api.example").is_err());
}

#[derive(Debug)]
struct FixedClock(SystemTime);

impl TimeProvider for FixedClock {
    fn current_time(&self) -> Option<UnixTime> {
        self.0.duration_since(SystemTime::UNIX_EPOCH).ok().map(UnixTime::since_unix_epoch)
    }
}

#[test]
fn a_reconnecting_client_is_verified_again() {
    let authority = authority();
    let known = authority.issue(&Profile::client("known", &[], YEAR), SystemTime::now()).unwrap();
    let client = client_config(authority.certificate_pem(), Some(RotatingIdentity::new(&known).unwrap()), &[]).unwrap();
    for clients in [ClientAuth::Optional, ClientAuth::Required].map(|kind| kind(trusting(authority.certificate_pem()))) {
        let mut server = server_config(server_identity(&authority), &clients, &[]).unwrap();
        for _ in 0..2 {
            assert_eq!(handshake(server.clone(), client.clone(), "api.example").unwrap().unwrap().common_name, "known");
        }
        server.time_provider = Arc::new(FixedClock(SystemTime::now() + 2 * YEAR));
        assert!(handshake(server, client.clone(), "api.example").is_err(), "it has expired since");
    }
}

#[test]
fn names_can_be_restricted_in_addition_to_the_ca() {
    let authority = authority();
    let names = ["m1.example", "10.0.0.1", "fd00::1", "*.wild.example"].map(str::to_owned).to_vec();
    let member = RotatingIdentity::new(&authority.issue(&Profile::peer("member", names, YEAR), SystemTime::now()).unwrap()).unwrap();
    let common = |names: &[&str]| Allowed::CommonNames(names.iter().map(ToString::to_string).collect());
    let hosts = |names: &[&str]| Allowed::Hosts(names.iter().map(ToString::to_string).collect());
    for (allowed, passes) in [
        (Allowed::Any, true),
        (common(&["other", "member"]), true),
        (common(&["memb", "Member", "m1.example"]), false),
        (hosts(&["other.example", "M1.example"]), true),
        (hosts(&["10.0.0.1"]), true),
        (hosts(&["fd00:0::1"]), true),
        (hosts(&["any.wild.example"]), true),
        (hosts(&["*.wild.example"]), true),
        (hosts(&["member", "example", "wild.example", "a.b.wild.example", "10.0.0.2", "fd00::2"]), false),
    ] {
        let (restricted, default_policy) = (TlsPolicy { allowed, ..TlsPolicy::default() }, TlsPolicy::default());
        // The restriction applies on the server's side and on the client's.
        for (server, client) in [(&restricted, &default_policy), (&default_policy, &restricted)] {
            let server = server.server_config(member.clone(), &ClientAuth::Required(trusting(authority.certificate_pem())), &[]).unwrap();
            let client = client.client_config(trusting(authority.certificate_pem()), Some(member.clone()), &[]).unwrap();
            let refusal = handshake(server, client, "m1.example").err().map(|error| error.to_string());
            assert_eq!(refusal.is_none(), passes, "{:?}", restricted.allowed);
            assert!(refusal.iter().all(|why| why.contains("of member, for [m1.example, 10.0.0.1, ")), "{refusal:?}");
        }
    }
}

#[test]
fn a_client_certificate_from_the_peer_ca_is_not_a_peer() {
    let authority = authority();
    let only_peers = TlsPolicy { allowed: Allowed::Servers, ..TlsPolicy::default() };
    for (profile, passes) in [(Profile::peer("member", vec!["m.example".into()], YEAR), true), (Profile::client("root", &[], YEAR), false)]
    {
        let identity = RotatingIdentity::new(&authority.issue(&profile, SystemTime::now()).unwrap()).unwrap();
        let server = only_peers
            .server_config(server_identity(&authority), &ClientAuth::Required(trusting(authority.certificate_pem())), &[])
            .unwrap();
        let client = client_config(authority.certificate_pem(), Some(identity), &[]).unwrap();
        assert_eq!(handshake(server, client, "api.example").is_ok(), passes, "{profile:?}");
    }
}

fn serial_number(identity: &Identity) -> Vec<u8> {
    let (_, pem) = x509_parser::pem::parse_x509_pem(identity.certificate_pem.as_bytes()).unwrap();
    pem.parse_x509().unwrap().raw_serial().to_vec()
}

/// A CRL that revokes these serial numbers.
fn revocation_list(authority: &Authority, numbers: &[Vec<u8>]) -> rcgen::CertificateRevocationList {
    let key = rcgen::KeyPair::from_pem(&authority.key_pem()).unwrap();
    let issuer = rcgen::Issuer::from_ca_cert_pem(authority.certificate_pem(), key).unwrap();
    let entry = |serial_number: &Vec<u8>| rcgen::RevokedCertParams {
        serial_number: serial_number.clone().into(),
        revocation_time: rcgen::date_time_ymd(2026, 1, 1),
        reason_code: None,
        invalidity_date: None,
    };
    let list = rcgen::CertificateRevocationListParams {
        this_update: rcgen::date_time_ymd(2026, 1, 1),
        next_update: rcgen::date_time_ymd(2026, 1, 2),
        crl_number: 1_u64.into(),
        issuing_distribution_point: None,
        revoked_certs: numbers.iter().map(entry).collect(),
        key_identifier_method: rcgen::KeyIdMethod::Sha256,
    };
    list.signed_by(&issuer).unwrap()
}

#[test]
fn a_revoked_certificate_is_refused() {
    let authority = authority();
    let issue = |name: &str| authority.issue(&Profile::peer(name, vec!["m.example".into()], YEAR), SystemTime::now()).unwrap();
    let (lost, kept) = (issue("lost"), issue("kept"));
    let revoked = Revoked::new(revocation_list(&authority, &[]).der()).unwrap();
    let (restricted, default_policy) = (TlsPolicy { revoked: Some(revoked.clone()), ..TlsPolicy::default() }, TlsPolicy::default());
    let required = ClientAuth::Required(trusting(authority.certificate_pem()));
    let pair = |server: (&TlsPolicy, &Identity), client: (&TlsPolicy, &Identity)| {
        let identity = |identity| RotatingIdentity::new(identity).unwrap();
        let server_config = server.0.server_config(identity(server.1), &required, &[]).unwrap();
        (server_config, client.0.client_config(trusting(authority.certificate_pem()), Some(identity(client.1)), &[]).unwrap())
    };
    // The configurations are reused, so that session resumption would be noticed.
    let calls = pair((&restricted, &kept), (&default_policy, &lost));
    let is_called = pair((&default_policy, &lost), (&restricted, &kept));
    let others = pair((&restricted, &kept), (&default_policy, &kept));
    let passes = |(server, client): &(rustls::ServerConfig, rustls::ClientConfig)| handshake(server.clone(), client.clone(), "m.example");
    for pair in [&calls, &is_called, &others] {
        passes(pair).unwrap();
    }
    revoked.replace(revocation_list(&authority, &[vec![7], serial_number(&lost)]).der()).unwrap();
    let refused = Err(rustls::Error::InvalidCertificate(rustls::CertificateError::Revoked));
    for pair in [&calls, &is_called] {
        assert_eq!(passes(pair), refused);
    }
    passes(&others).unwrap();
    // All lists in a PEM file apply, and an invalid file changes nothing.
    let both = [vec![], vec![serial_number(&lost)]].map(|numbers| revocation_list(&authority, &numbers).pem().unwrap()).concat();
    revoked.replace(both.as_bytes()).unwrap();
    for wrong in ["", "no list", authority.certificate_pem()] {
        assert!(revoked.replace(wrong.as_bytes()).is_err(), "{wrong}");
    }
    assert_eq!(passes(&calls), refused);
}

#[test]
fn a_ca_round_trips_through_pem() {
    let authority = authority();
    let again = Authority::from_pem(authority.certificate_pem(), &authority.key_pem()).unwrap();
    assert_eq!(again.hash(), authority.hash());
    let leaf = again.issue(&Profile::client("someone", &[], YEAR), SystemTime::now()).unwrap();
    let info = certificate_info(&leaf.certificate_pem).unwrap();
    assert_eq!((info.issuer.as_str(), info.is_authority), ("test-ca", false));
    assert!(certificate_info(authority.certificate_pem()).unwrap().is_authority);
    let untrusted = self::authority();
    assert!(Authority::from_pem(authority.certificate_pem(), &untrusted.key_pem()).is_err(), "the key of another one");
}

const CLIENT_USAGES: KeyUsages = KeyUsages { is_server: false, digital_signature: true, key_encipherment: false };

/// The certificate for a request (PEM), valid for a year.
fn sign(authority: &Authority, request: &str, usages: KeyUsages) -> Result<String, String> {
    let (request, now) = (SigningRequest::read(request.as_bytes())?.verify()?, SystemTime::now());
    authority.sign_request(&request, usages, now..now + YEAR).map_err(|error| error.to_string())
}

#[test]
fn a_requested_certificate_has_all_groups_and_only_its_one_purpose() {
    let authority = authority();
    let wanted = Subject { common_name: "zoë@example.org".into(), organizations: ["c", "a", "b b", "d"].map(Into::into).to_vec() };
    let names = AlternativeNames { dns: vec!["api.example".into()], addresses: vec!["::1".parse().unwrap()], ..Default::default() };
    let (key_pem, request) = new_request(&wanted, &names).unwrap();
    let identity = |usages| {
        let certificate_pem = sign(&authority, &request, usages).unwrap();
        RotatingIdentity::new(&Identity { certificate_pem, key_pem: key_pem.clone() }).unwrap()
    };
    let (client, server) = (identity(CLIENT_USAGES), identity(KeyUsages { is_server: true, ..CLIENT_USAGES }));
    let connect = |server: &Arc<RotatingIdentity>, client: &Arc<RotatingIdentity>, name| {
        let server = server_config(server.clone(), &ClientAuth::Required(trusting(authority.certificate_pem())), &[]).unwrap();
        handshake(server, client_config(authority.certificate_pem(), Some(client.clone()), &[]).unwrap(), name)
    };
    for name in ["api.example", "::1"] {
        assert_eq!(connect(&server, &client, name).unwrap().as_ref(), Some(&wanted));
    }
    assert!(connect(&client, &client, "api.example").is_err(), "a client certificate used by a server");
    assert!(connect(&server, &server, "api.example").is_err(), "a server certificate used by a client");
}

#[test]
fn openssls_requests_are_signed_without_their_extensions() {
    let (dir, authority) = (tempfile::tempdir().unwrap(), authority());
    std::fs::write(dir.path().join("ca.crt"), authority.certificate_pem()).unwrap();
    let openssl = |arguments: &str| {
        let output = Command::new("openssl").args(arguments.split(' ')).current_dir(dir.path()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let curve = |name: &str| format!("ec -pkeyopt ec_paramgen_curve:{name}");
    let keys =
        [("rsa:2048".into(), true), ("ed25519".into(), true), (curve("P-384"), true), (curve("P-521"), true), ("rsa:1024".into(), false)];
    for (key, is_signed) in keys {
        let request = openssl(&format!(
            "req -new -newkey {key} -nodes -keyout key -subj /CN=Users/O=a/OU=x/O=b/O=c/CN=alice -addext basicConstraints=CA:TRUE \
             -addext extendedKeyUsage=serverAuth -addext subjectAltName=email:a@example.org,URI:spiffe://a/b"
        ));
        let certificate = sign(&authority, &request, CLIENT_USAGES);
        assert_eq!(certificate.is_ok(), is_signed, "{key}: {certificate:?}");
        let Ok(certificate) = certificate else { continue };
        std::fs::write(dir.path().join("user.crt"), &certificate).unwrap();
        openssl("verify -x509_strict -purpose sslclient -CAfile ca.crt user.crt");
        let text = openssl("x509 -in user.crt -noout -text -nameopt compat");
        for part in ["Subject: OU=x, O=a, O=b, O=c, CN=alice", "CA:FALSE", "email:a@example.org, URI:spiffe://a/b"] {
            assert!(text.contains(part) && !text.contains("Server Authentication"), "{part} is not in {text}");
        }
    }
}

#[test]
fn a_requested_certificate_is_marked_and_ends_with_its_ca() {
    let authority = Authority::create("short", SystemTime::now(), YEAR / 2).unwrap();
    let (_, request) = new_request(&Subject { common_name: "a".into(), organizations: Vec::new() }, &Default::default()).unwrap();
    let requested = sign(&authority, &request, CLIENT_USAGES).unwrap();
    assert_eq!(certificate_info(&requested).unwrap().not_after, certificate_info(authority.certificate_pem()).unwrap().not_after);
    let issued = authority.issue(&Profile::client("a", &[], YEAR), SystemTime::now()).unwrap().certificate_pem;
    let is_marked = |pem: String| was_requested(&rustls::pki_types::CertificateDer::from_pem_slice(pem.as_bytes()).unwrap());
    assert_eq!([requested, issued].map(is_marked), [true, false]);
    let expired = Authority::create("expired", SystemTime::now() - 2 * YEAR, YEAR).unwrap();
    assert!(sign(&expired, &request, CLIENT_USAGES).unwrap_err().contains("has expired"));
}

#[test]
fn a_derived_ca_is_reproducible_and_shares_no_trust_with_its_parent() {
    let parent = authority();
    let (derived, loaded) = (parent.derive("a").unwrap(), Authority::from_pem(parent.certificate_pem(), &parent.key_pem()).unwrap());
    assert_eq!(loaded.derive("a").unwrap().certificate_pem(), derived.certificate_pem());
    assert_ne!(parent.derive("b").unwrap().key_pem(), derived.key_pem());
    assert_ne!(authority().derive("a").unwrap().key_pem(), derived.key_pem());
    for (trusted, issuer, is_accepted) in [(&derived, &derived, true), (&derived, &parent, false), (&parent, &derived, false)] {
        let client = RotatingIdentity::new(&issuer.issue(&Profile::client("proxy", &[], YEAR), SystemTime::now()).unwrap()).unwrap();
        let server = server_config(server_identity(&parent), &ClientAuth::Required(trusting(trusted.certificate_pem())), &[]).unwrap();
        let client = client_config(parent.certificate_pem(), Some(client), &[]).unwrap();
        assert_eq!(handshake(server, client, "api.example").is_ok(), is_accepted);
    }
}

#[test]
fn legacy_and_bound_tokens_do_not_pass_for_each_other() {
    let key = ServiceAccountKey::create().unwrap();
    let verifier = key.verifier(vec![claims().iss]);
    let legacy = LegacyClaims::new("default", Reference { name: "builder".into(), uid: "u1".into() }, "builder-token");
    let token = key.sign(&legacy).unwrap();
    assert_eq!(verifier.verify_legacy(&token), Ok(legacy.clone()));
    assert_eq!(verifier.verify(&token, 1_500, &claims().aud), Err(TokenError::NotOurs));
    assert_eq!(verifier.verify_legacy(&key.sign(&claims()).unwrap()), Err(TokenError::NotOurs));
    let foreign = ServiceAccountKey::create().unwrap().sign(&legacy).unwrap();
    assert!(matches!(verifier.verify_legacy(&foreign), Err(TokenError::Invalid(_))));
}

fn claims() -> Claims {
    Claims {
        aud: vec!["https://kubernetes.default.svc".into()],
        exp: 2_000,
        iat: 1_000,
        nbf: 1_000,
        iss: "https://kubernetes.default.svc".into(),
        jti: "id".into(),
        sub: "system:serviceaccount:default:builder".into(),
        kubernetes: KubernetesClaims {
            namespace: "default".into(),
            serviceaccount: Reference { name: "builder".into(), uid: "u1".into() },
            pod: Some(Reference { name: "p".into(), uid: "u2".into() }),
            ..KubernetesClaims::default()
        },
    }
}

#[test]
fn all_generated_keys_are_on_p256() {
    let authority = authority();
    let issued = authority.issue(&Profile::client("alice", &[], YEAR), SystemTime::now()).unwrap();
    for key in [authority.key_pem(), issued.key_pem, new_key().unwrap().0, ServiceAccountKey::create().unwrap().private_pem()] {
        assert_eq!(rcgen::KeyPair::from_pem(&key).unwrap().algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256);
    }
}

#[test]
fn tokens_are_checked_for_signature_time_issuer_and_audience() {
    let key = ServiceAccountKey::from_pem(&ServiceAccountKey::create().unwrap().private_pem()).unwrap();
    let verifier = key.verifier(vec![claims().iss]);
    let token = key.sign(&claims()).unwrap();
    assert_eq!(verifier.verify(&token, 1_500, &claims().aud), Ok(claims()));
    assert_eq!(verifier.verify(&token, 2_000, &claims().aud), Err(TokenError::Expired));
    assert_eq!(verifier.verify(&token, 900, &claims().aud), Err(TokenError::NotYetValid));
    assert_eq!(verifier.verify(&token, 970, &claims().aud), Ok(claims()));
    assert!(matches!(verifier.verify(&token, 1_500, &["vault".into()]), Err(TokenError::Audience { .. })));
    assert_eq!(key.verifier(vec!["elsewhere".into()]).verify(&token, 1_500, &claims().aud), Err(TokenError::NotOurs));
    assert_eq!(verifier.verify("opaque", 1_500, &claims().aud), Err(TokenError::NotOurs));

    let untrusted = ServiceAccountKey::create().unwrap();
    assert!(matches!(verifier.verify(&untrusted.sign(&claims()).unwrap(), 1_500, &claims().aud), Err(TokenError::Invalid(_))));
    let mut forged: Vec<&str> = token.split('.').collect();
    let other = key.sign(&Claims { exp: 9_999, ..claims() }).unwrap();
    forged[1] = other.split('.').nth(1).unwrap();
    assert!(matches!(verifier.verify(&forged.join("."), 1_500, &claims().aud), Err(TokenError::Invalid(_))));
}

#[test]
fn keys_can_be_rotated_and_are_published() {
    let (old, new) = (ServiceAccountKey::create().unwrap(), ServiceAccountKey::create().unwrap());
    let current = ServiceAccountKey::create().unwrap();
    let verifier = current.verifier(vec![claims().iss]);
    current.replace(&new, None);
    assert!(verifier.verify(&old.sign(&claims()).unwrap(), 1_500, &claims().aud).is_err());
    current.replace(&new, Some(&old));
    assert_eq!(tricorn_pki::token_key_id(&current.sign(&claims()).unwrap()), Some(new.id()));
    for key in [&old, &new] {
        verifier.verify(&key.sign(&claims()).unwrap(), 1_500, &claims().aud).unwrap();
    }
    let set = verifier.key_set();
    assert_eq!(set["keys"][0]["kid"], new.id());
    assert_eq!(set["keys"][1]["kid"], old.id());
    let jwks: jsonwebtoken::jwk::JwkSet = serde_json::from_value(set).unwrap();
    let key = jsonwebtoken::DecodingKey::from_jwk(&jwks.keys[1]).unwrap();
    let mut validation = jsonwebtoken::Validation::new(jsonwebtoken::Algorithm::ES256);
    validation.validate_exp = false;
    validation.validate_aud = false;
    jsonwebtoken::decode::<Claims>(old.sign(&claims()).unwrap(), &key, &validation).unwrap();
}

/// serde_json parses the text under each of these keys with a fresh depth limit, so an unauthenticated client could crash a server.
#[test]
fn a_header_of_any_depth_overflows_no_stack() {
    use base64::Engine;
    let deeper = |inner: String, _| {
        let inner = inner.replace('\\', r"\u005c").replace('"', r"\u0022");
        format!(r#"{}{{"$serde_json::private::RawValue":"{inner}"}}{}"#, "[".repeat(120), "]".repeat(120))
    };
    let header = format!(r#"{{"alg":"ES256","x":{}}}"#, (0..200).fold("1".to_owned(), deeper));
    let token = format!("{}.e30.x", base64::engine::general_purpose::URL_SAFE_NO_PAD.encode(header));
    assert_eq!(ServiceAccountKey::create().unwrap().verifier(Vec::new()).verify(&token, 0, &[]), Err(TokenError::NotOurs));
}

/// Creates `NAME.crt` with OpenSSL as common guides do: self-signed, or signed by `signer` without extensions.
fn openssl_certificate(dir: &Path, name: &str, key: &str, signer: Option<&str>, more: &str) -> Identity {
    let request = format!("openssl req -newkey {key} -nodes -keyout {name}.key -subj /CN=Users/CN=alice/O=people");
    let sign = match signer {
        None => "-x509 -addext subjectAltName=IP:127.0.0.1".to_owned(),
        Some(signer) => format!("| openssl x509 -req -CA {signer}.crt -CAkey {signer}.key -set_serial 1"),
    };
    let made = Command::new("sh").args(["-c", &format!("{request} {sign} -out {name}.crt {more}")]).current_dir(dir).output().unwrap();
    assert!(made.status.success(), "{made:?}");
    files::read_identity(dir, name).unwrap()
}

#[test]
fn openssls_default_certificates_are_accepted_as_in_go() {
    let dir = tempfile::tempdir().unwrap();
    let make = |name, signer, more| openssl_certificate(dir.path(), name, "rsa:2048", signer, more);
    let (ca, untrusted) = (make("ca", None, "-days 400"), make("untrusted", None, ""));
    let for_servers = make("servers", None, "-addext extendedKeyUsage=serverAuth");
    let (user, forged) = (make("user", Some("ca"), ""), make("forged", Some("untrusted"), ""));
    let pinned = make("pinned", None, "-addext basicConstraints=CA:FALSE");
    let signs_none = make("none", None, "-addext keyUsage=digitalSignature");
    let trusted = ClientAuth::Required(trusting(&[&for_servers, &pinned, &signs_none, &ca].map(|one| &*one.certificate_pem).concat()));
    std::fs::write(dir.path().join("v3"), "extendedKeyUsage=clientAuth").unwrap();
    for (what, identity, key, later, is_accepted) in [
        ("signed by the authority", &user, None, 0, true),
        ("the authority itself", &ca, None, 0, true),
        ("without its key", &user, Some(&forged), 0, false),
        ("the authority without its key", &ca, Some(&forged), 0, false),
        ("signed by a CA of the same name", &forged, None, 0, false),
        ("that CA itself", &untrusted, None, 0, false),
        ("signed by a user", &make("second", Some("user"), ""), None, 0, false),
        ("signed with SHA-1", &make("weak", Some("ca"), "-sha1"), None, 0, false),
        ("trusted as a server", &for_servers, None, 0, false),
        ("trusted, though no authority", &pinned, None, 0, true),
        ("signed by that one", &make("a", Some("pinned"), ""), None, 0, false),
        ("the same with extensions", &make("b", Some("pinned"), "-extfile v3"), None, 0, false),
        ("signed by the authority of servers", &make("c", Some("servers"), "-extfile v3"), None, 0, false),
        ("signed by a key that is not for that", &make("d", Some("none"), "-extfile v3"), None, 0, false),
        ("signed by the authority, with extensions", &make("e", Some("ca"), "-extfile v3"), None, 0, true),
        ("called an authority by the authority", &make("f", None, "-CA ca.crt -CAkey ca.key"), None, 0, true),
        ("called so by a CA of the same name", &make("g", None, "-CA untrusted.crt -CAkey untrusted.key"), None, 0, false),
        ("expired", &user, None, 1, false),
        ("the authority, expired", &ca, None, 2, false),
    ] {
        for version in rustls::ALL_VERSIONS {
            let only = TlsPolicy { versions: vec![version], ..TlsPolicy::default() };
            let mut server = only.server_config(RotatingIdentity::new(&ca).unwrap(), &trusted, &[]).unwrap();
            server.time_provider = Arc::new(FixedClock(SystemTime::now() + later * YEAR));
            let mut client = client_config(&ca.certificate_pem, None, &[]).unwrap();
            let key = PemObject::from_pem_slice(key.unwrap_or(identity).key_pem.as_bytes()).unwrap();
            let key = client.crypto_provider().key_provider.load_private_key(key).unwrap();
            let chain = vec![PemObject::from_pem_slice(identity.certificate_pem.as_bytes()).unwrap()];
            client.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(CertifiedKey::new(chain, key)));
            let seen = handshake(server, client, "127.0.0.1").map(|seen| seen.unwrap().common_name);
            assert_eq!(seen.as_deref().ok(), is_accepted.then_some("alice"), "{what} {version:?}: {seen:?}");
        }
    }
    for (identity, name) in [(&ca, "127.0.0.2"), (&untrusted, "127.0.0.1")] {
        let server = server_config(RotatingIdentity::new(identity).unwrap(), &ClientAuth::None, &[]).unwrap();
        assert!(handshake(server, client_config(&ca.certificate_pem, None, &[]).unwrap(), name).is_err(), "{name}");
    }
}

#[test]
fn any_of_gos_curves_signs_with_any_of_its_hashes() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("v3"), "subjectAltName=IP:127.0.0.1").unwrap();
    for curve in ["P-256", "P-384", "P-521"] {
        let make = |name, signer, more: &str| {
            openssl_certificate(dir.path(), name, &format!("ec -pkeyopt ec_paramgen_curve:{curve}"), signer, more)
        };
        let (ca, same_name) = (make("ca", None, ""), make("same_name", None, ""));
        assert_eq!(key_pair_error(ca.certificate_pem.as_bytes(), ca.key_pem.as_bytes()), None);
        assert!(RotatingIdentity::new(&Identity { key_pem: same_name.key_pem.clone(), ..ca.clone() }).is_err(), "{curve}");
        for (hash, version) in
            ["-sha256", "-sha384", "-sha512"].iter().flat_map(|hash| rustls::ALL_VERSIONS.iter().map(move |one| (hash, *one)))
        {
            let server = RotatingIdentity::new(&make("server", Some("ca"), &format!("{hash} -extfile v3"))).unwrap();
            // It is marked as a CA, so webpki refuses it and the fallback verifies it.
            let user = RotatingIdentity::new(&make("user", None, &format!("{hash} -CA ca.crt -CAkey ca.key"))).unwrap();
            for (for_clients, for_servers, passes) in [(&ca, &ca, true), (&same_name, &ca, false), (&ca, &same_name, false)] {
                let only = TlsPolicy { versions: vec![version], ..TlsPolicy::default() };
                let server =
                    only.server_config(server.clone(), &ClientAuth::Required(trusting(&for_clients.certificate_pem)), &[]).unwrap();
                let seen = handshake(server, client_config(&for_servers.certificate_pem, Some(user.clone()), &[]).unwrap(), "127.0.0.1");
                assert_eq!(seen.is_ok(), passes, "{curve} {hash} {version:?}: {seen:?}");
            }
        }
    }
}
