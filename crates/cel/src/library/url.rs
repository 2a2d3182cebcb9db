//! Kubernetes' URL functions.

use std::collections::BTreeMap;

use super::cost;
use crate::formats::url::Url;
use crate::{Error, Opaque, Overload, Run, Type, Value, meter};

const TYPE: &str = "kubernetes.URL";
/// Like Go, `getQuery` ignores a query with more parameters.
const MAX_QUERY_PARAMETERS: usize = 10_000;

impl Opaque for Url {
    fn type_name(&self) -> &'static str {
        TYPE
    }

    fn equals(&self, other: &Value<'_>) -> Result<bool, Error> {
        meter::scan(self.len())?;
        Ok(self == other.downcast::<Self>()?)
    }
}

pub(super) fn overloads() -> Vec<Overload> {
    let url = || Type::object(TYPE, []);
    let getter = |name, run: Run| Overload::member(name, [url()], Type::String, run);
    vec![
        cost::copies_argument(Overload::global("url", [Type::String], url(), parse)),
        Overload::global("isURL", [Type::String], Type::Bool, |args| Ok(Url::parse_request(text(args)?).is_ok().into())),
        getter("getScheme", |args| part(args, |url| &url.scheme)),
        getter("getHost", |args| part(args, |url| &url.host)),
        getter("getHostname", |args| part(args, |url| url.hostname_and_port().0)),
        getter("getPort", |args| part(args, |url| url.hostname_and_port().1)),
        getter("getEscapedPath", |args| part(args, |url| &url.path)),
        Overload::member("getQuery", [url()], Type::map(Type::String, Type::list(Type::String)), query),
    ]
}

/// The text to parse. `isURL` costs 1 upstream, so the cost limit does not bound it.
fn text<'v>(args: &'v [Value<'_>]) -> Result<&'v str, Error> {
    let text = args[0].as_str()?;
    meter::spend(text.len() as u64).map(|()| text)
}

fn parse<'a>(args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let url = Url::parse(text(args)?).map_err(|problem| Error::new(format!("URL parse error during conversion from string: {problem}")))?;
    Ok(Value::opaque(url))
}

fn part<'a>(args: &[Value<'a>], get: fn(&Url) -> &str) -> Result<Value<'a>, Error> {
    let url = args[0].downcast::<Url>()?;
    meter::scan(url.len())?;
    Ok(get(url).to_owned().into())
}

fn query<'a>(args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let url = args[0].downcast::<Url>()?;
    meter::spend(url.len() as u64)?;
    let mut parameters = BTreeMap::<String, Vec<Value<'a>>>::new();
    if url.query.as_deref().unwrap_or_default().split('&').count() <= MAX_QUERY_PARAMETERS {
        url.query_pairs().for_each(|(name, value)| parameters.entry(name).or_default().push(value.into()));
    }
    Ok(Value::map(parameters.into_iter().map(|(name, values)| (name.into(), values.into()))))
}
