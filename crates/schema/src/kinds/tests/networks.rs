//! Validation tests for services, endpoints, ingresses and policies.
use super::*;

fn services() -> Fixture {
    Fixture::new("", "Service", true, json!({"spec": {"ports": [{"port": 80}]}}))
}

#[test]
fn a_service_that_needs_too_many_rules_is_refused() {
    let ports: Vec<Value> = (1..=500).map(|port| json!({"name": format!("p{port}"), "port": port})).collect();
    let service =
        |count: u8| json!({"spec": {"ports": ports, "externalIPs": (1..=count).map(|n| format!("192.0.2.{n}")).collect::<Vec<_>>()}});
    services().accepts(&[service(200)]);
    services().rejects(&[(service(201), "spec.ports: Forbidden: ports times externalIPs and loadBalancerSourceRanges are 100500")]);
}

#[test]
fn services_have_ports_types_and_addresses() {
    let spec = |s: Value| json!({"spec": s});
    services().accepts(&[
        spec(json!({"clusterIP": "None", "ports": null})),
        spec(json!({"type": "ExternalName", "externalName": "a.b.", "ports": null})),
        spec(json!({"type": "LoadBalancer", "loadBalancerSourceRanges": [" 10.0.0.0/8 "], "loadBalancerClass": "a.b/c"})),
        spec(json!({"clusterIP": "10.0.0.1", "clusterIPs": ["10.0.0.1", "fd00::1"], "ipFamilies": ["IPv4", "IPv6"], "ipFamilyPolicy": "RequireDualStack"})),
        spec(json!({"sessionAffinity": "ClientIP", "trafficDistribution": "PreferSameZone"})),
        spec(json!({"externalIPs": ["1.2.3.4"]})),
        json!({"metadata": {"name": "1a"}}),
    ]);
    services().rejects(&[
        (spec(json!({"ports": null})), "spec.ports: Required value"),
        (
            spec(json!({"type": "LoadBalancer", "clusterIP": "None"})),
            "spec.clusterIPs[0]: Invalid value: \"None\": may not be set to 'None' for LoadBalancer services",
        ),
        (spec(json!({"type": "ExternalName", "externalName": ""})), "spec.externalName: Required value"),
        (
            spec(json!({"type": "ExternalName", "externalName": "a", "clusterIPs": ["1.1.1.1"]})),
            "spec.clusterIPs: Forbidden: may not be set for ExternalName services",
        ),
        (spec(json!({"ports": [{"port": 1}, {"port": 2, "name": "a"}]})), "spec.ports[0].name: Required value"),
        (
            spec(json!({"ports": [{"port": 1, "name": "a"}, {"port": 1, "name": "b"}]})),
            "spec.ports[1]: Duplicate value: {\"Name\":\"\",\"Protocol\":\"TCP\",\"AppProtocol\":null,\"Port\":1,\"TargetPort\":0,\"NodePort\":0}",
        ),
        (
            spec(json!({"ports": [{"port": 1, "nodePort": 30000}]})),
            "spec.ports[0].nodePort: Forbidden: may not be used when `type` is 'ClusterIP'",
        ),
        (spec(json!({"ports": [{"port": 1, "appProtocol": "a b"}]})), "spec.ports[0].appProtocol: Invalid value: \"a b\""),
        (
            spec(json!({"sessionAffinity": "ClientIP", "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": 86401}}})),
            "spec.sessionAffinityConfig.clientIP.timeoutSeconds: Invalid value: 86401: must be greater than 0 and less than 86400",
        ),
        (
            spec(json!({"clusterIP": "10.0.0.1", "clusterIPs": ["10.0.0.2"]})),
            "spec.clusterIPs: Invalid value: [\"10.0.0.2\"]: first value must match `clusterIP`",
        ),
        (spec(json!({"clusterIP": "x"})), "spec.clusterIPs[0]: Invalid value: \"x\": must be a valid IP address"),
        (
            spec(json!({"clusterIP": "10.0.0.1", "ipFamilies": ["IPv6"]})),
            "spec.clusterIPs[0]: Invalid value: \"10.0.0.1\": expected an IPv6 value as indicated by `ipFamilies[0]`",
        ),
        (
            spec(json!({"clusterIP": "10.0.0.1", "clusterIPs": ["10.0.0.1", "10.0.0.2"]})),
            "spec.clusterIPs: Invalid value: [\"10.0.0.1\",\"10.0.0.2\"]: may specify no more than one IP for each IP family",
        ),
        (
            spec(json!({"externalIPs": ["127.0.0.1"]})),
            "spec.externalIPs[0]: Invalid value: \"127.0.0.1\": may not be in the loopback range",
        ),
        (
            spec(json!({"loadBalancerSourceRanges": ["10.0.0.0/8"]})),
            "spec.LoadBalancerSourceRanges: Forbidden: may only be used when `type` is 'LoadBalancer'",
        ),
        (spec(json!({"loadBalancerClass": "a"})), "spec.loadBalancerClass: Forbidden: may only be used when `type` is 'LoadBalancer'"),
        (
            spec(json!({"externalTrafficPolicy": "Local"})),
            "spec.externalTrafficPolicy: Invalid value: \"Local\": may only be set for externally-accessible services",
        ),
        (spec(json!({"healthCheckNodePort": 30000})), "spec.healthCheckNodePort: Invalid value: 30000: may only be set when"),
        (
            spec(json!({"trafficDistribution": "x"})),
            "spec.trafficDistribution: Unsupported value: \"x\": supported values: \"PreferClose\", \"PreferSameZone\", \"PreferSameNode\"",
        ),
        (
            json!({"metadata": {"annotations": {"service.kubernetes.io/topology-mode": "Auto", "service.kubernetes.io/topology-aware-hints": "x"}}}),
            "metadata.annotations[service.kubernetes.io/topology-mode]: Invalid value: \"Auto\": must match annotations[service.kubernetes.io/topology-aware-hints]",
        ),
    ]);
}

