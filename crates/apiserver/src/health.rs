//! `/healthz`, `/livez`, `/readyz`: one line a check.

use crate::Answer;
use crate::context::Context;
use crate::respond;
use crate::server::Server;
use http::StatusCode;
use std::sync::atomic::Ordering;

/// One check and what it says.
type Check = (&'static str, bool);

fn live_checks() -> Vec<Check> {
    vec![("ping", true), ("log", true)]
}

fn ready_checks(server: &Server) -> Vec<Check> {
    let store = server.registry.store();
    let is_in_touch = store.leadership().borrow().is_in_touch();
    let bootstrapped = server.bootstrapped.load(Ordering::Relaxed);
    let mut checks = vec![
        ("ping", true),
        ("etcd", is_in_touch),
        ("etcd-readiness", is_in_touch && !store.is_stalled()),
        ("informer-sync", server.authorizer_ready.is_ready()),
        // Upstream's names, for those who ask for one of them.
        ("poststarthook/crd-informer-synced", server.published.is_ready()),
        ("poststarthook/start-system-namespaces-controller", bootstrapped),
        ("poststarthook/rbac/bootstrap-roles", bootstrapped),
        ("poststarthook/scheduling/bootstrap-system-priority-classes", bootstrapped),
        ("shutdown", !server.is_draining()),
    ];
    checks.extend(server.registry.encryption().kms_health().map(|is_healthy| ("kms-providers", is_healthy)));
    checks
}

/// Whether every check of `/readyz` passes.
pub(crate) fn is_ready(server: &Server) -> bool {
    ready_checks(server).iter().all(|(_, fine)| *fine)
}

/// Whether the path is one of these.
pub(crate) fn is_health_path(path: &str) -> bool {
    endpoint(path).is_some()
}

fn endpoint(path: &str) -> Option<&'static str> {
    ["healthz", "livez", "readyz"].into_iter().find(|name| path.trim_start_matches('/').split('/').next() == Some(name))
}

pub(crate) fn serve(server: &Server, context: &Context) -> Answer {
    let endpoint = endpoint(&context.info.path).unwrap_or_default();
    let checks = if endpoint == "livez" { live_checks() } else { ready_checks(server) };
    if let Some((_, only)) = context.info.path.trim_matches('/').split_once('/') {
        return one(only, &checks);
    }
    let excluded: Vec<String> = context.query.all("exclude").into_iter().filter(|name| !name.is_empty()).collect();
    for (name, passes) in checks.iter().filter(|(name, _)| !excluded.iter().any(|excluded| excluded == name)) {
        server.metrics.checked(endpoint, name, *passes);
    }
    let (fine, report) = report(endpoint, &checks, &excluded);
    let verbose = !context.query.all("verbose").is_empty();
    let code = if fine { StatusCode::OK } else { StatusCode::INTERNAL_SERVER_ERROR };
    Ok(respond::text(code, if fine && !verbose { "ok".to_owned() } else { report }))
}

/// A check by its own path.
fn one(name: &str, checks: &[Check]) -> Answer {
    match checks.iter().find(|(known, _)| *known == name) {
        None => Ok(respond::no_page()),
        Some((_, true)) => Ok(respond::text(StatusCode::OK, "ok")),
        Some((_, false)) => Ok(respond::text(StatusCode::INTERNAL_SERVER_ERROR, "internal server error: reason withheld\n".to_owned())),
    }
}

/// Whether all that are not excluded pass, and a line for each.
fn report(endpoint: &str, checks: &[Check], excluded: &[String]) -> (bool, String) {
    let (mut report, mut fine) = (String::new(), true);
    for (name, passes) in checks {
        if excluded.iter().any(|excluded| excluded == name) {
            report += &format!("[+]{name} excluded: ok\n");
            continue;
        }
        fine &= passes;
        report += &if *passes { format!("[+]{name} ok\n") } else { format!("[-]{name} failed: reason withheld\n") };
    }
    // Anybody may ask, and is not to get a long answer.
    let unknown = excluded.iter().filter(|name| !checks.iter().any(|(known, _)| known == name)).take(16);
    let unknown: Vec<String> = unknown.map(|name| format!("{:?}", name.chars().take(128).collect::<String>())).collect();
    if !unknown.is_empty() {
        report += &format!("warn: some health checks cannot be excluded: no matches for {}\n", unknown.join(","));
    }
    report += &format!("{endpoint} check {}\n", if fine { "passed" } else { "failed" });
    (fine, report)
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
            let (fine, text) = report("readyz", &checks, &excluded);
            assert_eq!((fine, text.as_str()), expected);
        }
    }
}
