//! Concludes a cluster's status from the servers' answers. It does no I/O.

use super::findings;
use super::known_servers::KnownServer;
use super::report::ServerReport;
use super::summary::{ClusterStatus, Health, Nodes, ServerState, ServerSummary, VipStatus};

/// What came of asking one server.
pub(super) struct Answer {
    pub(super) server: KnownServer,
    pub(super) report: Result<ServerReport, Failure>,
}

/// Why there is no report.
#[derive(Clone, Debug)]
pub(super) struct Failure {
    pub(super) state: ServerState,
    pub(super) reason: String,
}

impl Failure {
    pub(super) fn new(state: ServerState, reason: impl Into<String>) -> Self {
        Self { state, reason: reason.into() }
    }
}

/// `now` is in Unix seconds.
pub(super) fn assess(mut answers: Vec<Answer>, nodes: Option<Nodes>, now: i64) -> ClusterStatus {
    exclude_other_clusters(&mut answers);
    let reports: Vec<&ServerReport> = answers.iter().filter_map(|answer| answer.report.as_ref().ok()).collect();
    let in_quorum = || reports.iter().copied().filter(|report| report.has_quorum);
    let (has_quorum, applied) = (in_quorum().next().is_some(), reports.iter().map(|report| report.applied).max().unwrap_or(0));

    let (mut servers, mut problems, mut working_voters) = (Vec::new(), Vec::new(), 0);
    for Answer { server, report } in &answers {
        let failure = report.as_ref().map_or_else(|failure| Some(failure.clone()), |report| ailment(report, has_quorum));
        let state = failure.as_ref().map_or(ServerState::Healthy, |failure| failure.state);
        // A firewall or NAT may hide a server from here that the others reach.
        let is_hidden = state == ServerState::Unreachable
            && in_quorum().flat_map(|report| &report.members).any(|one| one.member.id == server.id && one.reachable == Some(true));
        working_voters += usize::from(!server.learner && (state == ServerState::Healthy || is_hidden));
        let remark = if is_hidden { "; the other servers reach it" } else { "" };
        problems.extend(failure.map(|failure| format!("{} ({}): {}{remark}", server.name, state.as_str(), failure.reason)));
        let report = report.as_ref().ok();
        servers.push(ServerSummary {
            name: server.name.clone(),
            address: server.api.clone(),
            learner: server.learner,
            state,
            version: report.map(|report| report.version.clone()),
            applied: report.map(|report| report.applied),
            lag: report.map(|report| applied - report.applied),
            certificates_expire: report.and_then(|report| report.certificates_expire),
        });
    }

    let voters = answers.iter().filter(|answer| !answer.server.learner).count();
    // Servers of release 0.1 report no cluster id, and no alarms or backups either.
    let best = reports.iter().filter(|report| report.cluster_id.is_some()).max_by_key(|report| report.freshness());
    let holders = reports.iter().filter(|report| report.holds_vip).map(|report| report.name.clone()).collect();
    let mut status = ClusterStatus {
        health: Health::Healthy,
        leader: in_quorum().max_by_key(|report| report.term).and_then(|report| report.leader.clone()),
        term: reports.iter().map(|report| report.term).max().unwrap_or(0),
        revision: reports.iter().map(|report| report.revision).max().unwrap_or(0),
        voters,
        working_voters,
        tolerated_failures: has_quorum.then(|| working_voters.saturating_sub(voters / 2 + 1)),
        servers,
        vip: reports.iter().find_map(|report| report.vip).map(|address| VipStatus { address, holders }),
        nodes,
        alarms: best.map(|report| report.alarms.clone()).unwrap_or_default(),
        certificates_expire: reports.iter().filter_map(|report| report.certificates_expire).min(),
        authorities_expire: reports.iter().filter_map(|report| report.authorities_expire).min(),
        last_backup: best.and_then(|report| report.last_backup.clone()),
        problems,
        notes: Vec::new(),
    };
    findings::add(&mut status, &reports, now);
    if !has_quorum || best.is_some_and(|report| report.full) {
        status.health = Health::Unavailable;
    } else if !status.problems.is_empty() {
        status.health = Health::Degraded;
    }
    status
}

