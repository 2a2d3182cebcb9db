//! Expected values, messages and costs are those of Kubernetes 1.36, except in the tests of our own limits.

use std::sync::{Arc, Mutex};

use serde_json::json;

use super::authz::{self, AccessCheck, Authorizer, Decision};
use crate::{Activation, Env, Error, Schema, Value};

/// Records checks, and allows only `get`.
#[derive(Default)]
struct Recorder(Mutex<Vec<AccessCheck>>);

impl Authorizer for Recorder {
    fn authorize(&self, check: &AccessCheck) -> Result<Decision, Error> {
        self.0.lock().unwrap().push(check.clone());
        match &*check.verb {
            "wait" => Err(Error::abort("pending")),
            "fail" => Ok(Decision { error: Some("webhook is down".into()), ..Decision::default() }),
            verb => Ok(Decision { allowed: verb == "get", reason: "by a rule".into(), error: None }),
        }
    }
}

/// Evaluates a condition, and returns it with its cost. `large` is a string of a million `a`s.
fn run_with(host: Arc<Recorder>, source: &str) -> Result<(bool, u64), String> {
    let env = Env::new().with_mutation_types().variable("authorizer", authz::authorizer_type()).variable("large", crate::Type::String);
    let program = env.compile(source).map_err(|error| error.to_string())?;
    let mut activation = Activation::new();
    activation.bind("authorizer", authz::authorizer(host)).bind("large", "a".repeat(1_000_000).into());
    let evaluation = program.eval(&activation);
    Ok((matches!(evaluation.result.map_err(|error| error.to_string())?, Value::Bool(true)), evaluation.cost))
}

#[track_caller]
fn assert_true(sources: &[&str]) {
    for source in sources {
        assert_eq!(run_with(Arc::default(), source).map(|(holds, _)| holds), Ok(true), "{source}");
    }
}

#[track_caller]
fn assert_errors(cases: &[(&str, &str)]) {
    for (source, expected) in cases {
        let error = run_with(Arc::default(), source).expect_err(source);
        assert!(error.contains(expected), "{source}: {error}");
    }
}

#[test]
fn string_positions_count_code_points() {
    assert_true(&[
        "'naïve'.charAt(2) == 'ï' && 'naïve'.charAt(5) == ''",
        "'éaéa'.indexOf('a') == 1 && 'éaéa'.indexOf('a', 2) == 3 && 'éaéa'.indexOf('a', 9) == -1",
        "'éaéa'.lastIndexOf('é') == 2 && 'éaéa'.lastIndexOf('éa', 1) == 0 && 'é'.lastIndexOf('') == 1",
        "'naïve'.substring(2) == 'ïve' && 'naïve'.substring(1, 3) == 'aï'",
        "'Éa'.lowerAscii() == 'Éa' && 'éa'.upperAscii() == 'éA' && ' a b\\n'.trim() == 'a b'",
        "'aaa'.replace('a', 'bc', 2) == 'bcbca' && 'é'.replace('', '-') == '-é-'",
        "'a,b,'.split(',') == ['a', 'b', ''] && 'a,b,c'.split(',', 2) == ['a', 'b,c'] && 'a'.split(',', 0) == []",
        "'aéb'.split('') == ['a', 'é', 'b'] && 'aéb'.split('', 2) == ['a', 'éb'] && ''.split('') == []",
        "['a', 'b'].join() == 'ab' && ['a', 'b'].join(', ') == 'a, b'",
        r#"strings.quote('a"\n') == r'"a\"\n"'"#,
        "jsonpatch.escapeKey('a/~b') == 'a~1~0b'",
    ]);
    assert_errors(&[
        ("'é'.charAt(2)", "index out of range: 2"),
        ("'a'.indexOf('a', -1)", "index out of range: -1"),
        ("'abc'.substring(2, 1)", "invalid substring range. start: 2, end: 1"),
        ("[dyn('a'), dyn(1)].join()", "join: invalid input: 1"),
    ]);
}

