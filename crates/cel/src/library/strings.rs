//! Version 2 of cel-go's string functions, apart from `format`. Positions count code points.

use std::ops::Range;

use super::cost::{self, check_bytes, check_items, producing};
use super::{count_limit, index_value, string_argument};
use crate::estimate::{TRAVERSAL_COST, scale};
use crate::{CallEstimate, CallSite, Error, Estimate, Overload, Run, Type, Value};

pub(super) fn overloads() -> Vec<Overload> {
    use Type::{Int, String as Text};
    let search = |name, params: &[Type], run: Run| cost::traverses_receiver(Overload::member(name, params, Int, run));
    let copy = |name, params: &[Type], run: Run| cost::copies_argument(Overload::member(name, params, Text, run));
    let replace = |params: &[Type]| Overload::member("replace", params, Text, replace).estimate(estimate_replace).cost(cost::two_passes);
    let split =
        |params: &[Type]| Overload::member("split", params, Type::list(Text), split).estimate(estimate_split).cost(cost::two_passes);
    let join = |params: &[Type]| {
        let overload = Overload::member("join", params, Text, join).estimate(estimate_join);
        overload.cost(|_, result| scale(result.map_or(1, Value::size), 2.0 * TRAVERSAL_COST))
    };
    vec![
        Overload::member("charAt", [Text, Int], Text, char_at),
        search("indexOf", &[Text, Text], index_of),
        search("indexOf", &[Text, Text, Int], index_of),
        search("lastIndexOf", &[Text, Text], last_index_of),
        search("lastIndexOf", &[Text, Text, Int], last_index_of),
        copy("lowerAscii", &[Text], |args| Ok(args[0].as_str()?.to_ascii_lowercase().into())),
        copy("upperAscii", &[Text], |args| Ok(args[0].as_str()?.to_ascii_uppercase().into())),
        copy("substring", &[Text, Int], substring),
        copy("substring", &[Text, Int, Int], substring),
        copy("trim", &[Text], trim),
        replace(&[Text, Text, Text]),
        replace(&[Text, Text, Text, Int]),
        split(&[Text, Text]),
        split(&[Text, Text, Int]),
        join(&[Type::list(Text)]),
        join(&[Type::list(Text), Text]),
        Overload::global("strings.quote", [Text], Text, quote).estimate(estimate_quote).cost(cost::one_pass),
    ]
}

fn out_of_range(index: i64) -> Error {
    Error::new(format!("index out of range: {index}"))
}

/// The byte offset of a code point. The end of the string is a valid position.
fn byte_offset(text: &str, index: i64) -> Result<usize, Error> {
    let mut rest = text.chars();
    match usize::try_from(index) {
        Ok(0) => Ok(0),
        Ok(index) if rest.nth(index - 1).is_some() => Ok(text.len() - rest.as_str().len()),
        _ => Err(out_of_range(index)),
    }
}

fn slice<'a>(text: &Value<'a>, bytes: Range<usize>) -> Result<Value<'a>, Error> {
    Ok(string_argument(text)?.slice(bytes).into())
}

fn char_at<'a>(args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let text = args[0].as_str()?;
    let start = byte_offset(text, args[1].as_int()?)?;
    slice(&args[0], start..text.ceil_char_boundary(start + 1))
}

fn index_of<'a>(args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let from = args.get(2).map_or(Ok(0), Value::as_int)?;
    search(args, from, |text, wanted, start| Some(start + text[start..].find(wanted)?))
}

fn last_index_of<'a>(args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let text = args[0].as_str()?;
    let Some(from) = args.get(2) else { return Ok(position(text, text.rfind(args[1].as_str()?))) };
    search(args, from.as_int()?, |text, wanted, start| text[..text.floor_char_boundary(start + wanted.len())].rfind(wanted))
}

/// Runs `find` with the text, the wanted string and the byte offset of `from`.
fn search<'a>(args: &[Value<'a>], from: i64, find: fn(&str, &str, usize) -> Option<usize>) -> Result<Value<'a>, Error> {
    let (text, wanted) = (args[0].as_str()?, args[1].as_str()?);
    if wanted.is_empty() {
        return Ok(from.into());
    }
    if from < 0 {
        return Err(out_of_range(from));
    }
    let start = byte_offset(text, from).ok().filter(|start| *start < text.len());
    Ok(position(text, start.and_then(|start| find(text, wanted, start))))
}

fn position<'a>(text: &str, byte_offset: Option<usize>) -> Value<'a> {
    index_value(byte_offset.map(|end| text[..end].chars().count()))
}

