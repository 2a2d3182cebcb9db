//! The simple JSONPaths with which a CRD names a field of its schema: the `fieldPath` of a rule, and selectable fields.

use serde_json::Value;
use tricorn_meta::FieldPath;

/// Returns the field that a path such as `.spec.labels['app.name']` names, and its schema. The error says why the path is invalid.
pub(crate) fn resolve<'a>(mut schema: &'a Value, mut rest: &str, allows_brackets: bool) -> Result<(FieldPath, &'a Value), String> {
    let mut path = FieldPath::root();
    while !rest.is_empty() {
        let name = match next_token(&mut rest)? {
            "." => next_token(&mut rest)?.to_owned(),
            "[" if allows_brackets => quoted_name(&mut rest)?,
            "[" => return Err("array notation is not allowed".to_owned()),
            other => return Err(format!("expected [ or . but got: {other}")),
        };
        let field = match schema.get("properties") {
            Some(fields) => fields.get(&name).map(|field| (path.child(&name), field)),
            None => schema.get("additionalProperties").map(|values| (path.key(&name), values)),
        };
        (path, schema) = field.ok_or("does not refer to a valid field")?;
    }
    Ok((path, schema))
}

/// Takes a name, a quoted string or a delimiter from the start of `rest`.
fn next_token<'a>(rest: &mut &'a str) -> Result<&'a str, String> {
    let end = if rest.starts_with('\'') {
        rest.as_bytes().windows(2).position(|pair| pair[0] != b'\\' && pair[1] == b'\'').map(|before| before + 2)
    } else {
        rest.find(['.', '[', ']']).map(|end| end.max(1))
    };
    let (token, after) = rest.split_at(end.unwrap_or(rest.len()));
    *rest = after;
    if token.is_empty() { Err("unexpected end of JSON path".to_owned()) } else { Ok(token) }
}

/// Takes `'name']` from the start of `rest`, and returns the unescaped name.
fn quoted_name(rest: &mut &str) -> Result<String, String> {
    let token = next_token(rest)?;
    let quoted = token.strip_prefix('\'').and_then(|token| token.strip_suffix('\''));
    let mut characters = quoted.ok_or_else(|| format!("expected single quoted string but got {token}"))?.chars();
    let mut name = String::new();
    while let Some(character) = characters.next() {
        name.push(match (character == '\\').then(|| characters.next()).flatten() {
            None => character,
            Some(same @ ('\'' | '\\')) => same,
            Some('a') => '\x07',
            Some('b') => '\x08',
            Some('f') => '\x0c',
            Some('n') => '\n',
            Some('r') => '\r',
            Some('t') => '\t',
            Some('v') => '\x0b',
            Some(other) => return Err(format!("invalid string literal: invalid escape char \\{other}")),
        });
    }
    match next_token(rest)? {
        "]" => Ok(name),
        other => Err(format!("expected ] but got {other}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn paths_name_properties_and_map_keys() {
        let schema = json!({"properties": {"a.b": {}, "it's": {}, "map": {"additionalProperties": {"properties": {"x": {}}}}}});
        for (written, expected) in [
            ("['a.b']", Ok("a.b")),
            (r"['it\'s']", Ok("it's")),
            (".map.k.x", Ok("map[k].x")),
            (".map['k.l'].x", Ok("map[k.l].x")),
            (".a.b", Err("does not refer to a valid field")),
            ("map", Err("expected [ or . but got: map")),
            (".map.", Err("unexpected end of JSON path")),
            (".map[0]", Err("expected single quoted string but got 0")),
            (".map['k'.", Err("expected ] but got .")),
            (r".map['\x']", Err(r"invalid string literal: invalid escape char \x")),
        ] {
            let found = resolve(&schema, written, true);
            assert_eq!(found.as_ref().map(|(path, _)| path.as_str()).map_err(String::as_str), expected, "{written}");
        }
    }
}
