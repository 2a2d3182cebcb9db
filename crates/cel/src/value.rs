//! The values that expressions compute with. They borrow from JSON wherever they can.

mod compare;
mod index;
mod json;
mod list;
mod map;
mod object;
mod text;

use std::any::Any;
use std::fmt;
use std::ops::{Deref, Range};
use std::sync::Arc;

use serde_json::Value as Json;

pub use self::list::List;
pub use self::map::Map;
pub use self::object::Object;
pub(crate) use self::object::{JSON_PATCH, OBJECT};
use crate::{Error, Timestamp, Type};

/// A value of CEL. It is cheap to clone.
#[derive(Clone, Debug)]
#[allow(missing_docs)]
pub enum Value<'a> {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    String(Str<'a>),
    Bytes(Arc<[u8]>),
    /// In nanoseconds.
    Duration(i64),
    Timestamp(Timestamp),
    List(List<'a>),
    /// A map, or an object read from JSON.
    Map(Map<'a>),
    Optional(Option<Arc<Value<'a>>>),
    /// A type, by its name.
    Type(Str<'a>),
    /// The result of a literal such as `Object{…}`.
    Object(Arc<Object<'a>>),
    Opaque(Arc<dyn Opaque>),
    /// The variable whose fields the activation computes on demand.
    #[doc(hidden)]
    Lazy,
    /// Data that its schema gives no type. It can only be compared.
    #[doc(hidden)]
    Unknown(&'a Json),
}

/// A value of a library's own type, such as a quantity or the authorizer.
pub trait Opaque: Any + fmt::Debug + Send + Sync {
    /// The name of its [`Type`].
    fn type_name(&self) -> &'static str;

    /// The result of `self == other`.
    fn equals(&self, other: &Value<'_>) -> Result<bool, Error>;

    /// Its size for the cost model.
    fn size(&self) -> u64 {
        1
    }

    /// Its form in JSON, if it has one.
    fn to_json(&self) -> Option<Json> {
        None
    }
}

/// A string that is borrowed from the input or the program, or was computed.
#[derive(Clone, Debug)]
#[allow(missing_docs)]
pub enum Str<'a> {
    Borrowed(&'a str),
    Shared(Arc<str>),
}

impl<'a> Str<'a> {
    /// A range of its bytes, which must start and end at characters.
    pub fn slice(&self, range: Range<usize>) -> Str<'a> {
        match self {
            Str::Borrowed(text) => Str::Borrowed(&text[range]),
            Str::Shared(text) => Str::Shared(text[range].into()),
        }
    }
}

impl Deref for Str<'_> {
    type Target = str;

    #[inline]
    fn deref(&self) -> &str {
        match self {
            Str::Borrowed(text) => text,
            Str::Shared(text) => text,
        }
    }
}

impl<'a> From<&'a str> for Str<'a> {
    fn from(text: &'a str) -> Self {
        Str::Borrowed(text)
    }
}

impl From<String> for Str<'_> {
    fn from(text: String) -> Self {
        Str::Shared(text.into())
    }
}

macro_rules! value_from {
    ($($source:ty => $variant:ident),*) => {$(
        impl<'a> From<$source> for Value<'a> {
            #[inline]
            fn from(value: $source) -> Self {
                Value::$variant(value.into())
            }
        }
    )*};
}

value_from!(bool => Bool, i64 => Int, u64 => Uint, f64 => Double, &'a str => String, String => String, Str<'a> => String, Vec<Value<'a>> => List);

impl<'a> FromIterator<Value<'a>> for Value<'a> {
    fn from_iter<I: IntoIterator<Item = Value<'a>>>(items: I) -> Self {
        Vec::from_iter(items).into()
    }
}

impl<'a> Value<'a> {
    /// A map. Of equal keys, the last wins.
    pub fn map(entries: impl IntoIterator<Item = (Value<'a>, Value<'a>)>) -> Value<'a> {
        let mut map = Map::default();
        for (key, value) in entries {
            map.insert(key, value);
        }
        Value::Map(map)
    }

    /// `optional.of(value)`.
    pub fn some(value: Value<'a>) -> Value<'a> {
        Value::Optional(Some(Arc::new(value)))
    }

    pub(crate) fn optional(value: Option<Value<'a>>) -> Value<'a> {
        Value::Optional(value.map(Arc::new))
    }

    /// Wraps a library's value.
    pub fn opaque(value: impl Opaque) -> Value<'a> {
        Value::Opaque(Arc::new(value))
    }

    /// The boolean, or `no such overload`.
    #[inline]
    pub fn as_bool(&self) -> Result<bool, Error> {
        if let Value::Bool(value) = self { Ok(*value) } else { Err(Error::no_such_overload()) }
    }

    /// The integer, or `no such overload`.
    pub fn as_int(&self) -> Result<i64, Error> {
        if let Value::Int(value) = self { Ok(*value) } else { Err(Error::no_such_overload()) }
    }

    /// The string, or `no such overload`.
    pub fn as_str(&self) -> Result<&str, Error> {
        if let Value::String(text) = self { Ok(text) } else { Err(Error::no_such_overload()) }
    }

    /// The list, or `no such overload`.
    pub fn as_list(&self) -> Result<&List<'a>, Error> {
        if let Value::List(list) = self { Ok(list) } else { Err(Error::no_such_overload()) }
    }

    /// The map, or `no such overload`.
    pub fn as_map(&self) -> Result<&Map<'a>, Error> {
        if let Value::Map(map) = self { Ok(map) } else { Err(Error::no_such_overload()) }
    }

    /// The library's value, or `no such overload`.
    pub fn downcast<T: Opaque>(&self) -> Result<&T, Error> {
        let Value::Opaque(opaque) = self else { return Err(Error::no_such_overload()) };
        (&**opaque as &dyn Any).downcast_ref().ok_or_else(Error::no_such_overload)
    }

    /// The name of `type(self)`.
    pub fn type_name(&self) -> &str {
        match self {
            Value::Null => "null_type",
            Value::Bool(_) => "bool",
            Value::Int(_) => "int",
            Value::Uint(_) => "uint",
            Value::Double(_) => "double",
            Value::String(_) => "string",
            Value::Bytes(_) => "bytes",
            Value::Duration(_) => "google.protobuf.Duration",
            Value::Timestamp(_) => "google.protobuf.Timestamp",
            Value::List(_) => "list",
            Value::Map(_) => "map",
            Value::Optional(_) => "optional_type",
            Value::Type(_) => "type",
            Value::Object(object) => &object.type_name,
            Value::Opaque(opaque) => opaque.type_name(),
            Value::Lazy => "kubernetes.variables",
            Value::Unknown(_) => "unknown",
        }
    }

    /// Its size for the cost model: code points, bytes, items or entries, and otherwise 1.
    pub fn size(&self) -> u64 {
        match self {
            Value::String(text) => text.chars().count() as u64,
            Value::Bytes(bytes) => bytes.len() as u64,
            Value::List(list) => list.len() as u64,
            Value::Map(map) => map.len() as u64,
            Value::Opaque(opaque) => opaque.size(),
            _ => 1,
        }
    }

    /// Whether it can be passed for a parameter of type `ty`. Of a list or map, only the first element is looked at.
    pub(crate) fn fits(&self, ty: &Type) -> bool {
        let fits =
            |value: Result<Value<'_>, Error>, ty: &Type| value.map_or(matches!(ty, Type::Dyn | Type::Param(_)), |value| value.fits(ty));
        match (self, ty) {
            (_, Type::Dyn | Type::Any | Type::Param(_)) | (Value::String(_), Type::String) => true,
            (Value::List(list), Type::List(item)) => list.iter().next().is_none_or(|first| fits(first, item)),
            (Value::Map(map), Type::Map(key, value)) => map.iter().next().is_none_or(|first| first.0.fits(key) && fits(first.1, value)),
            _ => self.type_name() == ty.runtime_name(),
        }
    }

    /// How many computed containers are nested in it. Borrowed JSON was bounded when it was parsed.
    pub(crate) fn depth(&self) -> usize {
        match self {
            Value::List(list) => list.depth(),
            Value::Map(map) => map.depth(),
            Value::Object(object) => object.depth,
            Value::Optional(Some(inner)) => inner.depth() + 1,
            _ => 0,
        }
    }

    /// The heap memory that nothing else refers to, which for a function's result is what the call allocated.
    pub(crate) fn unshared_bytes(&self) -> usize {
        match self {
            Value::String(Str::Shared(text)) if Arc::strong_count(text) == 1 => text.len(),
            Value::Bytes(bytes) if Arc::strong_count(bytes) == 1 => bytes.len(),
            Value::List(list) => list.unshared_bytes(),
            Value::Map(map) => map.unshared_bytes(),
            _ => 0,
        }
    }
}