#[test]
fn service_updates() {
    let spec = |s: Value| json!({"spec": s});
    let two = json!({"clusterIP": "10.0.0.1", "clusterIPs": ["10.0.0.1", "fd00::1"], "ipFamilies": ["IPv4", "IPv6"], "ipFamilyPolicy": "RequireDualStack"});
    services().check_updates(
        None,
        &[
            (spec(two.clone()), spec(json!({"clusterIPs": ["10.0.0.1"], "ipFamilies": ["IPv4"], "ipFamilyPolicy": "SingleStack"})), ""),
            (spec(two.clone()), spec(json!({"clusterIPs": ["10.0.0.1"], "ipFamilies": ["IPv4"]})), "spec.ipFamilyPolicy: Invalid value: \"RequireDualStack\": must be set to 'SingleStack' when releasing the secondary clusterIP"),
            (spec(two), spec(json!({"clusterIP": "10.0.0.2", "clusterIPs": ["10.0.0.2", "fd00::1"]})), "spec.clusterIPs[0]: Invalid value: [\"10.0.0.2\",\"fd00::1\"]: may not change once set"),
            (
                json!({"metadata": {"annotations": {"a": "10.0.0.02"}}, "spec": {"clusterIP": "10.0.0.1"}}),
                spec(json!({"clusterIP": "10.0.0.02", "clusterIPs": ["10.0.0.02"]})),
                "spec.clusterIPs[0]: Invalid value: [\"10.0.0.02\"]: may not change once set",
            ),
            (spec(json!({"type": "LoadBalancer", "loadBalancerClass": "a"})), spec(json!({"loadBalancerClass": "b"})), "spec.loadBalancerClass: Invalid value: \"b\": may not change once set"),
        ],
    );
    let balanced = spec(json!({"type": "LoadBalancer"}));
    let reported = |ingress: Value| json!({"status": {"loadBalancer": {"ingress": [ingress]}}});
    services().check_updates(
        Some("status"),
        &[
            (balanced.clone(), reported(json!({"ip": "1.1.1.1", "ipMode": "Proxy"})), ""),
            (
                balanced.clone(),
                reported(json!({"ip": "x"})),
                "status.loadBalancer.ingress[0].ip: Invalid value: \"x\": must be a valid IP address",
            ),
            (
                balanced.clone(),
                reported(json!({"hostname": "1.1.1.1"})),
                "status.loadBalancer.ingress[0].hostname: Invalid value: \"1.1.1.1\": must be a DNS name, not an IP address",
            ),
            (
                json!({}),
                reported(json!({"ip": "1.1.1.1"})),
                "status.loadBalancer.ingress: Forbidden: may only be used when `spec.type` is 'LoadBalancer'",
            ),
        ],
    );
    let old = services().prepared(&balanced);
    let mut new = merged(old.clone(), &reported(json!({"ip": "1.1.1.1"})));
    prepare_for_update("", "Service", &mut new, &old, Some("status"));
    assert_eq!(new["status"], reported(json!({"ip": "1.1.1.1", "ipMode": "VIP"}))["status"]);
    let mut plain = merged(new.clone(), &spec(json!({"type": "ClusterIP"})));
    prepare_for_update("", "Service", &mut plain, &new, None);
    assert_eq!(plain["status"], json!({"loadBalancer": {}}), "a service that has no load balancer any more");
}

