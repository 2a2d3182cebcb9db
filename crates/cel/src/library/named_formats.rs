//! Kubernetes' `format` library, which validates strings against named formats.

use tricorn_meta::names::{dns1035_label, dns1123_label, dns1123_subdomain, label_value, qualified_name};

use super::cost::{PATTERN_COST, costing, search_cost};
use crate::estimate::TRAVERSAL_COST;
use crate::formats::url::Url;
use crate::formats::{is_base64, is_date, is_date_time, is_uuid};
use crate::{Error, Opaque, Overload, Run, Type, Value};

const TYPE: &str = "kubernetes.NamedFormat";
/// The pattern length that estimates assume, since they do not know the format.
const ESTIMATED_PATTERN_SIZE: f64 = 128.0;

#[derive(Clone, Copy, Debug)]
struct Format {
    function: &'static str,
    /// Validation costs as much as a regular expression of this length.
    pattern_size: u64,
    problems: fn(&str) -> Vec<String>,
}

const fn format(function: &'static str, pattern_size: u64, problems: fn(&str) -> Vec<String>) -> Format {
    Format { function, pattern_size, problems }
}

const FORMATS: [Format; 13] = [
    format("format.dns1123Label", 30, dns1123_label),
    format("format.dns1123Subdomain", 60, dns1123_subdomain),
    format("format.dns1035Label", 30, dns1035_label),
    format("format.qualifiedName", 60, qualified_name),
    format("format.dns1123LabelPrefix", 30, |text| dns1123_label(&completed(text))),
    format("format.dns1123SubdomainPrefix", 60, |text| dns1123_subdomain(&completed(text))),
    format("format.dns1035LabelPrefix", 30, |text| dns1035_label(&completed(text))),
    format("format.labelValue", 40, label_value),
    format("format.uri", 1103, |text| Url::parse_request(text).err().into_iter().collect()),
    format("format.uuid", 70, |text| unless(is_uuid(text), "does not match the UUID format")),
    format("format.byte", 84, |text| unless(is_base64(text), "invalid base64")),
    format("format.date", 71, |text| unless(is_date(text), "invalid date")),
    format("format.datetime", 71, |text| unless(is_date_time(text), "invalid datetime")),
];

impl Opaque for Format {
    fn type_name(&self) -> &'static str {
        TYPE
    }

    fn equals(&self, other: &Value<'_>) -> Result<bool, Error> {
        Ok(self.function == other.downcast::<Self>()?.function)
    }
}

pub(super) fn overloads() -> Vec<Overload> {
    // An overload is a plain function, so each format needs its own.
    fn get<'a, const INDEX: usize>(_: &[Value<'a>]) -> Result<Value<'a>, Error> {
        Ok(Value::opaque(FORMATS[INDEX]))
    }
    let getters: [Run; FORMATS.len()] = [
        get::<0>, get::<1>, get::<2>, get::<3>, get::<4>, get::<5>, get::<6>, get::<7>, get::<8>, get::<9>, get::<10>, get::<11>, get::<12>,
    ];
    let ty = || Type::object(TYPE, []);
    let general = [
        Overload::global("format.named", [Type::String], Type::optional(ty()), named),
        Overload::member("validate", [ty(), Type::String], Type::optional(Type::list(Type::String)), validate)
            .estimate(|call| costing(call.args.first()?.size().scale(TRAVERSAL_COST).scale(ESTIMATED_PATTERN_SIZE * PATTERN_COST)))
            .cost(|args, _| args[0].downcast::<Format>().map_or(1, |format| search_cost(&args[1], format.pattern_size))),
    ];
    FORMATS.iter().zip(getters).map(|(format, get)| Overload::global(format.function, [], ty(), get)).chain(general).collect()
}

fn named<'a>(args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let name = args[0].as_str()?;
    let found = FORMATS.into_iter().find(|format| format.function.strip_prefix("format.") == Some(name));
    Ok(found.map_or(Value::Optional(None), |format| Value::some(Value::opaque(format))))
}

fn validate<'a>(args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let problems = (args[0].downcast::<Format>()?.problems)(args[1].as_str()?);
    Ok(if problems.is_empty() { Value::Optional(None) } else { Value::some(problems.into_iter().map(Value::from).collect()) })
}

fn unless(is_valid: bool, problem: &str) -> Vec<String> {
    if is_valid { Vec::new() } else { vec![problem.to_owned()] }
}

/// Makes a name of a prefix that ends in a dash. Like upstream, this also replaces the character before the dash.
fn completed(prefix: &str) -> String {
    let stem = prefix.strip_suffix('-').and_then(|stem| stem.strip_suffix(|c: char| c.is_ascii()));
    stem.map_or_else(|| prefix.to_owned(), |stem| format!("{stem}a"))
}
