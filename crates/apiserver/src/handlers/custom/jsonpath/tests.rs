#![allow(clippy::unwrap_used)]
use super::*;
use proptest::prelude::*;
use serde_json::json;

fn crown() -> Value {
    json!({"kind": "Crown", "spec": {
        "a.b": 1, "a": {"b": 2}, "none": null, "empty": [], "text": "t",
        "l": [
            {"n": "x", "v": 1, "w": 0.5, "up": true, "tags": []},
            {"n": "y", "v": 2, "w": 1.5, "up": false, "tags": ["p", "q"], "max": 2, "labels": {"a": {"b": "c"}, "a.b": "d"}},
            {"n": "z", "v": 3, "w": 2.5, "tags": ["r"]},
        ],
    }})
}

/// The expected values are what `kubectl get -o jsonpath` prints for the same object, and null where it fails.
fn check(cases: &[(&str, Value)]) {
    let object = crown();
    for (text, expected) in cases {
        let path = Path::parse(text).unwrap_or_else(|| panic!("{text} is no path"));
        assert_eq!(json!(path.find(&object)), *expected, "{text}");
    }
}

#[test]
fn paths_lead_through_fields_and_items() {
    check(&[
        (".spec.text", json!(["t"])),
        ("$.spec.text", json!(["t"])),
        (".spec.l[0] .n", json!(["x"])),
        (".spec.no.no", json!([])),
        (".spec.none", json!([null])),
        (".spec.none.no", json!([])),
        (".spec.none[0]", json!([])),
        (".spec.text.no", json!([])),
        (".spec.text[0]", json!(null)),
        (r".spec.a\.b", json!([1])),
        (r".spec['a\.b']", json!([1])),
        (".spec['a.b']", json!([2])),
        (".spec.a.*", json!([2])),
        (".spec.l[1].tags.*", json!(["p", "q"])),
        (".spec.l[1].v", json!([2])),
        (".spec.l[-1].v", json!([3])),
        (".spec.l[].v", json!([1])),
        (".spec.l[3].v", json!(null)),
        (".spec.l[-4].v", json!(null)),
        (".spec.l.n", json!([])),
        (".spec.l[*].v", json!([1, 2, 3])),
        // Older kubectl versions stop at an empty list. Current client-go continues, as this does.
        (".spec.l[*].tags[*]", json!(["p", "q", "r"])),
        (".spec.l[1:].v", json!([2, 3])),
        (".spec.l[:-1].v", json!([1, 2])),
        (".spec.l[::2].v", json!([1, 3])),
        (".spec.l[9:9].v", json!([])),
        (".spec.l[0:4].v", json!(null)),
        (".spec.l[2:1].v", json!(null)),
        (".spec.l[::0].v", json!(null)),
        (".spec.l[::-1].v", json!(null)),
        (".spec.l[0, 2].n", json!(["x", "z"])),
        (".spec.l[5,0].n", json!(null)),
        (".spec['a.b','text']", json!([2, "t"])),
        (".spec.l[*]['n','max']", json!(["x", "y", "z", 2])),
        ("..v", json!([1, 2, 3])),
        ("...v", json!([1, 2, 3])),
        ("..l[0].n", json!(["x"])),
        (".spec.l[1]..b", json!(["c"])),
        ("..tags[0]", json!(null)),
        (".spec.text word", json!(null)),
        (".spec.text} of {.kind", json!(["t"])),
    ]);
}

