use hickory_proto::op::Message;
use hickory_proto::rr::RecordType::{self, A, AAAA, ANY, CNAME, MX, NS, PTR, SOA, SRV, TXT};
use serde_json::json;

use crate::resolver::{Resolution, Resolver};
use crate::testing::{empty_resolver, name, query, resolver, service, slice, summary};
use crate::wire::{Request, Transport};

const NXDOMAIN: &str = "NXDomain [SOA]";
const NODATA: &str = "NoError [SOA]";
const FORWARDED: &str = "forwarded";

fn reply(resolver: &Resolver, name: &str, record_type: RecordType) -> Option<Message> {
    let request = Request::parse(&query(name, record_type).to_vec().unwrap()).unwrap();
    let Resolution::Done(reply) = resolver.resolve(&request.query) else { return None };
    let mut packet = Vec::new();
    request.encode(&reply, Transport::Tcp, &mut packet).unwrap();
    Some(Message::from_vec(&packet).unwrap())
}

fn check(resolver: &Resolver, cases: &[(&str, RecordType, &str)]) {
    for (name, record_type, expected) in cases {
        let found = reply(resolver, name, *record_type).as_ref().map_or(FORWARDED.into(), summary);
        assert_eq!(found, *expected, "{name} {record_type}");
    }
}

#[test]
fn services_with_a_cluster_ip() {
    check(
        &resolver(&[]),
        &[
            ("web.ns.svc", A, "NoError 10.43.1.1"),
            ("WEB.Ns.SVC.Cluster.LOCAL.", A, "NoError 10.43.1.1"),
            ("web.ns.svc", AAAA, NODATA),
            ("web.ns.svc", MX, NODATA),
            ("dual.ns.svc", AAAA, "NoError fd00::2"),
            ("dual.ns.svc", ANY, "NoError 10.43.1.2, fd00::2"),
            ("_http._tcp.web.ns.svc", SRV, "NoError 0 100 80 web.ns.svc + 10.43.1.1"),
            ("_stats._udp.web.ns.svc", SRV, "NoError 0 100 8125 web.ns.svc + 10.43.1.1"),
            ("web.ns.svc", SRV, "NoError 0 100 80 web.ns.svc, 0 100 8125 web.ns.svc + 10.43.1.1"),
            ("_http._tcp.web.ns.svc", A, NODATA),
            ("_http._udp.web.ns.svc", SRV, NXDOMAIN),
            ("_._tcp.dual.ns.svc", SRV, NXDOMAIN),
            ("_tcp.web.ns.svc", SRV, NODATA),
            ("_sctp.web.ns.svc", SRV, NXDOMAIN),
            ("web-0.web.ns.svc", A, "NoError 10.42.0.9"),
            ("1.1.43.10.in-addr.arpa.", PTR, "NoError web.ns.svc"),
            ("1.1.43.10.in-addr.arpa.", A, "NoError"),
            ("2.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.d.f.ip6.arpa.", PTR, "NoError dual.ns.svc"),
        ],
    );
}

#[test]
fn a_headless_service_of_both_families() {
    let mut resolver = resolver(&[]);
    let endpoints = json!([{"addresses": ["fd00:42::5"], "hostname": "db-0"}, {"addresses": ["fd00:42::6"]}]);
    resolver.zone.set_slice(&slice("db-6", "db", json!([{"name": "sql", "port": 5432}]), endpoints), true);
    let reverse = |last: u8| format!("{last}.{}2.4.0.0.0.0.d.f.ip6.arpa.", "0.".repeat(23));
    check(
        &resolver,
        &[
            ("db.ns.svc", A, "NoError 10.42.0.5, 10.42.0.6"),
            ("db.ns.svc", AAAA, "NoError fd00:42::5, fd00:42::6"),
            ("db-0.db.ns.svc", ANY, "NoError 10.42.0.5, fd00:42::5"),
            ("fd00-42--6.db.ns.svc", AAAA, "NoError fd00:42::6"),
            ("fd00-42--6.db.ns.svc", A, NODATA),
            (&reverse(5), PTR, "NoError db-0.db.ns.svc"),
            (&reverse(6), PTR, "NoError fd00-42--6.db.ns.svc"),
        ],
    );
}