#[test]
fn format_fills_in_clauses() {
    assert_true(&[
        "'%s %d%% %x %X %o %b'.format(['a', -5, 'hi', 255u, 8, true]) == 'a -5% 6869 FF 10 1'",
        "'%.2f %f %e'.format([1234567.891, '-Infinity', 0.00125]) == '1,234,567.89 -∞ 1.250000×10⁻⁰³'",
        r#"'%s'.format([[1, 'a\n', 1.5, null, duration('1m')]]) == r'[1, "a\n", 1.500000, null, duration("60s")]'"#,
        r#"'%s'.format([{'b': [b'x'], 'a': []}]) == '{"a":[], "b":[b"x"]}'"#,
    ]);
    assert_errors(&[
        ("'%d'.format(['a'])", "<input>:1:14: error during formatting: decimal clause can only be used on integers, was given string"),
        ("'%d'.format([dyn(1.5)])", "error during formatting: decimal clause can only be used on integers, was given double"),
        ("'%s %s'.format([1])", "<input>:1:15: index 1 out of range"),
        ("'%s'.format([1, 2])", "too many arguments supplied to string.format (expected 1, got 2)"),
        ("'%y'.format([1])", "could not parse formatting clause: unrecognized formatting clause \"y\""),
    ]);
}

#[test]
fn lists_and_sets() {
    assert_true(&[
        "[1, 2, 2].isSorted() && !['b', 'a'].isSorted() && [2, 1, 3].min() == 1 && ['a', 'c', 'b'].max() == 'c'",
        "[1.5, 2.0].sum() == 3.5 && [duration('1s'), duration('1m')].sum() == duration('61s') && dyn([]).sum() == 0",
        "[1, 2, 1].indexOf(1) == 0 && [1, 2, 1].lastIndexOf(1) == 2 && [1].indexOf(2) == -1",
        "[3, 1, 2].sort() == [1, 2, 3] && ['aa', 'b'].sortBy(x, x.size()) == ['b', 'aa']",
        "[0.0 / 0.0, 2.0, 1.0].sort()[0] == 1.0",
        "[1, 2, 3].slice(1, 2) == [2] && [1, 2].reverse() == [2, 1] && [2, 1, 2].distinct() == [2, 1] && lists.range(2) == [0, 1]",
        "[[[1]], [[2], []]].flatten() == [[1], [2], []] && [[[1]], [[2], []]].flatten(2) == [1, 2]",
        "dyn([1, 2]).flatten() == [1, 2]",
        "sets.contains([1, 2], [2]) && !sets.contains([2], [1, 2]) && sets.equivalent([1, 1], [1]) && !sets.intersects([1], [2])",
    ]);
    assert_errors(&[
        ("dyn([]).min()", "min called on empty list"),
        ("[9223372036854775807, 1].sum()", "integer overflow"),
        ("[1].slice(0, 2)", "cannot slice(0, 2), list is length 1"),
        ("[dyn(1), dyn('a')].sort()", "list elements must have the same type"),
        ("[[1]].flatten(-1)", "level must be non-negative"),
    ]);
}

#[test]
fn regular_expressions_follow_go() {
    assert_true(&[
        "'a12b3'.find('[0-9]+') == '12' && 'a'.find('b') == '' && '٣'.find(r'\\d') == ''",
        "'a12b3'.findAll('[0-9]+') == ['12', '3'] && '123'.findAll('.', 2) == ['1', '2'] && 'baé'.findAll('a*') == ['', 'a', '']",
    ]);
    assert_errors(&[
        ("'a'.find('(')", "error parsing regexp: missing closing ): `(`"),
        ("'a'.find('[' + 'a')", "Illegal regex: error parsing regexp: missing closing ]: `[a`"),
    ]);
}

#[test]
fn urls_are_split_without_normalization() {
    assert_true(&[
        "[url('HTTPS://u@[::1]:443/a b/../c#d')].all(u, u.getScheme() == 'https' && u.getHost() == '[::1]:443' && u.getHostname() == '::1'
            && u.getPort() == '443' && u.getEscapedPath() == '/a%20b/../c')",
        "url('/?a=1+2&a=%41&b&c=%').getQuery() == {'a': ['1 2', 'A'], 'b': ['']}",
        "isURL('/a') && !isURL('a/b') && !isURL('http://a:b') && url('http://a') == url('HTTP://a') && url('http://a') != url('http://a/')",
    ]);
    assert_errors(&[
        ("url('a')", "URL parse error during conversion from string: parse \"a\": invalid URI for request"),
        ("url('http://a b')", "invalid character \" \" in host name"),
        ("url('/%zz')", "invalid URL escape \"%zz\""),
    ]);
}

