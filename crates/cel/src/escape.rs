//! How the names of a schema's properties are written as CEL fields: `max-size` is `max__dash__size`.

use std::borrow::Cow;

const ESCAPES: [(&str, &str); 4] = [("__", "__underscores__"), (".", "__dot__"), ("-", "__dash__"), ("/", "__slash__")];

pub(crate) fn is_reserved(name: &str) -> bool {
    const RESERVED: &str =
        "true false null in as break const continue else for function if import let loop package namespace return var void while";
    RESERVED.split(' ').any(|word| word == name)
}

/// The field for a property, or `None` if an expression cannot name it.
pub fn escape(property: &str) -> Option<Cow<'_, str>> {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-/".contains(&byte);
    if property.bytes().next()?.is_ascii_digit() || !property.bytes().all(allowed) {
        return None;
    }
    if is_reserved(property) {
        return Some(format!("__{property}__").into());
    }
    let replace = |text: Cow<'_, str>, (plain, escaped): (&str, &str)| text.contains(plain).then(|| text.replace(plain, escaped));
    Some(ESCAPES.into_iter().fold(Cow::Borrowed(property), |text, pair| replace(Cow::Borrowed(&text), pair).map_or(text, Cow::Owned)))
}

/// The property for a field, or `None` if the field has an unknown escape.
pub fn unescape(field: &str) -> Option<Cow<'_, str>> {
    if !field.contains('_') {
        return Some(field.into());
    }
    let mut property = String::new();
    let mut rest = field;
    while let Some(start) = rest.find("__") {
        let word = rest[start + 2..].split('_').next().unwrap_or_default();
        let end = start + 2 + word.len();
        if word.is_empty() || !rest[end..].starts_with("__") {
            property.push_str(&rest[..=start]);
            rest = &rest[start + 1..];
            continue;
        }
        let sequence = &rest[start..end + 2];
        if sequence == field && is_reserved(word) {
            return Some(word.into());
        }
        property.push_str(&rest[..start]);
        property.push_str(ESCAPES.iter().find(|(_, escaped)| *escaped == sequence)?.0);
        rest = &rest[end + 2..];
    }
    Some(if property.is_empty() { field.into() } else { (property + rest).into() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escaped_names_read_back() {
        for (property, field) in [
            ("name", "name"),
            ("a_b", "a_b"),
            ("namespace", "__namespace__"),
            ("a.io/b-c", "a__dot__io__slash__b__dash__c"),
            ("__x___", "__underscores__x__underscores___"),
            ("_-", "___dash__"),
        ] {
            assert_eq!(escape(property).as_deref(), Some(field));
            assert_eq!(unescape(field).as_deref(), Some(property));
        }
    }

    #[test]
    fn some_names_have_no_escape() {
        assert!(["", "1st", "a b", "é"].into_iter().all(|property| escape(property).is_none()));
        assert!(["__other__", "a__if__"].into_iter().all(|field| unescape(field).is_none()));
    }
}
