//! Flags of etcd 3.4 to 3.6 that `tricorn etcd` does without, and whether somebody misses them.

/// Flags by whose loss nobody loses anything, and why. A `*` stands for the rest of a name.
const IDLE: &[(&str, &str)] = &[
    ("backend-* bootstrap-defrag-threshold-megabytes compaction-*", "the database is another one"),
    ("max-snapshots max-wals stop-grpc-service-on-defrag txn-mode-write-with-shared-buffer", "the database is another one"),
    ("unsafe-no-fsync", "what is acknowledged is on the disk, always"),
    ("strict-reconfig-check enable-lease-checkpoint enable-lease-checkpoint-persist socket-reuse-address", "it is so, always"),
    ("initial-election-tick-advance pre-vote raft-read-timeout raft-write-timeout", "members watch each other in their own way"),
    ("grpc-keepalive-min-time", "clients may ask as often as they like"),
    ("downgrade-check-time v2-deprecation", "nothing has to be made ready for another version"),
    ("warning-apply-duration warning-unary-request-duration", "the metrics tell how long requests take"),
    ("metrics enable-pprof", "there are all metrics, and no profiles"),
    ("logger debug log-package-levels disable-log-sampling", "--log-level says what is logged"),
    ("client-cert-file client-key-file", "the API as JSON needs no certificate of its own"),
    ("skip-client-san-verification", "nobody looks where a client calls from"),
    ("set-member-localaddr local-address", "--feature-gates=SetMemberLocalAddr=true says where a member calls from"),
    ("discovery-keepalive-*", "the service is asked every second"),
    ("discovery-fallback discovery-proxy distributed-tracing-* proxy-*", "it goes with a flag that is not there"),
    ("cluster-active-size cluster-remove-delay cluster-sync-interval config force max-result-buffer", "etcd passes it over, too"),
    ("max-retry-attempts peer-heartbeat-interval peer-election-timeout retry-interval snapshot v vv", "etcd passes it over, too"),
];

/// Flags that somebody misses when they are on, and what is not there.
const MISSED: &[(&str, &str)] = &[
    ("discovery-insecure-skip-tls-verify", "the service must have a certificate of --discovery-cacert"),
    ("enable-v2", "only version 3 of the API is served"),
    ("enable-v2v3", "only version 3 of the API is served"),
    ("enable-distributed-tracing", "no traces are sent"),
    ("log-output", "it is called --log-outputs now"),
    ("memory-mlock", "memory can be swapped out"),
    ("socket-reuse-port", "a port has one listener"),
];

/// Words in the names of flags that say who may come in.
const GUARDS: [&str; 8] = ["allowed", "auth", "ca", "cert", "cipher", "crl", "tls", "trusted"];

/// Whether a flag that nobody knows looks as if it were to keep somebody out: misspelt, or of another release.
pub fn may_guard(flag: &str) -> bool {
    loss(flag, "") == Loss::Unknown && flag.split(['-', '_']).any(|word| GUARDS.contains(&word))
}

/// What there is to say of a flag that is passed over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loss {
    /// Nothing, for this reason.
    Nothing(&'static str),
    /// This.
    Something(&'static str),
    /// It is no flag of etcd's.
    Unknown,
}

/// Looks for a flag, and what it is given: nothing stands for "on".
pub fn loss(flag: &str, value: &str) -> Loss {
    let name = flag.strip_prefix("experimental-").unwrap_or(flag);
    if let Some((_, missing)) = MISSED.iter().find(|(missed, _)| *missed == name) {
        return if super::NO.contains(&value) { Loss::Nothing("it is off") } else { Loss::Something(missing) };
    }
    let is_it = |word: &str| word.strip_suffix('*').map_or(word == name, |beginning| name.starts_with(beginning));
    let idle = IDLE.iter().find(|(names, _)| names.split(' ').any(is_it));
    idle.map_or(Loss::Unknown, |(_, why)| Loss::Nothing(why))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_missed_is_worth_a_word() {
        for (flag, value, worth) in [
            ("enable-v2", "", true),
            ("enable-v2", "true", true),
            ("enable-v2", "false", false),
            ("experimental-enable-v2v3", "/v2", true),
            ("experimental-enable-distributed-tracing", "0", false),
            ("experimental-distributed-tracing-address", "localhost:4317", false),
            ("experimental-backend-bbolt-freelist-type", "map", false),
            ("proxy-read-timeout", "0", false),
        ] {
            let loss = loss(flag, value);
            assert_eq!(matches!(loss, Loss::Something(_)), worth, "{flag}={value}: {loss:?}");
            assert_ne!(loss, Loss::Unknown, "{flag}");
        }
        assert_eq!(loss("client-cert-ath", "true"), Loss::Unknown);
        let flags = ["client-cert-ath", "ca-file", "trusted_ca_file", "client-cert-file", "cache-size"];
        assert_eq!(flags.map(may_guard), [true, true, true, false, false]);
    }
}