#[test]
fn ambiguous_addresses_are_refused() {
    assert_true(&[
        "ip('::1').family() == 6 && ip('::1').isLoopback() && ip('10.0.0.1').isGlobalUnicast() && type(ip('::')) == net.IP",
        "ip('224.0.0.5').isLinkLocalMulticast() && ip('fe80::1').isLinkLocalUnicast() && ip('0.0.0.0').isUnspecified()",
        "ip.isCanonical('2001:db8::1') && !ip.isCanonical('2001:DB8::1') && !isIP('1.2.3') && !isCIDR('10.0.0.0/08')",
        "string(cidr('10.1.2.3/8').masked()) == '10.0.0.0/8' && cidr('10.1.2.3/8').ip() == ip('10.1.2.3') && cidr('::/3').prefixLength() == 3",
        "cidr('10.0.0.0/8').containsIP('10.9.9.9') && !cidr('::/0').containsIP(ip('10.0.0.1'))",
        "cidr('10.0.0.0/8').containsCIDR('10.1.0.0/16') && !cidr('10.0.0.0/16').containsCIDR(cidr('10.0.0.0/8'))",
    ]);
    assert_errors(&[
        ("ip('01.2.3.4')", "ParseAddr(\"01.2.3.4\"): IPv4 field has octet with leading zero"),
        ("ip('1::2::3')", "multiple :: in address (at \":3\")"),
        ("ip('fe80::1%eth0')", "with zone value is not allowed"),
        ("cidr('::ffff:1.2.3.4/128')", "IPv4-mapped IPv6 address \"::ffff:1.2.3.4/128\" is not allowed"),
        ("cidr('1.2.3.4/33')", "prefix length out of range"),
    ]);
}

#[test]
fn quantities_are_exact_beyond_64_bits() {
    assert_true(&[
        "quantity('1Ki') == quantity('1024') && quantity('1e3').compareTo(quantity('1k')) == 0 && sign(quantity('-1n')) == -1",
        "quantity('20E').isGreaterThan(quantity('10E')) && quantity('1e40').isLessThan(quantity('1e41'))",
        "quantity('1k').add(1).sub(quantity('2')).asInteger() == 999 && quantity('1.5').asApproximateFloat() == 1.5",
        "quantity('1.5k').isInteger() && !quantity('1000m').isInteger() && !quantity('1.5Gi').isInteger() && !quantity('10E').isInteger()",
        "quantity('1e-20') == quantity('1n') && isQuantity('+1.') && !isQuantity('1 k')",
    ]);
    assert_errors(&[
        ("quantity('1K')", "unable to parse quantity's suffix"),
        ("quantity('1,5')", "quantities must match the regular expression"),
        ("quantity('0.5').asInteger()", "cannot convert value to integer"),
    ]);
}

#[test]
fn versions_compare_by_precedence() {
    assert_true(&[
        "semver('1.0.0-rc.9').isLessThan(semver('1.0.0-rc.10')) && semver('1.0.0').isGreaterThan(semver('1.0.0-rc.1'))",
        "semver('1.0.0+a') == semver('1.0.0+b') && [semver('1.2.3')].all(v, [v.major(), v.minor(), v.patch()] == [1, 2, 3])",
        "!isSemver('v1.2') && semver('v01.2', true) == semver('1.2.0')",
    ]);
    assert_errors(&[
        ("semver('1.02.3')", "Minor number must not contain leading zeroes \"02\""),
        ("semver('1.2-a', true)", "short version cannot contain PreRelease/Build meta data"),
    ]);
}

#[test]
fn named_formats_list_their_problems() {
    assert_true(&[
        "format.dns1123Label().validate('a.b') == optional.of(['must not contain dots']) && !format.dns1123Label().validate('a').hasValue()",
        "format.dns1035Label().validate('a-').hasValue() && !format.dns1035LabelPrefix().validate('a-').hasValue()",
        "format.named('uuid') == optional.of(format.uuid()) && !format.named('other').hasValue()",
        "format.date().validate('2025-02-29').value() == ['invalid date'] && format.byte().validate('YQ').value() == ['invalid base64']",
    ]);
}