/// A server that was left out of a restore or of `--force-new-cluster` still has the cluster's certificates.
fn exclude_other_clusters(answers: &mut [Answer]) {
    let reports = answers.iter().filter_map(|answer| answer.report.as_ref().ok()).filter(|report| report.cluster_id.is_some());
    let cluster_id = reports.max_by_key(|report| report.freshness()).and_then(|report| report.cluster_id.clone());
    for answer in answers {
        if answer.report.as_ref().is_ok_and(|report| report.cluster_id.is_some() && report.cluster_id != cluster_id) {
            answer.report = Err(Failure::new(ServerState::Error, "it belongs to another cluster with the same keys: stop one of the two"));
        }
    }
}

/// What is wrong with a server that has answered.
fn ailment(report: &ServerReport, cluster_has_quorum: bool) -> Option<Failure> {
    let follows = report.leader.as_ref().is_some_and(|leader| *leader != report.name);
    let (state, reason) = match report {
        ServerReport { damaged: true, .. } => (ServerState::Damaged, "its data is corrupt: restart it, so that it fetches a copy"),
        ServerReport { stalled: true, .. } => (ServerState::Stalled, "it makes no progress: check its disk"),
        ServerReport { has_quorum: true, .. } => return None,
        _ if follows && cluster_has_quorum => (ServerState::Lagging, "it has not caught up with the leader"),
        _ => (ServerState::NoQuorum, "it runs, but reaches no quorum"),
    };
    Some(Failure::new(state, reason))
}

#[cfg(test)]
mod tests {
    use super::super::report::MemberHealth;
    use super::*;
    use crate::backup::LastBackup;
    use crate::protocol::MemberInfo;

    const NOW: i64 = 1_800_000_000;
    const DAY: i64 = 86_400;

    /// Healthy servers s1, s2 and so on, of which s1 leads and holds the virtual IP.
    fn cluster(size: usize) -> Vec<Answer> {
        let answer = |number| {
            let name = format!("s{number}");
            let server = KnownServer { id: name.clone(), name: name.clone(), learner: false, api: String::new(), peer_url: String::new() };
            let report = ServerReport {
                name,
                version: "0.2.0".into(),
                cluster_id: Some("c1".into()),
                leader: Some("s1".into()),
                applied: 100,
                has_quorum: true,
                vip: Some([10, 0, 0, 10].into()),
                holds_vip: number == 1,
                certificates_expire: Some(NOW + 300 * DAY),
                authorities_expire: Some(NOW + 3000 * DAY),
                last_backup: Some(LastBackup { time: NOW - 60, location: "/b".into(), server: "s1".into(), error: None }),
                backup_interval_seconds: Some(6 * 3600),
                settings: [("disable".to_owned(), "dns".to_owned())].into(),
                ..ServerReport::default()
            };
            Answer { server, report: Ok(report) }
        };
        (1..=size).map(answer).collect()
    }

    fn report(answer: &mut Answer) -> &mut ServerReport {
        answer.report.as_mut().unwrap()
    }

    #[test]
    fn the_tolerance_counts_only_working_voters() {
        for (size, down, learners, expected) in [(1, 0, 0, 0), (2, 0, 0, 0), (3, 0, 0, 1), (3, 1, 0, 0), (3, 0, 1, 0), (5, 1, 0, 1)] {
            let mut answers = cluster(size);
            answers.iter_mut().rev().take(down).for_each(|answer| answer.report = Err(Failure::new(ServerState::Down, "refused")));
            answers.iter_mut().rev().take(learners).for_each(|answer| answer.server.learner = true);
            let status = assess(answers, None, NOW);
            let health = if down == 0 { Health::Healthy } else { Health::Degraded };
            assert_eq!((status.tolerated_failures, status.health), (Some(expected), health), "{status:?}");
        }
    }

