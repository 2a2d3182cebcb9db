//! The selectors of dynamic resource allocation: expressions over the variable `device`.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use crate::estimate::{ITEMS, KEYS, Sizes};
use crate::library::{quantity, semver};
use crate::{Activation, CompileError, Env, Error, Map, Program, Type, Value, meter};

const VARIABLE: &str = "device";
/// The limits that the validation of a ResourceSlice enforces, from which costs are estimated.
const MAX_DOMAIN_BYTES: u64 = 63;
const MAX_NAME_BYTES: u64 = 32;
const MAX_ATTRIBUTE_BYTES: u64 = 64;
const MAX_ENTRIES: u64 = 32;

static ENV: LazyLock<Env> = LazyLock::new(|| {
    let by_domain = |value| Type::map(Type::String, Type::map(Type::String, value));
    let fields = [
        ("driver", Type::String),
        ("allowMultipleAllocations", Type::Bool),
        ("attributes", by_domain(Type::Any)),
        ("capacity", by_domain(Type::object(quantity::TYPE, []))),
    ];
    Env::new().with_bindings().variable(VARIABLE, Type::object("kubernetes.DRADevice", fields))
});

/// The value of a device's attribute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum DeviceAttribute<'a> {
    Bool(bool),
    Int(i64),
    String(&'a str),
    /// A semantic version.
    Version(&'a str),
}

/// A device as selectors see it. It is built once, and can be matched any number of times.
#[derive(Clone, Debug)]
pub struct Device(Value<'static>);

impl Device {
    /// A name without a domain is in the domain of `driver`. Fails if a version or a quantity cannot be parsed.
    pub fn new<'a>(
        driver: &'a str,
        allow_multiple_allocations: bool,
        attributes: impl IntoIterator<Item = (&'a str, DeviceAttribute<'a>)>,
        capacity: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Result<Self, Error> {
        let attribute = |attribute: DeviceAttribute<'a>| match attribute {
            DeviceAttribute::Bool(value) => Ok(Value::Bool(value)),
            DeviceAttribute::Int(value) => Ok(Value::Int(value)),
            DeviceAttribute::String(text) => Ok(Value::from(text.to_owned())),
            DeviceAttribute::Version(text) => semver::value(text),
        };
        meter::with_allowance(meter::COMPILATION_STEPS, || {
            let fields: [(&'static str, Value<'static>); 4] = [
                ("driver", driver.to_owned().into()),
                ("allowMultipleAllocations", allow_multiple_allocations.into()),
                ("attributes", by_domain(driver, attributes, attribute)?),
                ("capacity", by_domain(driver, capacity, quantity::value)?),
            ];
            Ok(Self(Value::map(fields.map(|(name, value)| (name.into(), value)))))
        })
    }
}

/// A map from domains to maps from names to values. Indexing it by an unknown domain gives an empty map.
fn by_domain<'a, T>(
    driver: &'a str,
    entries: impl IntoIterator<Item = (&'a str, T)>,
    convert: impl Fn(T) -> Result<Value<'static>, String>,
) -> Result<Value<'static>, Error> {
    let mut domains: BTreeMap<&str, Map<'static>> = BTreeMap::new();
    for (qualified, value) in entries {
        let (domain, name) = qualified.split_once('/').unwrap_or((driver, qualified));
        let value = convert(value).map_err(|cause| Error::new(format!("invalid value of {qualified}: {cause}")))?;
        domains.entry(domain).or_default().insert(name.to_owned().into(), value);
    }
    let mut map = Map::with_fallback(Value::Map(Map::default()));
    domains.into_iter().for_each(|(domain, values)| map.insert(domain.to_owned().into(), Value::Map(values)));
    Ok(Value::Map(map))
}

/// A compiled selector of a DeviceClass or a ResourceClaim. It is cheap to clone.
#[derive(Clone, Debug)]
pub struct DeviceSelector {
    program: Arc<Program>,
    max_cost: u64,
}

impl DeviceSelector {
    /// The most that one evaluation may cost. A selector with a higher [`DeviceSelector::max_cost`] is invalid.
    pub const MAX_COST: u64 = 1_000_000;

    /// Compiles an expression. The error has the text that validation reports.
    pub fn compile(expression: &str) -> Result<Self, CompileError> {
        let checked = ENV.check(expression).map_err(|error| CompileError(format!("compilation failed: {error}")))?;
        if !matches!(checked.result_type(), Type::Bool | Type::Any) {
            return Err(CompileError(format!("must evaluate to bool or the unknown type, not {}", checked.result_type().name())));
        }
        let program = checked.program().map_err(|error| CompileError(format!("program instantiation failed: {error}")))?;
        Ok(Self { program: Arc::new(program), max_cost: checked.estimate_cost_with(Sizes::Fixed(max_size)).max })
    }

    /// The estimated cost for the largest device that a ResourceSlice can hold.
    pub fn max_cost(&self) -> u64 {
        self.max_cost
    }

    /// Whether the device is selected, and what the evaluation cost.
    pub fn matches(&self, device: &Device) -> Result<(bool, u64), Error> {
        let mut activation = Activation::new();
        activation.bind(VARIABLE, device.0.clone());
        let evaluation = self.program.eval_with_limit(&activation, Self::MAX_COST);
        match evaluation.result? {
            Value::Bool(matches) => Ok((matches, evaluation.cost)),
            other => Err(Error::new(format!("CEL result of type {} could not be converted to bool", other.type_name()))),
        }
    }
}

fn max_size(path: &[&str]) -> Option<u64> {
    Some(match path.strip_prefix(&[VARIABLE])? {
        ["driver"] | ["attributes" | "capacity", KEYS] => MAX_DOMAIN_BYTES,
        ["attributes" | "capacity"] | ["attributes" | "capacity", ITEMS] => MAX_ENTRIES,
        ["attributes" | "capacity", ITEMS, KEYS] => MAX_NAME_BYTES,
        ["attributes", ITEMS, _] => MAX_ATTRIBUTE_BYTES,
        [] | ["capacity", ITEMS, ITEMS] => 0,
        _ => return None,
    })
}
