//! `/healthz`, `/livez` and `/readyz`.

use crate::codec::respond;
use crate::context::RequestContext;
use crate::http::HandlerResult;
use crate::metrics::Metrics;
use http::StatusCode;

/// A check's name, and whether it passes.
pub(crate) type Check = (&'static str, bool);

/// A part of the server that must have started before it is ready.
#[derive(Clone, Copy)]
pub(crate) enum Part {
    Authorization,
    CustomResources,
    Aggregator,
    Bootstrap,
}

/// kube-apiserver's checks of its startup, each with the part that does that work here. Clients ask for them by name.
const STARTUP_CHECKS: [(&str, Part); 19] = [
    ("poststarthook/generic-apiserver-start-informers", Part::Authorization),
    ("poststarthook/start-apiserver-admission-initializer", Part::Authorization),
    ("poststarthook/storage-readiness", Part::Authorization),
    ("poststarthook/start-apiextensions-informers", Part::CustomResources),
    ("poststarthook/start-apiextensions-controllers", Part::CustomResources),
    ("poststarthook/crd-informer-synced", Part::CustomResources),
    ("poststarthook/start-kube-aggregator-informers", Part::Aggregator),
    ("poststarthook/apiservice-registration-controller", Part::Aggregator),
    ("poststarthook/apiservice-status-local-available-controller", Part::Aggregator),
    ("poststarthook/apiservice-status-remote-available-controller", Part::Aggregator),
    ("poststarthook/apiservice-openapi-controller", Part::Aggregator),
    ("poststarthook/bootstrap-controller", Part::Bootstrap),
    ("poststarthook/start-system-namespaces-controller", Part::Bootstrap),
    ("poststarthook/start-service-ip-repair-controllers", Part::Bootstrap),
    ("poststarthook/start-cluster-authentication-info-controller", Part::Bootstrap),
    ("poststarthook/rbac/bootstrap-roles", Part::Bootstrap),
    ("poststarthook/scheduling/bootstrap-system-priority-classes", Part::Bootstrap),
    ("poststarthook/kube-apiserver-autoregistration", Part::Bootstrap),
    ("autoregister-completion", Part::Bootstrap),
];

/// The checks of the server's startup.
pub(crate) fn startup_checks(has_started: impl Fn(Part) -> bool) -> impl Iterator<Item = Check> {
    STARTUP_CHECKS.into_iter().map(move |(name, part)| (name, has_started(part)))
}

/// Unlike kube-apiserver's, these leave out the store and the startup: a restart does not help a server that waits for a quorum.
fn live_checks() -> Vec<Check> {
    vec![("ping", true), ("log", true)]
}

/// Whether the path is a health endpoint or a check below one.
pub(crate) fn is_health_path(path: &str) -> bool {
    probe(path).is_some()
}

fn probe(path: &str) -> Option<&'static str> {
    ["healthz", "livez", "readyz"].into_iter().find(|name| path.trim_start_matches('/').split('/').next() == Some(name))
}

/// Serves one of the three endpoints, or a single check below it. `/livez` does not run `ready_checks`.
pub(crate) fn serve(context: &RequestContext, metrics: &Metrics, ready_checks: impl FnOnce() -> Vec<Check>) -> HandlerResult {
    let probe = probe(&context.info.path).unwrap_or_default();
    let checks = if probe == "livez" { live_checks() } else { ready_checks() };
    if let Some((_, only)) = context.info.path.trim_matches('/').split_once('/') {
        return one(only, &checks);
    }
    let excluded: Vec<String> = context.query.all("exclude").into_iter().filter(|name| !name.is_empty()).collect();
    for (name, passes) in checks.iter().filter(|(name, _)| !excluded.iter().any(|excluded| excluded == name)) {
        metrics.checked(probe, name, *passes);
    }
    let (is_healthy, report) = report(probe, &checks, &excluded);
    let verbose = !context.query.all("verbose").is_empty();
    let code = if is_healthy { StatusCode::OK } else { StatusCode::INTERNAL_SERVER_ERROR };
    Ok(respond::text(code, if is_healthy && !verbose { "ok".to_owned() } else { report }))
}

/// Serves a single check.
fn one(name: &str, checks: &[Check]) -> HandlerResult {
    match checks.iter().find(|(known, _)| *known == name) {
        None => Ok(respond::page_not_found()),
        Some((_, true)) => Ok(respond::text(StatusCode::OK, "ok")),
        Some((_, false)) => Ok(respond::text(StatusCode::INTERNAL_SERVER_ERROR, "internal server error: reason withheld\n".to_owned())),
    }
}

/// Returns whether all checks that are not excluded pass, and the verbose report.
fn report(probe: &str, checks: &[Check], excluded: &[String]) -> (bool, String) {
    let (mut report, mut is_healthy) = (String::new(), true);
    for (name, passes) in checks {
        if excluded.iter().any(|excluded| excluded == name) {
            report += &format!("[+]{name} excluded: ok\n");
            continue;
        }
        is_healthy &= passes;
        report += &if *passes { format!("[+]{name} ok\n") } else { format!("[-]{name} failed: reason withheld\n") };
    }
    // Unauthenticated clients can call this, so the response must stay small.
    let unknown = excluded.iter().filter(|name| !checks.iter().any(|(known, _)| known == name)).take(16);
    let unknown: Vec<String> = unknown.map(|name| format!("{:?}", name.chars().take(128).collect::<String>())).collect();
    if !unknown.is_empty() {
        report += &format!("warn: some health checks cannot be excluded: no matches for {}\n", unknown.join(","));
    }
    report += &format!("{probe} check {}\n", if is_healthy { "passed" } else { "failed" });
    (is_healthy, report)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_check_has_its_line() {
        let checks = [("ping", true), ("etcd", false)];
        for (excluded, expected) in [
            (vec![], (false, "[+]ping ok\n[-]etcd failed: reason withheld\nreadyz check failed\n")),
            (vec!["etcd"], (true, "[+]ping ok\n[+]etcd excluded: ok\nreadyz check passed\n")),
            (
                vec!["etcd", "a"],
                (
                    true,
                    "[+]ping ok\n[+]etcd excluded: ok\nwarn: some health checks cannot be excluded: no matches for \"a\"\nreadyz check passed\n",
                ),
            ),
        ] {
            let excluded: Vec<String> = excluded.into_iter().map(str::to_owned).collect();
            let (is_healthy, text) = report("readyz", &checks, &excluded);
            assert_eq!((is_healthy, text.as_str()), expected);
        }
    }
}