#[test]
fn headless_services_and_their_pods() {
    check(
        &resolver(&[]),
        &[
            ("db.ns.svc", A, "NoError 10.42.0.5, 10.42.0.6"),
            ("db.ns.svc", AAAA, NODATA),
            ("db-0.db.ns.svc", A, "NoError 10.42.0.5"),
            ("db-0.db.ns.svc", AAAA, NODATA),
            ("10-42-0-6.db.ns.svc", A, "NoError 10.42.0.6"),
            ("db-2.db.ns.svc", A, NXDOMAIN),
            ("empty.ns.svc", A, NXDOMAIN),
            ("orphan.ns.svc", A, NXDOMAIN),
            ("_sql._tcp.db.ns.svc", SRV, "NoError 0 100 5432 10-42-0-6.db.ns.svc, 0 100 5432 db-0.db.ns.svc + 10.42.0.5, 10.42.0.6"),
            ("peers.ns.svc", SRV, "NoError 0 100 0 10-42-0-5.peers.ns.svc + 10.42.0.5"),
            ("5.0.42.10.in-addr.arpa.", PTR, "NoError db-0.db.ns.svc"),
            ("6.0.42.10.in-addr.arpa.", PTR, "NoError 10-42-0-6.db.ns.svc"),
            ("7.0.42.10.in-addr.arpa.", PTR, "NXDomain"),
            ("9.0.42.10.in-addr.arpa.", PTR, "NXDomain"),
        ],
    );
}

#[test]
fn external_names_are_followed() {
    let resolver = resolver(&[]);
    check(
        &resolver,
        &[
            ("outside.ns.svc", CNAME, "NoError www.example.test."),
            ("outside.ns.svc", A, FORWARDED),
            ("inside.ns.svc", A, "NoError 10.43.1.1, web.ns.svc"),
            ("inside.ns.svc", AAAA, "NoError web.ns.svc [SOA]"),
            ("dangling.ns.svc", A, "NXDomain none.ns.svc [SOA]"),
            ("a.inside.ns.svc", A, NXDOMAIN),
            ("loop.ns.svc", A, "ServFail"),
            ("long.ns.svc", A, "ServFail"),
        ],
    );
    let owners: Vec<_> = reply(&resolver, "chain.ns.svc", A).unwrap().answers.into_iter().map(|record| record.name).collect();
    assert_eq!(owners, ["chain.ns.svc", "inside.ns.svc", "web.ns.svc"].map(name));
}

#[test]
fn the_rest_of_the_zone() {
    check(
        &resolver(&[]),
        &[
            ("cluster.local.", SOA, "NoError ns.dns hostmaster 1 7200 1800 86400 5"),
            ("cluster.local.", NS, "NoError ns.dns"),
            ("cluster.local.", A, NODATA),
            ("ns.dns", A, "NoError 10.43.0.10"),
            ("10.0.43.10.in-addr.arpa.", PTR, "NoError ns.dns"),
            ("dns-version", TXT, "NoError 1.1.0"),
            ("10-42-3-4.ns.pod", A, "NoError 10.42.3.4"),
            ("fd00--1.ns.pod", AAAA, "NoError fd00::1"),
            ("10-42-3-400.ns.pod", A, NXDOMAIN),
            ("svc", A, NODATA),
            ("ns.svc", A, NODATA),
            ("other.svc", A, NXDOMAIN),
            ("none.ns.svc", A, NXDOMAIN),
            ("web.ns.svc.cluster.local.ns.svc", A, NXDOMAIN),
            ("a.b.c.d.e.f.g", A, NXDOMAIN),
            (r"web\.ns.svc", A, NXDOMAIN),
            ("local.", A, FORWARDED),
            ("notcluster.local.", A, FORWARDED),
            ("1.2.0.192.in-addr.arpa.", PTR, FORWARDED),
        ],
    );
}

#[test]
fn nothing_is_denied_before_the_first_sync() {
    let cases = [("web.ns.svc", A, "ServFail"), ("1.1.43.10.in-addr.arpa.", PTR, "ServFail"), ("example.test.", A, FORWARDED)];
    check(&empty_resolver(&[]), &cases);
}

#[test]
fn a_removal_undoes_what_was_stored_whichever_version_it_names() {
    let mut resolver = empty_resolver(&[]);
    let zone = &mut resolver.zone;
    zone.set_synced();
    zone.set_slice(&slice("a", "web", json!([]), json!([{"addresses": ["10.42.0.1"]}])), true);
    zone.set_service(&service("web", json!({"clusterIP": "10.43.0.10"})), true);
    assert_eq!(zone.service_at([10, 43, 0, 10].into()).as_deref(), Some("web.ns"));
    zone.set_service(&service("web", json!({"clusterIP": "None"})), true);
    zone.set_slice(&slice("a", "web", json!([]), json!([{"addresses": ["10.42.0.2"]}])), true);
    assert_eq!(zone.service_at([10, 43, 0, 10].into()), None);
    check(&resolver, &[("web.ns.svc", A, "NoError 10.42.0.2"), ("1.0.42.10.in-addr.arpa.", PTR, "NXDomain")]);

    let zone = &mut resolver.zone;
    zone.set_service(&service("web", json!({})), false);
    zone.set_slice(&slice("a", "web", json!([]), json!([])), false);
    assert!(zone.services.is_empty() && zone.namespaces.is_empty() && zone.addresses.is_empty());
}