#[test]
fn endpoints_and_slices() {
    let ends = Fixture::new("", "Endpoints", true, json!({"subsets": [{"addresses": [{"ip": "10.0.0.1"}], "ports": [{"port": 1}]}]}));
    ends.accepts(&[json!({})]);
    ends.rejects(&[
        (json!({"subsets": [{}]}), "subsets[0]: Required value: must specify `addresses` or `notReadyAddresses`"),
        (
            json!({"subsets": [{"addresses": [{"ip": "169.254.1.1"}]}]}),
            "subsets[0].addresses[0].ip: Invalid value: \"169.254.1.1\": may not be in the link-local range",
        ),
        (
            json!({"subsets": [{"addresses": [{"ip": "10.0.0.1"}], "ports": [{"port": 1}, {"port": 2}]}]}),
            "subsets[0].ports[0].name: Required value",
        ),
    ]);
    assert_eq!(
        ends.create_errors(&json!({"subsets": [{"addresses": [{"ip": "a.b"}]}]})),
        ["must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)", "must be a valid IP address"]
            .map(|message| format!("subsets[0].addresses[0].ip: Invalid value: \"a.b\": {message}"))
    );
    let slices = Fixture::new(
        "discovery.k8s.io",
        "EndpointSlice",
        true,
        json!({"addressType": "IPv4", "endpoints": [{"addresses": ["10.0.0.1"]}], "ports": [{"port": 1}]}),
    );
    slices.accepts(&[json!({}), json!({"addressType": "FQDN", "endpoints": [{"addresses": ["a.b"]}]})]);
    slices.rejects(&[
        (
            json!({"endpoints": [{"addresses": ["10.0.0.01"]}]}),
            "endpoints[0].addresses[0]: Invalid value: \"10.0.0.01\": must not have leading 0s",
        ),
        (json!({"addressType": "x"}), "addressType: Unsupported value: \"x\": supported values: \"FQDN\", \"IPv4\", \"IPv6\""),
        (json!({"endpoints": [{"addresses": ["fd00::1"]}]}), "endpoints[0].addresses: Invalid value: \"fd00::1\": must be an IPv4 address"),
        (
            json!({"endpoints": [{"addresses": ["127.0.0.1"]}]}),
            "endpoints[0].addresses[0]: Invalid value: \"127.0.0.1\": may not be in the loopback range",
        ),
        (json!({"ports": [{"port": 1}, {"port": 2}]}), "ports[1].name: Duplicate value: \"\""),
        (json!({"endpoints": [{"addresses": []}]}), "endpoints[0].addresses: Required value: must contain at least 1 address"),
        (
            json!({"endpoints": [{"addresses": ["10.0.0.1"], "hints": {"forZones": [{"name": "a"}, {"name": "a"}]}}]}),
            "endpoints[0].hints.forZones[1].name: Duplicate value: \"a\"",
        ),
    ]);
    slices.check_updates(
        None,
        &[(json!({}), json!({"addressType": "IPv6", "endpoints": []}), "addressType: Invalid value: \"IPv6\": field is immutable")],
    );
}