#[test]
fn filters_select_matching_items() {
    check(&[
        (r#".spec.l[?(@.n=="x")].v"#, json!([1])),
        (".spec.l[?( @.n == 'x' )].v", json!([1])),
        (".spec.l[?('x'==@.n)].v", json!([1])),
        (".spec.l[?(@.n!='x')].v", json!([2, 3])),
        (".spec.l[?(@.n>'x')].v", json!([2, 3])),
        (".spec.l[?(@.v<3)].v", json!([1, 2])),
        (".spec.l[?(@.v <= 2)].v", json!([1, 2])),
        (".spec.l[?(@.v>1)].v", json!([2, 3])),
        (".spec.l[?(@.v>=3)].v", json!([3])),
        (".spec.l[?(@.v==-1)].v", json!([])),
        (".spec.l[?(@.w<1.0)].v", json!([1])),
        (".spec.l[?(@.up==false)].v", json!([2])),
        (".spec.l[?(@.up)].v", json!([1, 2])),
        (".spec.l[?(@..b)].v", json!([2])),
        (".spec.l[?()].v", json!([1, 2, 3])),
        (".spec.l[?(@.max==@.v)].v", json!([2])),
        (".spec.l[?(@.labels['a.b']=='c')].v", json!([2])),
        (r".spec.l[?(@.labels['a\.b']=='d')].v", json!([2])),
        (".spec.l[1,?(@.v==1)].v", json!([2, 1])),
        (r#".spec.l[?(@.n!="it's (a)b")].v"#, json!([1, 2, 3])),
        (r#".spec.l[?(@.n=="\x78")].v"#, json!([1])),
        (r#".spec.l[?(@.n!="\"")].v"#, json!([1, 2, 3])),
        // Indexing an empty list fails, which an existence filter counts as a match.
        (".spec.l[?(@.tags[0])].v", json!([1, 2, 3])),
        // One invalid comparison fails the whole path.
        (".spec.l[?(@.w<1)].v", json!(null)),
        (".spec.l[?(@.v=='y')].v", json!(null)),
        (".spec.l[?(@.up<true)].v", json!(null)),
        (".spec.l[?(@.tags=='q')].v", json!(null)),
        (".spec.l[?(@.tags[*]=='q')].v", json!(null)),
        (".spec.l[?(@.n='x')].v", json!(null)),
        (".spec.l[?(@.n<>'x')].v", json!(null)),
        (".spec.l[?(@.n==x)].v", json!(null)),
        (".spec.l[?(@.no==x)].v", json!([])),
        (".spec.a[?(@.b)]", json!(null)),
        (".spec.none[?(@.b)]", json!(null)),
    ]);
}

#[test]
fn invalid_paths_are_rejected() {
    let nested = format!(".a{}{}", "[?(@.a".repeat(10_000), ")]".repeat(10_000));
    let open = ["[?(", "['", "["].map(|part| part.repeat(10_000));
    let texts = [
        r#".a["b"]"#,
        ".a[",
        ".a]",
        ".a[ 0 ]",
        ".a[-]",
        ".a[b]",
        ".a[0:1:2:3]",
        ".a[+1]",
        ".a[?(@.b==)]",
        ".a[?(==1)]",
        ".a[?(@.b]",
        ".a[?(@.b) ]",
        ".a[?(@.b=='c)]",
        ".a\n",
        ".a\t",
        r".a\",
        "..*",
        ".....a",
        ".a 1.2.3",
        ".a '",
        r".a '\q'",
        nested.as_str(),
    ];
    for text in texts.into_iter().chain(open.iter().map(String::as_str)) {
        assert!(Path::parse(text).is_none(), "{text:.40}");
    }
}

#[test]
fn evaluation_stops_at_its_budget() {
    let deep = (0..100).fold(json!([]), |inside, _| json!([inside]));
    let descents = |count| Path::parse(&"...*".repeat(count)).unwrap();
    assert_eq!(descents(1).find(&deep).map(|found| found.len()), Some(100));
    assert!(descents(40).find(&deep).is_none());
    // Visited values count whether they match or not.
    let (wide, often) = (json!({"a": vec![1; 10_000]}), ["'a'"; 1000].join(","));
    for rest in ["..b", "[?(@!=@)]"] {
        assert!(Path::parse(&format!("[{often}]{rest}")).unwrap().find(&wide).is_none(), "{rest}");
    }
}

/// Random strings made of JSONPath tokens.
fn any_path() -> impl Strategy<Value = String> {
    const PARTS: &[&str] = &[
        ".", "..", "*", "[", "]", "[?(", ")]", "(", ")", "@", "$", "'", "\"", "\\", ",", ":", "-", "1", "2.5", "==", "<", "=", "!", " ",
        "\n", "{", "}", "spec", "l", "n", "true", "é",
    ];
    prop::collection::vec(prop::sample::select(PARTS), 0..24).prop_map(|parts| parts.concat())
}

proptest! {
    #[test]
    fn arbitrary_text_never_panics(text in prop_oneof![any_path(), any::<String>()]) {
        let object = crown();
        if let Some(path) = Path::parse(&text) {
            let _ = path.find(&object);
        }
    }
}