fn substring<'a>(args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let (text, start, end) = (args[0].as_str()?, args[1].as_int()?, args.get(2).map(Value::as_int).transpose()?);
    if let Some(end) = end.filter(|end| start > *end) {
        return Err(Error::new(format!("invalid substring range. start: {start}, end: {end}")));
    }
    slice(&args[0], byte_offset(text, start)?..end.map_or(Ok(text.len()), |end| byte_offset(text, end))?)
}

fn trim<'a>(args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let text = args[0].as_str()?.trim_end();
    slice(&args[0], text.len() - text.trim_start().len()..text.len())
}

fn replace<'a>(args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let (text, old, new, limit) = (args[0].as_str()?, args[1].as_str()?, args[2].as_str()?, count_limit(args, 3)?);
    if new.len() > old.len() {
        check_bytes(text.matches(old).take(limit).count().saturating_mul(new.len() - old.len()).saturating_add(text.len()))?;
    }
    Ok(text.replacen(old, new, limit).into())
}

fn estimate_replace(call: &CallSite<'_>) -> Option<CallEstimate> {
    let (text, old, new) = (call.target.as_ref()?.size(), call.args.first()?.size(), call.args.get(1)?.size());
    // The number of replacements and the characters that remain, for one bound of the text's size.
    let parts = |text: u64, old: u64, keeps_text: bool| match old {
        0 => (text.saturating_add(1), text),
        _ if keeps_text => (0, text),
        _ => (text.div_ceil(old), 0),
    };
    let (least, most) = (parts(text.min, old.max, old.max <= new.min), parts(text.max, old.min, new.max <= old.min));
    producing(Estimate::new(least.0, most.0) * new + Estimate::new(least.1, most.1), text.scale(2.0 * TRAVERSAL_COST))
}

/// With a limit, the last part is the unsplit rest. An empty separator splits into code points.
fn split<'a>(args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let (text, separator, limit) = (args[0].as_str()?, args[1].as_str()?, count_limit(args, 2)?);
    let (mut parts, mut start) = (Vec::new(), 0);
    if limit == 0 || (text.is_empty() && separator.is_empty()) {
        return Ok(parts.into());
    }
    let ends = text.match_indices(separator).map(|(end, _)| end).filter(|end| !separator.is_empty() || (1..text.len()).contains(end));
    for end in ends.take(limit - 1) {
        check_items(parts.len())?;
        parts.push(slice(&args[0], start..end)?);
        start = end + separator.len();
    }
    parts.push(slice(&args[0], start..text.len())?);
    Ok(parts.into())
}

fn estimate_split(call: &CallSite<'_>) -> Option<CallEstimate> {
    let text = call.target.as_ref()?.size();
    let limit = call.args.get(1).and_then(|limit| limit.literal()?.as_int().ok());
    producing(Estimate::new(0, limit.map_or(text.max, i64::cast_unsigned)), text.scale(2.0 * TRAVERSAL_COST))
}

fn join<'a>(args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let separator = args.get(1).map_or(Ok(""), Value::as_str)?;
    let mut joined = String::new();
    for (index, item) in args[0].as_list()?.iter().enumerate() {
        let item = item?;
        let Value::String(text) = &item else { return Err(Error::new(format!("join: invalid input: {item}"))) };
        cost::append(&mut joined, if index == 0 { "" } else { separator })?;
        cost::append(&mut joined, text)?;
    }
    Ok(joined.into())
}

fn estimate_join(call: &CallSite<'_>) -> Option<CallEstimate> {
    let list = call.target.as_ref()?;
    let (count, nothing) = (list.size(), Estimate::exactly(0));
    let gaps = Estimate::new(count.min.saturating_sub(1), count.max.saturating_sub(1));
    let size =
        list.items().map_or(nothing, |item| count * item.size()) + call.args.first().map_or(nothing, |separator| separator.size() * gaps);
    producing(size, size.scale(TRAVERSAL_COST))
}

/// The letter that stands for a character after a backslash, in CEL and in Go.
pub(super) fn escape_letter(c: char) -> Option<char> {
    Some(match c {
        '\x07' => 'a',
        '\x08' => 'b',
        '\x0c' => 'f',
        '\n' => 'n',
        '\r' => 'r',
        '\t' => 't',
        '\x0b' => 'v',
        '\\' | '"' => c,
        _ => return None,
    })
}

fn estimate_quote(call: &CallSite<'_>) -> Option<CallEstimate> {
    let text = cost::first_size(call)?;
    producing(text * Estimate::new(1, 2) + Estimate::exactly(2), text.scale(TRAVERSAL_COST))
}

fn quote<'a>(args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let mut quoted = String::from('"');
    for c in args[0].as_str()?.chars() {
        match escape_letter(c) {
            Some(letter) => quoted.extend(['\\', letter]),
            None => quoted.push(c),
        }
    }
    quoted.push('"');
    check_bytes(quoted.len())?;
    Ok(quoted.into())
}