#[test]
fn ingresses() {
    let path = |p: Value| json!({"spec": {"rules": [{"http": {"paths": [merged(json!({"path": "/", "pathType": "Prefix", "backend": {"service": {"name": "s", "port": {"number": 1}}}}), &p)]}}]}});
    let good = path(json!({}));
    let ingresses = Fixture::new("networking.k8s.io", "Ingress", true, good);
    let spec = |s: Value| json!({"spec": s});
    ingresses.accepts(&[
        json!({}),
        spec(json!({"tls": [{"hosts": ["*.a.b"], "secretName": "s"}]})),
        path(json!({"backend": {"service": null, "resource": {"kind": "K", "name": "n"}}})),
    ]);
    ingresses.rejects(&[
        (spec(json!({"rules": null})), "spec: Invalid value: null: either `defaultBackend` or `rules` must be specified"),
        (path(json!({"path": "a"})), "spec.rules[0].http.paths[0].path: Invalid value: \"a\": must be an absolute path"),
        (path(json!({"path": "/a/../b"})), "spec.rules[0].http.paths[0].path: Invalid value: \"/a/../b\": must not contain '/../'"),
        (path(json!({"path": "/a/.."})), "spec.rules[0].http.paths[0].path: Invalid value: \"/a/..\": cannot end with '/..'"),
        (path(json!({"pathType": "x"})), "spec.rules[0].http.paths[0].pathType: Unsupported value: \"x\""),
        (
            path(json!({"backend": {"service": {"port": {"name": "a"}}}})),
            "spec.rules[0].http.paths[0].backend: Invalid value: \"\": cannot set both port name & port number",
        ),
        (
            path(json!({"backend": {"service": {"port": null}}})),
            "spec.rules[0].http.paths[0].backend: Required value: port name or number is required",
        ),
        (
            path(json!({"backend": {"resource": {"kind": "K", "name": "n"}}})),
            "spec.rules[0].http.paths[0].backend: Invalid value: \"\": cannot set both resource and service backends",
        ),
        (
            spec(json!({"rules": [{"host": "1.1.1.1"}]})),
            "spec.rules[0].host: Invalid value: \"1.1.1.1\": must be a DNS name, not an IP address",
        ),
        (
            spec(json!({"rules": [{"host": "a.*.b"}]})),
            "spec.rules[0].host: Invalid value: \"a.*.b\": a wildcard DNS-1123 subdomain must start with '*.'",
        ),
        (spec(json!({"tls": [{"secretName": "A"}]})), "spec.tls[0].secretName: Invalid value: \"A\""),
        (spec(json!({"tls": [{"hosts": [""]}]})), "spec.tls[0].hosts[0]: Invalid value: \"\": a lowercase RFC 1123 subdomain must"),
        (spec(json!({"ingressClassName": ""})), "spec.ingressClassName: Invalid value: \"\": a lowercase RFC 1123 subdomain must"),
        (
            json!({"metadata": {"annotations": {"kubernetes.io/ingress.class": "a"}}, "spec": {"ingressClassName": "b"}}),
            "annotations.kubernetes.io/ingress.class: Invalid value: \"a\": must match `ingressClassName` when both are specified",
        ),
    ]);
    let classes = Fixture::new("networking.k8s.io", "IngressClass", false, json!({"spec": {"controller": "a.b/c"}}));
    classes.accepts(&[
        spec(json!({"parameters": {"kind": "K", "name": "n"}})),
        spec(json!({"parameters": {"kind": "K", "name": "n", "scope": "Namespace", "namespace": "n"}})),
    ]);
    classes.rejects(&[
        (spec(json!({"controller": ""})), "spec.controller: Required value"),
        (
            spec(json!({"controller": "abc"})),
            "spec.controller: Invalid value: \"abc\": must be a domain-prefixed path (such as \"acme.io/foo\")",
        ),
        (
            spec(json!({"parameters": {"kind": "K", "name": "n", "scope": "Namespace"}})),
            "spec.parameters.namespace: Required value: `parameters.scope` is set to 'Namespace'",
        ),
    ]);
    classes.check_updates(
        None,
        &[(json!({}), spec(json!({"controller": "a.b/d"})), "spec.controller: Invalid value: \"a.b/d\": field is immutable")],
    );
}