#[test]
fn access_checks_reach_the_host() {
    let host = Arc::new(Recorder::default());
    let source = "authorizer.serviceAccount('ns', 'sa').group('apps').resource('deployments').subresource('scale').namespace('n').name('d')
        .fieldSelector('a=b').labelSelector('not valid').check('get').allowed() && !authorizer.path('/healthz').check('put').allowed()";
    assert!(run_with(host.clone(), source).unwrap().0);
    let resource = AccessCheck {
        service_account: Some(("ns".into(), "sa".into())),
        verb: "get".into(),
        group: "apps".into(),
        resource: "deployments".into(),
        subresource: "scale".into(),
        namespace: "n".into(),
        name: "d".into(),
        field_selector: "a=b".into(),
        ..AccessCheck::default()
    };
    assert_eq!(*host.0.lock().unwrap(), [resource, AccessCheck { verb: "put".into(), path: "/healthz".into(), ..AccessCheck::default() }]);

    assert_true(&[
        "[authorizer.path('/').check('fail')].all(d, d.errored() && d.error() == 'webhook is down' && !d.allowed())",
        "[authorizer.path('/').check('get')].all(d, !d.errored() && d.reason() == 'by a rule')",
    ]);
    assert_errors(&[
        ("authorizer.path('/').check('wait').allowed() || true", "pending"),
        ("authorizer.path(' ')", "path must not be empty"),
        ("authorizer.serviceAccount('A', 'b')", "Invalid service account namespace"),
        ("[1, 2, 3].all(i, authorizer.path('/').check('get').allowed())", "cost limit exceeded"),
    ]);
}

#[test]
fn costs_grow_with_the_arguments() {
    let text = json!({"type": "string", "maxLength": 25});
    let properties = json!({"text": text, "list": {"type": "array", "maxItems": 10, "items": text}});
    let schema = Schema::from_openapi(&json!({"type": "object", "properties": properties}), false);
    let env = Env::new().variable("self", schema.to_type("Self").unwrap());
    let object = json!({"text": "10.0.0.1,10.0.0.2,10.0.0.3", "list": ["a long enough item", "b", "c"]});
    for (source, estimate, cost) in [
        ("self.text.replace('.', '--').trim()", 42, 12),
        ("self.text.split(',', 2).isSorted()", 3689348814741910552, 9),
        ("strings.quote(self.text)", 12, 5),
        ("self.text.format([])", 22, 5),
        ("self.text.indexOf('3')", 12, 4),
        ("self.text.findAll('[0-9]+')", 24, 8),
        ("self.list.join(', ')", 104, 7),
        ("self.list.max()", 112, 3),
        ("self.list.sort()", 223, 31),
        ("self.list.distinct()", 213, 31),
        ("self.list.slice(1, 3)", 15, 15),
        ("[self.list].flatten()", 24, 24),
        ("sets.equivalent(self.list, ['a', 'b'])", 53, 15),
        ("isQuantity(self.text)", 12, 5),
        ("cidr('10.0.0.0/8').containsCIDR(self.text)", 20, 9),
        ("format.uuid().validate(self.text)", 323, 57),
    ] {
        let checked = env.check(source).unwrap();
        let program = checked.program().unwrap();
        let mut activation = Activation::new();
        activation.bind_result("self", Value::typed(&object, &schema));
        assert_eq!((checked.estimate_cost(Some(&schema)).max, program.eval(&activation).cost), (estimate, cost), "{source}");
    }
}

#[test]
fn huge_results_are_refused_before_they_are_built() {
    let (memory, cost) = (Error::memory_limit().to_string(), Error::cost_limit().to_string());
    assert_errors(&[
        ("large.replace('a', large)", &memory),
        ("lists.range(1000).map(i, '').join(large)", &memory),
        ("[lists.range(1000)].map(l, l.map(i, '%s').join().format(l.map(i, large)))", &memory),
        ("(large + large).split('')", &memory),
        ("[lists.range(10000)].map(l, l.map(i, l).flatten())", &memory),
        ("lists.range(9223372036854775807)", &cost),
        ("lists.range(100000).distinct()", &cost),
        ("sets.contains(lists.range(100000), lists.range(100000))", &cost),
        ("'a'.find(large)", "expression too large"),
        ("authorizer.group(large)", "must be no more than 16384 bytes"),
    ]);
}
