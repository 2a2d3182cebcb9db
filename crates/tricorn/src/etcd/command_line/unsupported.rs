//! The flags of etcd 3.4 to 3.6 that `tricorn etcd` ignores, and the effect of ignoring each.

/// Flags that can be ignored without harm, and why. `*` matches the rest of a name.
const HARMLESS: &[(&str, &str)] = &[
    ("backend-* bootstrap-defrag-threshold-megabytes compaction-*", "Tricorn uses a different storage engine"),
    ("max-snapshots max-wals stop-grpc-service-on-defrag txn-mode-write-with-shared-buffer", "Tricorn uses a different storage engine"),
    ("unsafe-no-fsync", "writes are always fsynced before they are acknowledged"),
    ("strict-reconfig-check enable-lease-checkpoint enable-lease-checkpoint-persist socket-reuse-address", "it is always enabled"),
    ("initial-election-tick-advance pre-vote raft-read-timeout raft-write-timeout", "Tricorn has its own failure detection"),
    ("grpc-keepalive-min-time", "clients may ping at any rate"),
    ("downgrade-check-time v2-deprecation", "no preparation for another version is needed"),
    ("warning-apply-duration warning-unary-request-duration", "request latency is reported in the metrics"),
    ("metrics enable-pprof", "all metrics are always served, and there is no pprof endpoint"),
    ("logger debug log-package-levels disable-log-sampling", "use --log-level"),
    ("client-cert-file client-key-file", "the JSON gateway needs no client certificate"),
    ("skip-client-san-verification", "the address of a client is never checked"),
    ("set-member-localaddr local-address", "use --feature-gates=SetMemberLocalAddr=true"),
    ("discovery-keepalive-*", "the discovery service is polled every second"),
    ("discovery-fallback discovery-proxy distributed-tracing-* proxy-*", "it belongs to an unsupported feature"),
    ("cluster-active-size cluster-remove-delay cluster-sync-interval config force max-result-buffer", "etcd ignores it too"),
    ("max-retry-attempts peer-heartbeat-interval peer-election-timeout retry-interval snapshot v vv", "etcd ignores it too"),
];

/// Flags that ask for something Tricorn does not do, and what happens instead.
const UNSUPPORTED: &[(&str, &str)] = &[
    ("discovery-insecure-skip-tls-verify", "the service's certificate is always verified against --discovery-cacert"),
    ("enable-v2", "only the v3 API is served"),
    ("enable-v2v3", "only the v3 API is served"),
    ("enable-distributed-tracing", "no traces are sent"),
    ("log-output", "use --log-outputs"),
    ("memory-mlock", "memory can be swapped out"),
    ("socket-reuse-port", "the port is not shared"),
];

/// Words that suggest that a flag restricts access.
const SECURITY_WORDS: [&str; 8] = ["allowed", "auth", "ca", "cert", "cipher", "crl", "tls", "trusted"];

/// Whether an unknown flag looks like a security setting that is misspelled or from another release.
pub fn looks_security_related(flag: &str) -> bool {
    impact(flag, "") == Impact::Unknown && flag.split(['-', '_']).any(|word| SECURITY_WORDS.contains(&word))
}

/// The effect of ignoring a flag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Impact {
    /// No harm, for this reason.
    Harmless(&'static str),
    /// A feature is missing, as described.
    Missing(&'static str),
    /// etcd has no such flag.
    Unknown,
}

/// Looks up a flag. An empty `value` means true.
pub fn impact(flag: &str, value: &str) -> Impact {
    let name = flag.strip_prefix("experimental-").unwrap_or(flag);
    if let Some((_, missing)) = UNSUPPORTED.iter().find(|(known, _)| *known == name) {
        return if super::FALSE_WORDS.contains(&value) { Impact::Harmless("it is off") } else { Impact::Missing(missing) };
    }
    let matches = |word: &str| word.strip_suffix('*').map_or(word == name, |prefix| name.starts_with(prefix));
    let harmless = HARMLESS.iter().find(|(names, _)| names.split(' ').any(matches));
    harmless.map_or(Impact::Unknown, |(_, why)| Impact::Harmless(why))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_flags_that_change_behavior_cause_a_warning() {
        for (flag, value, warns) in [
            ("enable-v2", "", true),
            ("enable-v2", "true", true),
            ("enable-v2", "false", false),
            ("experimental-enable-v2v3", "/v2", true),
            ("experimental-enable-distributed-tracing", "0", false),
            ("experimental-distributed-tracing-address", "localhost:4317", false),
            ("experimental-backend-bbolt-freelist-type", "map", false),
            ("proxy-read-timeout", "0", false),
        ] {
            let impact = impact(flag, value);
            assert_eq!(matches!(impact, Impact::Missing(_)), warns, "{flag}={value}: {impact:?}");
            assert_ne!(impact, Impact::Unknown, "{flag}");
        }
        assert_eq!(impact("client-cert-ath", "true"), Impact::Unknown);
        let flags = ["client-cert-ath", "ca-file", "trusted_ca_file", "client-cert-file", "cache-size"];
        assert_eq!(flags.map(looks_security_related), [true, true, true, false, false]);
    }
}
