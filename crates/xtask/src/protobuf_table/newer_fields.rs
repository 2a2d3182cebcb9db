//! Adds the messages and fields of `newer_fields.txt`, which are newer than the Kubernetes release of the `k8s-pb` crate.

use anyhow::{Context, Result, bail};

use super::source::{Field, Messages, Shape, Type};

/// Adds the fields that the crate does not have.
pub fn add(messages: &mut Messages) -> Result<()> {
    let mut message = String::new();
    for line in include_str!("newer_fields.txt").lines().filter(|line| !line.starts_with('#')) {
        if !line.starts_with(' ') {
            // The crate spells some acronyms differently, as in `HttpGetAction`.
            message = messages.keys().find(|known| known.eq_ignore_ascii_case(line)).map_or(line, String::as_str).to_owned();
            messages.entry(message.clone()).or_default();
            continue;
        }
        let field = read_field(&message, line).with_context(|| format!("newer_fields.txt: {line:?}"))?;
        let fields = messages.entry(message.clone()).or_default();
        if fields.iter().all(|known| known.tag != field.tag) {
            fields.push(field);
        }
    }
    Ok(())
}

fn read_field(message: &str, line: &str) -> Result<Field> {
    let [tag, name, written] = line.split_whitespace().collect::<Vec<_>>()[..] else { bail!("expected a tag, a name and a type") };
    let (shape, of) = match (written.strip_circumfix('[', ']'), written.strip_circumfix('{', '}')) {
        (Some(of), _) => (Shape::List, of),
        (_, Some(of)) => (Shape::Map, of),
        _ => (Shape::One, written),
    };
    let of = match message.rsplit_once('.') {
        Some((package, _)) if of.starts_with('.') => Type::Message(format!("{package}{of}")),
        _ if of.contains('.') => Type::Message(of.to_owned()),
        _ => Type::Scalar(of.to_owned()),
    };
    Ok(Field { tag: tag.parse()?, name: name.to_owned(), shape, of })
}
