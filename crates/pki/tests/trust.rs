//! Certificates as a handshake sees them, and tokens as a checker sees them.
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

/// Shakes hands in memory and gives the certificate that the server saw.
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
fn mutual_tls_shows_the_server_who_the_client_is() {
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
fn strangers_wrong_names_and_wrong_usages_are_refused() {
    let (authority, other) = (authority(), authority());
    let required = ClientAuth::Required(trusting(authority.certificate_pem()));
    let server = |clients: &ClientAuth| server_config(server_identity(&authority), clients, &[]).unwrap();
    let anonymous = || client_config(authority.certificate_pem(), None, &[]).unwrap();
    assert!(handshake(server(&required), anonymous(), "api.example").is_err(), "no certificate");
    assert!(handshake(server(&ClientAuth::None), anonymous(), "elsewhere.example").is_err(), "wrong name");
    let optional = ClientAuth::Optional(trusting(authority.certificate_pem()));
    assert_eq!(handshake(server(&optional), anonymous(), "api.example").unwrap(), None);

    let distrustful = client_config(other.certificate_pem(), None, &[]).unwrap();
    assert!(handshake(server(&ClientAuth::None), distrustful, "api.example").is_err(), "foreign server");
    let stranger = RotatingIdentity::new(&other.issue(&Profile::client("mallory", &["system:masters"], YEAR), SystemTime::now()).unwrap());
    let stranger = client_config(authority.certificate_pem(), Some(stranger.unwrap()), &[]).unwrap();
    assert!(handshake(server(&optional), stranger, "api.example").is_err(), "foreign client");
    let misused = client_config(authority.certificate_pem(), Some(server_identity(&authority)), &[]).unwrap();
    assert!(handshake(server(&required), misused, "api.example").is_err(), "server certificate used by a client");
}

#[test]
fn an_expired_certificate_is_refused_and_a_rotated_one_is_shown() {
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
fn an_authority_that_has_expired_vouches_for_nobody_and_stands_in_no_other_ones_way() {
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

/// Notes the authorities that a server names, and shows nothing.
#[derive(Debug, Default)]
struct Told(std::sync::Mutex<Vec<Vec<u8>>>);

impl rustls::client::ResolvesClientCert for Told {
    fn resolve(&self, names: &[&[u8]], _: &[rustls::SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        *self.0.lock().unwrap() = names.iter().map(|name| name.to_vec()).collect();
        None
    }

    fn has_certs(&self) -> bool {
        false
    }
}

#[test]
fn authorities_are_exchanged_on_both_sides_and_what_cannot_be_read_changes_nothing() {
    let all = ["old-ca", "new-ca"].map(|name| (name, Authority::create(name, SystemTime::now(), YEAR).unwrap()));
    let [old, new] = all.each_ref().map(|(_, authority)| authority.certificate_pem());
    let (both, trusted) = ([old, new].concat(), trusting(old));
    let profile = Profile::peer("member", vec!["m.example".into()], YEAR);
    let sides = all.each_ref().map(|(name, by)| {
        let shown = RotatingIdentity::new(&by.issue(&profile, SystemTime::now()).unwrap()).unwrap();
        let server = |trusted| server_config(shown.clone(), &ClientAuth::Required(trusted), &[]).unwrap();
        let client = |trusted| Handshake::default().client_config(trusted, Some(shown.clone()), &[]).unwrap();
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
            // Clients choose what to show by these.
            let ((server, mut client), told) = (pairs[0].clone(), Arc::new(Told::default()));
            client.client_auth_cert_resolver = told.clone();
            assert!(handshake(server, client, "m.example").is_err());
            assert_eq!(told.0.lock().unwrap().iter().any(|told| told.ends_with(name.as_bytes())), passes, "{name} where {wanted:?}");
        }
    }
}

/// A server shows no certificate to who takes up an earlier session.
#[test]
fn an_earlier_session_does_not_outlast_its_authority() {
    let (old, new) = (authority(), authority());
    let (server, trusted) = (server_config(server_identity(&old), &ClientAuth::None, &[]).unwrap(), trusting(old.certificate_pem()));
    let client = Handshake::default().client_config(trusted.clone(), None, &[]).unwrap();
    handshake(server.clone(), client.clone(), "api.example").unwrap();
    trusted.replace(new.certificate_pem()).unwrap();
    assert!(handshake(server, client, "api.example").is_err());
}

/// A clock that has stopped.
#[derive(Debug)]
struct Stopped(SystemTime);

impl TimeProvider for Stopped {
    fn current_time(&self) -> Option<UnixTime> {
        self.0.duration_since(SystemTime::UNIX_EPOCH).ok().map(UnixTime::since_unix_epoch)
    }
}

#[test]
fn a_client_that_comes_back_shows_its_certificate_again() {
    let authority = authority();
    let known = authority.issue(&Profile::client("known", &[], YEAR), SystemTime::now()).unwrap();
    let client = client_config(authority.certificate_pem(), Some(RotatingIdentity::new(&known).unwrap()), &[]).unwrap();
    for clients in [ClientAuth::Optional, ClientAuth::Required].map(|kind| kind(trusting(authority.certificate_pem()))) {
        let mut server = server_config(server_identity(&authority), &clients, &[]).unwrap();
        for _ in 0..2 {
            assert_eq!(handshake(server.clone(), client.clone(), "api.example").unwrap().unwrap().common_name, "known");
        }
        server.time_provider = Arc::new(Stopped(SystemTime::now() + 2 * YEAR));
        assert!(handshake(server, client.clone(), "api.example").is_err(), "it has expired since");
    }
}

#[test]
fn a_name_may_be_asked_for_beyond_the_authority() {
    let authority = authority();
    let names = ["m1.example", "10.0.0.1", "fd00::1", "*.wild.example"].map(str::to_owned).to_vec();
    let member = RotatingIdentity::new(&authority.issue(&Profile::peer("member", names, YEAR), SystemTime::now()).unwrap()).unwrap();
    let common = |names: &[&str]| Allowed::CommonNames(names.iter().map(ToString::to_string).collect());
    let hosts = |names: &[&str]| Allowed::Hosts(names.iter().map(ToString::to_string).collect());
    for (allowed, passes) in [
        (Allowed::Everybody, true),
        (common(&["other", "member"]), true),
        (common(&["memb", "Member", "m1.example"]), false),
        (hosts(&["other.example", "M1.example"]), true),
        (hosts(&["10.0.0.1"]), true),
        (hosts(&["fd00:0::1"]), true),
        (hosts(&["any.wild.example"]), true),
        (hosts(&["*.wild.example"]), true),
        (hosts(&["member", "example", "wild.example", "a.b.wild.example", "10.0.0.2", "fd00::2"]), false),
    ] {
        let (strict, usual) = (Handshake { allowed, ..Handshake::default() }, Handshake::default());
        // Whoever calls, and whoever is called.
        for (server, client) in [(&strict, &usual), (&usual, &strict)] {
            let server = server.server_config(member.clone(), &ClientAuth::Required(trusting(authority.certificate_pem())), &[]).unwrap();
            let client = client.client_config(trusting(authority.certificate_pem()), Some(member.clone()), &[]).unwrap();
            let refusal = handshake(server, client, "m1.example").err().map(|error| error.to_string());
            assert_eq!(refusal.is_none(), passes, "{:?}", strict.allowed);
            assert!(refusal.iter().all(|why| why.contains("of member, for [m1.example, 10.0.0.1, ")), "{refusal:?}");
        }
    }
}

#[test]
fn a_client_of_the_same_authority_is_no_peer() {
    let authority = authority();
    let only_peers = Handshake { allowed: Allowed::Servers, ..Handshake::default() };
    for (profile, passes) in [(Profile::peer("member", vec!["m.example".into()], YEAR), true), (Profile::client("root", &[], YEAR), false)]
    {
        let shown = RotatingIdentity::new(&authority.issue(&profile, SystemTime::now()).unwrap()).unwrap();
        let server = only_peers
            .server_config(server_identity(&authority), &ClientAuth::Required(trusting(authority.certificate_pem())), &[])
            .unwrap();
        let client = client_config(authority.certificate_pem(), Some(shown), &[]).unwrap();
        assert_eq!(handshake(server, client, "api.example").is_ok(), passes, "{profile:?}");
    }
}

/// The number by which an authority knows a certificate.
fn number(identity: &Identity) -> Vec<u8> {
    let (_, pem) = x509_parser::pem::parse_x509_pem(identity.certificate_pem.as_bytes()).unwrap();
    pem.parse_x509().unwrap().raw_serial().to_vec()
}

/// What an authority publishes when it has taken certificates back.
fn revocation_list(authority: &Authority, numbers: &[Vec<u8>]) -> rcgen::CertificateRevocationList {
    let key = rcgen::KeyPair::from_pem(&authority.key_pem()).unwrap();
    let issuer = rcgen::Issuer::from_ca_cert_pem(authority.certificate_pem(), key).unwrap();
    let entry = |number: &Vec<u8>| rcgen::RevokedCertParams {
        serial_number: number.clone().into(),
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
fn a_certificate_that_was_taken_back_opens_nothing_any_more() {
    let authority = authority();
    let issue = |name: &str| authority.issue(&Profile::peer(name, vec!["m.example".into()], YEAR), SystemTime::now()).unwrap();
    let (lost, kept) = (issue("lost"), issue("kept"));
    let revoked = Revoked::new(revocation_list(&authority, &[]).der()).unwrap();
    let (strict, usual) = (Handshake { revoked: Some(revoked.clone()), ..Handshake::default() }, Handshake::default());
    let required = ClientAuth::Required(trusting(authority.certificate_pem()));
    let pair = |server: (&Handshake, &Identity), client: (&Handshake, &Identity)| {
        let shown = |identity| RotatingIdentity::new(identity).unwrap();
        let server_config = server.0.server_config(shown(server.1), &required, &[]).unwrap();
        (server_config, client.0.client_config(trusting(authority.certificate_pem()), Some(shown(client.1)), &[]).unwrap())
    };
    // Settings are used again, as by clients who come back: an earlier session must not open the door.
    let calls = pair((&strict, &kept), (&usual, &lost));
    let is_called = pair((&usual, &lost), (&strict, &kept));
    let others = pair((&strict, &kept), (&usual, &kept));
    let passes = |(server, client): &(rustls::ServerConfig, rustls::ClientConfig)| handshake(server.clone(), client.clone(), "m.example");
    for pair in [&calls, &is_called, &others] {
        passes(pair).unwrap();
    }
    revoked.replace(revocation_list(&authority, &[vec![7], number(&lost)]).der()).unwrap();
    let refused = Err(rustls::Error::InvalidCertificate(rustls::CertificateError::Revoked));
    for pair in [&calls, &is_called] {
        assert_eq!(passes(pair), refused);
    }
    passes(&others).unwrap();
    // Several lists in one PEM file count together, and what is no list changes nothing.
    let both = [vec![], vec![number(&lost)]].map(|numbers| revocation_list(&authority, &numbers).pem().unwrap()).concat();
    revoked.replace(both.as_bytes()).unwrap();
    for wrong in ["", "no list", authority.certificate_pem()] {
        assert!(revoked.replace(wrong.as_bytes()).is_err(), "{wrong}");
    }
    assert_eq!(passes(&calls), refused);
}

#[test]
fn an_authority_survives_its_files() {
    let authority = authority();
    let again = Authority::from_pem(authority.certificate_pem(), &authority.key_pem()).unwrap();
    assert_eq!(again.hash(), authority.hash());
    let leaf = again.issue(&Profile::client("someone", &[], YEAR), SystemTime::now()).unwrap();
    let info = certificate_info(&leaf.certificate_pem).unwrap();
    assert_eq!((info.issuer.as_str(), info.is_authority), ("test-ca", false));
    assert!(certificate_info(authority.certificate_pem()).unwrap().is_authority);
    let foreign = self::authority();
    assert!(Authority::from_pem(authority.certificate_pem(), &foreign.key_pem()).is_err(), "the key of another one");
}

#[test]
fn a_signing_request_gets_its_subject_but_not_its_wishes() {
    let authority = authority();
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut wish = rcgen::CertificateParams::new(vec!["w1".to_owned(), "10.0.0.1".to_owned()]).unwrap();
    wish.distinguished_name.push(rcgen::DnType::CommonName, "system:node:w1");
    wish.distinguished_name.push(rcgen::DnType::OrganizationName, "system:nodes");
    wish.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let request = wish.serialize_request(&key).unwrap().pem().unwrap();
    let signed = authority.sign_request(&request, Usage::Client, SystemTime::now(), YEAR).unwrap();
    let info = certificate_info(&signed).unwrap();
    assert!(!info.is_authority, "a request must not make an authority");
    assert_eq!(info.subject, Subject { common_name: "system:node:w1".into(), organizations: vec!["system:nodes".into()] });
    assert_eq!(info.names, ["w1", "10.0.0.1"]);
    assert!(info.remaining(SystemTime::now()).unwrap() <= YEAR);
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
fn all_keys_that_are_made_are_on_p256() {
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
    assert_eq!(verifier.verify(&token, 900, &claims().aud), Err(TokenError::NotYet));
    assert_eq!(verifier.verify(&token, 970, &claims().aud), Ok(claims()));
    assert!(matches!(verifier.verify(&token, 1_500, &["vault".into()]), Err(TokenError::Audience { .. })));
    assert_eq!(key.verifier(vec!["elsewhere".into()]).verify(&token, 1_500, &claims().aud), Err(TokenError::NotOurs));
    assert_eq!(verifier.verify("opaque", 1_500, &claims().aud), Err(TokenError::NotOurs));

    let stranger = ServiceAccountKey::create().unwrap();
    assert!(matches!(verifier.verify(&stranger.sign(&claims()).unwrap(), 1_500, &claims().aud), Err(TokenError::Invalid(_))));
    let mut forged: Vec<&str> = token.split('.').collect();
    let other = key.sign(&Claims { exp: 9_999, ..claims() }).unwrap();
    forged[1] = other.split('.').nth(1).unwrap();
    assert!(matches!(verifier.verify(&forged.join("."), 1_500, &claims().aud), Err(TokenError::Invalid(_))));
}

#[test]
fn keys_can_be_exchanged_and_are_published() {
    let (old, new) = (ServiceAccountKey::create().unwrap(), ServiceAccountKey::create().unwrap());
    let mut verifier = new.verifier(vec![claims().iss]);
    verifier.add_public_pem(&old.public_pem()).unwrap();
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

/// To serde_json each of these keys stands for the JSON in its text, with a new limit of depth. Anybody could end a server so.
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

/// Has OpenSSL sign `NAME.crt` as guides have it: by itself, or by `signer` and then without extensions.
fn homemade(dir: &Path, name: &str, key: &str, signer: Option<&str>, more: &str) -> Identity {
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
fn what_openssl_makes_by_default_lets_in_those_whom_go_lets_in() {
    let dir = tempfile::tempdir().unwrap();
    let make = |name, signer, more| homemade(dir.path(), name, "rsa:2048", signer, more);
    let (ca, stranger) = (make("ca", None, "-days 400"), make("stranger", None, ""));
    let of_servers = make("servers", None, "-addext extendedKeyUsage=serverAuth");
    let (user, forged) = (make("user", Some("ca"), ""), make("forged", Some("stranger"), ""));
    let pinned = make("pinned", None, "-addext basicConstraints=CA:FALSE");
    let signs_none = make("none", None, "-addext keyUsage=digitalSignature");
    let trusted = ClientAuth::Required(trusting(&[&of_servers, &pinned, &signs_none, &ca].map(|one| &*one.certificate_pem).concat()));
    std::fs::write(dir.path().join("v3"), "extendedKeyUsage=clientAuth").unwrap();
    for (what, shown, key, later, is_let_in) in [
        ("signed by the authority", &user, None, 0, true),
        ("the authority itself", &ca, None, 0, true),
        ("without its key", &user, Some(&forged), 0, false),
        ("the authority without its key", &ca, Some(&forged), 0, false),
        ("signed by a namesake", &forged, None, 0, false),
        ("that namesake", &stranger, None, 0, false),
        ("signed by a user", &make("second", Some("user"), ""), None, 0, false),
        ("signed with SHA-1", &make("weak", Some("ca"), "-sha1"), None, 0, false),
        ("trusted as a server", &of_servers, None, 0, false),
        ("trusted, though no authority", &pinned, None, 0, true),
        ("signed by that one", &make("a", Some("pinned"), ""), None, 0, false),
        ("the same with extensions", &make("b", Some("pinned"), "-extfile v3"), None, 0, false),
        ("signed by the authority of servers", &make("c", Some("servers"), "-extfile v3"), None, 0, false),
        ("signed by a key that is not for that", &make("d", Some("none"), "-extfile v3"), None, 0, false),
        ("signed by the authority, with extensions", &make("e", Some("ca"), "-extfile v3"), None, 0, true),
        ("called an authority by the authority", &make("f", None, "-CA ca.crt -CAkey ca.key"), None, 0, true),
        ("called so by its namesake", &make("g", None, "-CA stranger.crt -CAkey stranger.key"), None, 0, false),
        ("expired", &user, None, 1, false),
        ("the authority, expired", &ca, None, 2, false),
    ] {
        for version in rustls::ALL_VERSIONS {
            let only = Handshake { versions: vec![version], ..Handshake::default() };
            let mut server = only.server_config(RotatingIdentity::new(&ca).unwrap(), &trusted, &[]).unwrap();
            server.time_provider = Arc::new(Stopped(SystemTime::now() + later * YEAR));
            let mut client = client_config(&ca.certificate_pem, None, &[]).unwrap();
            let key = PemObject::from_pem_slice(key.unwrap_or(shown).key_pem.as_bytes()).unwrap();
            let key = client.crypto_provider().key_provider.load_private_key(key).unwrap();
            let chain = vec![PemObject::from_pem_slice(shown.certificate_pem.as_bytes()).unwrap()];
            client.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(CertifiedKey::new(chain, key)));
            let seen = handshake(server, client, "127.0.0.1").map(|seen| seen.unwrap().common_name);
            assert_eq!(seen.as_deref().ok(), is_let_in.then_some("alice"), "{what} {version:?}: {seen:?}");
        }
    }
    for (shown, name) in [(&ca, "127.0.0.2"), (&stranger, "127.0.0.1")] {
        let server = server_config(RotatingIdentity::new(shown).unwrap(), &ClientAuth::None, &[]).unwrap();
        assert!(handshake(server, client_config(&ca.certificate_pem, None, &[]).unwrap(), name).is_err(), "{name}");
    }
}

#[test]
fn any_of_gos_curves_signs_with_any_of_its_hashes() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("v3"), "subjectAltName=IP:127.0.0.1").unwrap();
    for curve in ["P-256", "P-384", "P-521"] {
        let make = |name, signer, more: &str| homemade(dir.path(), name, &format!("ec -pkeyopt ec_paramgen_curve:{curve}"), signer, more);
        let (ca, namesake) = (make("ca", None, ""), make("namesake", None, ""));
        assert_eq!(pair_complaint(ca.certificate_pem.as_bytes(), ca.key_pem.as_bytes()), None);
        assert!(RotatingIdentity::new(&Identity { key_pem: namesake.key_pem.clone(), ..ca.clone() }).is_err(), "{curve}");
        for (hash, version) in
            ["-sha256", "-sha384", "-sha512"].iter().flat_map(|hash| rustls::ALL_VERSIONS.iter().map(move |one| (hash, *one)))
        {
            let server = RotatingIdentity::new(&make("server", Some("ca"), &format!("{hash} -extfile v3"))).unwrap();
            // It calls itself an authority, so that webpki does not judge it.
            let user = RotatingIdentity::new(&make("user", None, &format!("{hash} -CA ca.crt -CAkey ca.key"))).unwrap();
            for (of_clients, of_servers, passes) in [(&ca, &ca, true), (&namesake, &ca, false), (&ca, &namesake, false)] {
                let only = Handshake { versions: vec![version], ..Handshake::default() };
                let server = only.server_config(server.clone(), &ClientAuth::Required(trusting(&of_clients.certificate_pem)), &[]).unwrap();
                let seen = handshake(server, client_config(&of_servers.certificate_pem, Some(user.clone()), &[]).unwrap(), "127.0.0.1");
                assert_eq!(seen.is_ok(), passes, "{curve} {hash} {version:?}: {seen:?}");
            }
        }
    }
}