#[test]
fn policies_and_addresses() {
    let policies = Fixture::new("networking.k8s.io", "NetworkPolicy", true, json!({"spec": {}}));
    let from = |peer: Value| json!({"spec": {"ingress": [{"from": [peer]}]}});
    let port = |p: Value| json!({"spec": {"ingress": [{"ports": [p]}]}});
    policies
        .accepts(&[from(json!({"ipBlock": {"cidr": "10.0.0.0/8", "except": ["10.1.0.0/16"]}})), port(json!({"port": 1, "endPort": 2}))]);
    policies.rejects(&[
        (from(json!({})), "spec.ingress[0].from[0]: Required value: must specify a peer"),
        (
            from(json!({"ipBlock": {"cidr": "10.0.0.0/8", "except": ["11.0.0.0/16"]}})),
            "spec.ingress[0].from[0].ipBlock.except[0]: Invalid value: \"11.0.0.0/16\": must be a strict subset of `cidr`",
        ),
        (
            from(json!({"ipBlock": {"cidr": "10.0.0.0/8"}, "podSelector": {}})),
            "spec.ingress[0].from[0]: Forbidden: may not specify both ipBlock and another peer",
        ),
        (
            port(json!({"port": 2, "endPort": 1})),
            "spec.ingress[0].ports[0].endPort: Invalid value: 1: must be greater than or equal to `port`",
        ),
        (
            json!({"spec": {"policyTypes": ["x"]}}),
            "spec.policyTypes[0]: Unsupported value: \"x\": supported values: \"Ingress\", \"Egress\"",
        ),
    ]);
    let blocks = Fixture::new("networking.k8s.io", "ServiceCIDR", false, json!({"spec": {"cidrs": ["10.0.0.0/16"]}}));
    blocks.accepts(&[json!({"spec": {"cidrs": ["10.0.0.0/16", "fd00::/112"]}})]);
    blocks.rejects(&[
        (json!({"spec": {"cidrs": []}}), "spec.cidrs: Required value: at least one CIDR required"),
        (
            json!({"spec": {"cidrs": ["10.0.0.0/16", "10.1.0.0/16"]}}),
            "spec.cidrs: Invalid value: [\"10.0.0.0/16\",\"10.1.0.0/16\"]: may specify no more than one IP for each IP family",
        ),
    ]);
    blocks.check_updates(
        None,
        &[
            (json!({}), json!({"spec": {"cidrs": ["10.0.0.0/16", "fd00::/112"]}}), ""),
            (json!({}), json!({"spec": {"cidrs": ["10.1.0.0/16"]}}), "spec.cidrs[0]: Invalid value: \"10.1.0.0/16\": field is immutable"),
            (
                json!({"spec": {"cidrs": ["10.0.0.0/16", "fd00::/112"]}}),
                json!({"spec": {"cidrs": ["10.0.0.0/16"]}}),
                "spec.cidrs: Invalid value: [\"10.0.0.0/16\"]: field is immutable",
            ),
        ],
    );
    let mut address = Fixture::new(
        "networking.k8s.io",
        "IPAddress",
        false,
        json!({"spec": {"parentRef": {"resource": "services", "name": "s", "namespace": "d"}}}),
    );
    address.good["metadata"]["name"] = json!("10.0.0.1");
    address.accepts(&[json!({})]);
    address.rejects(&[
        (json!({"spec": {"parentRef": null}}), "spec.parentRef: Required value"),
        (json!({"metadata": {"name": "x"}}), "metadata.name: Invalid value: \"x\": must be a valid IP address"),
    ]);
}