    #[test]
    fn a_server_that_only_the_others_reach_still_votes() {
        let mut answers = cluster(3);
        answers[2].report = Err(Failure::new(ServerState::Unreachable, "no response"));
        let member =
            MemberInfo { id: "s3".into(), name: "s3".into(), peer_urls: vec![], client_urls: vec![], learner: false, leader: false };
        report(&mut answers[0]).members = vec![MemberHealth { member, reachable: Some(true) }];
        let status = assess(answers, None, NOW);
        assert_eq!(status.tolerated_failures, Some(1));
        assert_eq!(status.problems, ["s3 (unreachable): no response; the other servers reach it"]);
    }

    #[test]
    fn a_leader_without_a_quorum_is_not_shown() {
        let mut answers = cluster(3);
        answers.iter_mut().for_each(|answer| report(answer).has_quorum = false);
        let status = assess(answers, None, NOW);
        assert_eq!((status.health, status.leader, status.tolerated_failures), (Health::Unavailable, None, None));
        assert!(status.servers.iter().all(|server| server.state == ServerState::NoQuorum));
    }

    #[test]
    fn a_quorum_among_unreachable_servers_is_not_ruled_out() {
        for (state, words) in [(ServerState::Unreachable, "the others may have one"), (ServerState::Down, "there is no quorum")] {
            let mut answers = cluster(3);
            report(&mut answers[0]).has_quorum = false;
            answers[1..].iter_mut().for_each(|answer| answer.report = Err(Failure::new(state, "no response")));
            assert!(assess(answers, None, NOW).problems[0].contains(words), "{words}");
        }
    }

    #[test]
    fn a_full_store_is_unavailable() {
        let mut answers = cluster(1);
        (report(&mut answers[0]).full, report(&mut answers[0]).alarms) = (true, vec!["NOSPACE of member 1".into()]);
        let status = assess(answers, None, NOW);
        assert_eq!(status.health, Health::Unavailable);
        assert!(status.problems[0].contains("NOSPACE"), "{status:?}");
    }

    #[test]
    fn each_fault_of_one_server_is_one_problem() {
        type Change = fn(&mut ServerReport);
        let cases: [(Change, &str); 11] = [
            (|s3| (s3.has_quorum, s3.applied) = (false, 40), "s3 (lagging)"),
            (|s3| (s3.has_quorum, s3.leader) = (false, None), "s3 (no-quorum)"),
            (|s3| s3.stalled = true, "s3 (stalled)"),
            (|s3| (s3.cluster_id, s3.applied) = (Some("c2".into()), 5), "another cluster"),
            (|s3| s3.holds_vip = true, "s1 and s3"),
            (|s3| s3.version = "0.4.0".into(), "too far apart"),
            (|s3| s3.certificates_expire = Some(NOW + DAY), "a certificate of s3"),
            (|s3| s3.authorities_expire = Some(NOW + 60 * DAY), "certificate authority"),
            (|s3| s3.settings = [("disable".into(), "none".into())].into(), "--disable differs: dns on s1, s2; none on s3"),
            (|s3| s3.last_backup.as_mut().unwrap().error = Some("no bucket".into()), "no bucket"),
            (|s3| s3.last_backup.as_mut().unwrap().time = NOW - DAY, "overdue"),
        ];
        for (change, words) in cases {
            let mut answers = cluster(3);
            change(report(&mut answers[2]));
            let status = assess(answers, None, NOW);
            assert_eq!(status.health, Health::Degraded, "{words}");
            assert!(matches!(&status.problems[..], [only] if only.contains(words)), "{words}: {:?}", status.problems);
        }
    }

    #[test]
    fn an_upgrade_in_progress_is_healthy() {
        let mut answers = cluster(3);
        answers[2].report = Ok(ServerReport { name: "s3".into(), version: "0.1.0".into(), has_quorum: true, ..ServerReport::default() });
        let nodes = Nodes { total: 2, ready: 2, versions: [("0.1.0".to_owned(), 2)].into() };
        let status = assess(answers, Some(nodes), NOW);
        assert_eq!(status.health, Health::Healthy, "{status:?}");
        assert_eq!(status.notes, ["the versions differ, as during an upgrade: 0.1.0 on s3, 2 workers; 0.2.0 on s1, s2"]);
    }
}
