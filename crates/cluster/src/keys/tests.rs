//! The keys in each phase of a rotation, in memory and on disk.

use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use tricorn_pki::Profile;
use tricorn_pki::files::read;

use super::*;
use crate::protocol::RotationScope;

/// The keys of a new cluster, and then those of each phase of a rotation.
fn phases(scope: RotationScope) -> [ClusterKeys; 5] {
    let first = ClusterKeys::create().unwrap();
    let new = first.successor(scope, SystemTime::now()).unwrap();
    let rotation = |phase| Rotation { id: 1, scope, phase, old_keys: first.digest(), new_keys: Some(new.digest()) };
    assert!(first.at(&rotation(RotationPhase::Trust), None).is_none(), "the new keys have not arrived");
    let trust = first.at(&rotation(RotationPhase::Trust), Some(&new)).unwrap();
    let sign = trust.at(&rotation(RotationPhase::Sign), None).unwrap();
    let renew = sign.at(&rotation(RotationPhase::Renew), None).unwrap();
    let finished = renew.at(&rotation(RotationPhase::Finished), None).unwrap();
    assert!(finished.at(&rotation(RotationPhase::Renew), None).is_none(), "the old keys are gone");
    [first, trust, sign, renew, finished]
}

/// Whether a server with the keys `server` accepts a client certificate that the CA `kind` of `client` issues.
fn accepts(server: &ClusterKeys, client: &ClusterKeys, kind: fn(&KeySet) -> &Authority) -> bool {
    let parse = |pem: String| CertificateDer::pem_slice_iter(pem.as_bytes()).map(Result::unwrap).collect::<Vec<_>>();
    let mut roots = rustls::RootCertStore::empty();
    roots.add_parsable_certificates(parse(server.trusted_pem(kind)));
    let profile = Profile::client("alice", &[], Duration::from_hours(1));
    let chain = parse(kind(client).issue(&profile, SystemTime::now()).unwrap().certificate_pem);
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), tricorn_pki::provider().into()).build().unwrap();
    verifier.verify_client_cert(&chain[0], &chain[1..], UnixTime::now()).is_ok()
}

#[test]
fn adjacent_phases_accept_each_other_and_the_last_refuses_the_old_keys() {
    let all = phases(RotationScope::All);
    let kinds: [fn(&KeySet) -> &Authority; 3] = [|keys| &keys.ca, |keys| &keys.front_proxy_ca, |keys| &keys.etcd_ca];
    for kind in kinds {
        assert!(all.array_windows().all(|[a, b]| accepts(a, b, kind) && accepts(b, a, kind)));
        assert!(accepts(&all[3], &all[0], kind) && !accepts(&all[4], &all[0], kind));
    }
    assert_eq!(kinds.map(|kind| accepts(&all[0], &all[4], kind)), [true, true, false], "through the cross certificates");
    assert_eq!(all.each_ref().map(|keys| keys.join_authority().hash() == all[0].ca.hash()), [true, true, true, true, false]);
    assert_eq!(all[4].authority_hashes(), [all[0].ca.hash(), all[4].ca.hash()]);
    assert_eq!(all[4].former.token_keys, [all[0].service_account.id()]);
}

#[test]
fn a_rotation_changes_only_the_keys_in_its_scope() {
    for (scope, expected) in [(RotationScope::Ca, [true, true, false]), (RotationScope::ServiceAccount, [false, false, true])] {
        let [first, _, sign, ..] = phases(scope);
        let changed = [
            first.trusted_ca_pem() != sign.trusted_ca_pem(),
            first.etcd_ca.hash() != sign.etcd_ca.hash(),
            first.service_account.id() != sign.service_account.id(),
        ];
        assert_eq!(changed, expected, "{scope:?}");
    }
}

#[test]
fn every_phase_survives_a_restart_and_no_file_keeps_a_dropped_key() {
    let (dir, all) = (tempfile::tempdir().unwrap(), phases(RotationScope::All));
    let pki = dir.path();
    all[0].save(pki).unwrap();
    // As in the directory of an earlier release.
    std::fs::remove_file(pki.join("backup-secret")).unwrap();
    for keys in &all {
        assert_eq!(ClusterKeys::load(pki).unwrap().unwrap().backup_secret, all[0].backup_secret);
        keys.update_files(pki).unwrap();
        if keys.rotation.is_some() {
            // As after a crash between two files.
            std::fs::write(pki.join("ca.key"), all[0].etcd_ca.key_pem()).unwrap();
        }
        let loaded = ClusterKeys::load(pki).unwrap().unwrap();
        loaded.update_files(pki).unwrap();
        assert_eq!((loaded.digest(), &loaded.rotation, &loaded.former), (keys.digest(), &keys.rotation, &keys.former));
        assert_eq!(loaded.ca.cross_certificate_pem(), keys.ca.cross_certificate_pem());
        assert_eq!([read(&pki.join("ca.crt")).unwrap(), read(&pki.join("ca.key")).unwrap()], [keys.trusted_ca_pem(), keys.ca.key_pem()]);
        assert!(loaded.secrets_key.is_some() && loaded.secrets_key == all[0].secrets_key);
    }
    let old = [all[0].ca.key_pem(), all[0].etcd_ca.key_pem(), all[0].service_account.private_pem()];
    for file in std::fs::read_dir(pki).unwrap().map(|entry| entry.unwrap().path()) {
        let text = read(&file).unwrap();
        assert!(old.iter().all(|key| !text.contains(key.lines().nth(2).unwrap())), "{}", file.display());
        let is_public = file.extension().is_some_and(|extension| extension == "crt" || extension == "pub");
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, if is_public { 0o644 } else { 0o600 }, "{}", file.display());
    }
}

#[test]
fn the_files_of_another_cluster_are_not_taken_over() {
    let (dir, [.., other]) = (tempfile::tempdir().unwrap(), phases(RotationScope::All));
    other.save(dir.path()).unwrap();
    let keys = ClusterKeys { secrets_key: None, ..ClusterKeys::create().unwrap() };
    keys.save(dir.path()).unwrap();
    let loaded = ClusterKeys::load(dir.path()).unwrap().unwrap();
    assert!(loaded.digest() == keys.digest() && loaded.secrets_key.is_none() && loaded.backup_secret == keys.backup_secret);
}
