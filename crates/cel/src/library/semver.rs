//! Kubernetes' functions for semantic versions.

use semver::{BuildMetadata, Prerelease, Version};
use tricorn_meta::field::quote;

use super::{comparisons, cost};
use crate::{Error, Opaque, Overload, Run, Type, Value};

const TYPE: &str = "kubernetes.Semver";
/// Comparing versions costs 1, however long their pre-release parts are.
const MAX_PRERELEASE_BYTES: usize = 1024;

/// A version in an expression has no build metadata, which does not count in comparisons.
impl Opaque for Version {
    fn type_name(&self) -> &'static str {
        TYPE
    }

    fn equals(&self, other: &Value<'_>) -> Result<bool, Error> {
        Ok(self == other.downcast::<Self>()?)
    }
}

pub(super) fn overloads() -> Vec<Overload> {
    let ty = || Type::object(TYPE, []);
    let getter = |name, run: Run| Overload::member(name, [ty()], Type::Int, run);
    let mut overloads = vec![
        getter("major", |args| Ok(args[0].downcast::<Version>()?.major.cast_signed().into())),
        getter("minor", |args| Ok(args[0].downcast::<Version>()?.minor.cast_signed().into())),
        getter("patch", |args| Ok(args[0].downcast::<Version>()?.patch.cast_signed().into())),
    ];
    for params in [&[Type::String][..], &[Type::String, Type::Bool]] {
        let parser = |name, result, run: Run| cost::parses_argument(Overload::global(name, params, result, run));
        overloads.push(parser("semver", ty(), |args| Ok(Value::opaque(from_arguments(args)?))));
        overloads.push(parser("isSemver", Type::Bool, |args| Ok(from_arguments(args).is_ok().into())));
    }
    overloads.extend(comparisons::<Version>(&ty()));
    overloads
}

pub(crate) fn value<'a>(text: &str) -> Result<Value<'a>, String> {
    parse(text).map(Value::opaque)
}

fn from_arguments(args: &[Value<'_>]) -> Result<Version, Error> {
    let (text, normalizes) = (args[0].as_str()?, args.get(1).map_or(Ok(false), Value::as_bool)?);
    if normalizes { normalize(text).and_then(|text| parse(&text)) } else { parse(text) }.map_err(Error::new)
}

/// Drops a `v` and leading zeros, and fills in a missing minor or patch number.
fn normalize(text: &str) -> Result<String, String> {
    let without_zeros = |part: &str| match part.trim_start_matches('0') {
        _ if part.len() < 2 => part.to_owned(),
        rest if rest.starts_with(|c: char| c.is_ascii_digit()) => rest.to_owned(),
        rest => format!("0{rest}"),
    };
    let mut parts: Vec<String> = text.strip_prefix('v').unwrap_or(text).splitn(3, '.').map(without_zeros).collect();
    if parts.len() < 3 && parts.last().is_some_and(|last| last.contains(['+', '-'])) {
        return Err("short version cannot contain PreRelease/Build meta data".to_owned());
    }
    parts.resize(3, "0".to_owned());
    Ok(parts.join("."))
}

/// The library's own parser accepts the same versions, but these are upstream's messages.
fn parse(text: &str) -> Result<Version, String> {
    let [major, minor, rest] = text.splitn(3, '.').collect::<Vec<_>>()[..] else {
        return Err(if text.is_empty() { "Version string empty" } else { "No Major.Minor.Patch elements found" }.to_owned());
    };
    let (rest, build) = rest.split_once('+').map_or((rest, None), |(rest, build)| (rest, Some(build)));
    let (patch, prerelease) = rest.split_once('-').map_or((rest, None), |(patch, prerelease)| (patch, Some(prerelease)));
    let (major, minor, patch) = (number("Major number", major)?, number("Minor number", minor)?, number("Patch number", patch)?);
    for part in prerelease.iter().flat_map(|text| text.split('.')) {
        check_identifier("Prerelease", part)?;
        if is_numeric(part) {
            number("Numeric PreRelease version", part)?;
        }
    }
    build.iter().flat_map(|text| text.split('.')).try_for_each(|part| check_identifier("Build meta data", part))?;
    let prerelease = prerelease.unwrap_or_default();
    if prerelease.len() > MAX_PRERELEASE_BYTES {
        return Err(format!("Prerelease must be no more than {MAX_PRERELEASE_BYTES} bytes"));
    }
    let pre = Prerelease::new(prerelease).map_err(|error| error.to_string())?;
    Ok(Version { major, minor, patch, pre, build: BuildMetadata::EMPTY })
}

fn is_numeric(text: &str) -> bool {
    text.bytes().all(|b| b.is_ascii_digit())
}

fn invalid_characters(name: &str, text: &str) -> String {
    format!("Invalid character(s) found in {} {}", name.to_lowercase(), quote(text))
}

fn number(name: &str, text: &str) -> Result<u64, String> {
    if !is_numeric(text) {
        return Err(invalid_characters(name, text));
    }
    if text.len() > 1 && text.starts_with('0') {
        return Err(format!("{name} must not contain leading zeroes {}", quote(text)));
    }
    let reason = if text.is_empty() { "invalid syntax" } else { "value out of range" };
    text.parse().map_err(|_| format!("strconv.ParseUint: parsing {}: {reason}", quote(text)))
}

fn check_identifier(name: &str, text: &str) -> Result<(), String> {
    if text.is_empty() {
        return Err(format!("{name} is empty"));
    }
    if text.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-') { Ok(()) } else { Err(invalid_characters(name, text)) }
}
