//! Reads and writes YAML configuration files as JSON values.

use anyhow::{Context, Result, bail};
use serde_json::{Map, Value};
use serde_saphyr::{DuplicateKeyPolicy, MergeKeyPolicy, NonFiniteFloatPolicy, Options};

/// Parses a file with one document. An empty file, or one with only comments, gives an empty mapping. A repeated key has its last value.
pub fn mapping(text: &str) -> Result<Map<String, Value>> {
    into_mapping(serde_saphyr::from_str_with_options(without_bom(text), options(DuplicateKeyPolicy::LastWins)))
}

/// Like [`mapping`], but ignores all documents after the first, and refuses a repeated key.
pub fn first_mapping(text: &str) -> Result<Map<String, Value>> {
    let options = options(DuplicateKeyPolicy::Error);
    into_mapping(serde_saphyr::iter_from_str_with_options(without_bom(text), options).next().unwrap_or(Ok(Value::Null)))
}

/// Formats `value` without folding long lines, so that certificates stay on one line and diffs stay small.
pub fn to_string(value: &impl serde::Serialize) -> Result<String> {
    Ok(serde_saphyr::to_string_with_options(value, serde_saphyr::ser_options! { folded_wrap_chars: usize::MAX })?)
}

fn without_bom(text: &str) -> &str {
    text.trim_start_matches('\u{feff}')
}

/// YAML 1.2 scalars, so that a name such as `no` or `007` stays a string. Errors do not quote the file, which may contain a token.
fn options(duplicate_keys: DuplicateKeyPolicy) -> Options {
    serde_saphyr::serde_yaml! {
        duplicate_keys: duplicate_keys,
        merge_keys: MergeKeyPolicy::Merge,
        non_finite_float_policy: NonFiniteFloatPolicy::AsString,
        with_snippet: false,
    }
}

fn into_mapping(document: Result<Value, serde_saphyr::Error>) -> Result<Map<String, Value>> {
    match document.context("invalid YAML")? {
        Value::Null => Ok(Map::new()),
        Value::Object(mapping) => Ok(mapping),
        _ => bail!("the file is not a YAML mapping of keys to values"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn files_are_read_as_editors_save_them() {
        for (text, expected) in [
            ("", json!({})),
            ("\u{feff}", json!({})),
            ("# name: a\r\n\r\n", json!({})),
            ("---\n# name: a\n", json!({})),
            ("\u{feff}# comment\r\nname: a\r\ntls-san:\r\n- b\r\n- c\r\n", json!({"name": "a", "tls-san": ["b", "c"]})),
            (
                "a: no\nb: 007\nc: true\nd: 1_000\ne: '1'\nf: nan",
                json!({"a": "no", "b": "007", "c": true, "d": "1_000", "e": "1", "f": "nan"}),
            ),
            ("a: 8589934592\nb: 10.0.0.1\nc: [x,y]\nd: 1h", json!({"a": 8_589_934_592_u64, "b": "10.0.0.1", "c": ["x", "y"], "d": "1h"})),
        ] {
            assert_eq!(Value::from(mapping(text).unwrap()), expected, "{text:?}");
            assert_eq!(Value::from(first_mapping(text).unwrap()), expected, "{text:?}");
        }
    }

    #[test]
    fn a_key_appended_to_the_file_overrides_the_earlier_one() {
        assert_eq!(Value::from(mapping("token: old\nname: a\ntoken: new\n").unwrap()), json!({"token": "new", "name": "a"}));
    }

    #[test]
    fn errors_name_the_line_and_do_not_quote_the_file() {
        for text in ["token: swordfish\nname: a: b\n", "token: swordfish\ntoken: other\n"] {
            let error = format!("{:#}", first_mapping(text).unwrap_err());
            assert!(error.contains("line 2") && !error.contains("swordfish"), "{error}");
        }
        assert!(mapping("name: a\n---\nname: b\n").is_err());
    }

    #[test]
    fn output_keeps_long_strings_on_one_line_and_quotes_ambiguous_ones() {
        let long = "QUJD ".repeat(100) + "QUJD";
        let value = json!({"data": long, "name": "yes", "port": "6443", "users": [{"name": "a"}]});
        let text = to_string(&value).unwrap();
        assert!(text.starts_with(&format!("data: {long}\n")) && !text.contains("name: yes"), "{text}");
        assert_eq!(Value::from(mapping(&text).unwrap()), value);
    }
}
