//! The types that the checker gives to expressions.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use crate::Schema;
use crate::escape::is_reserved;

/// A type is cut here when it is written, since each of thousands of errors can name a large one.
pub(crate) const MAX_NAME_BYTES: usize = 1024;

/// The type of an expression. It is displayed as in cel-go's error messages.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs)]
pub enum Type {
    /// Known only at run time.
    Dyn,
    /// `google.protobuf.Any`, which is checked like `Dyn`.
    Any,
    Null,
    Bool,
    Int,
    Uint,
    Double,
    String,
    Bytes,
    Duration,
    Timestamp,
    List(Arc<Type>),
    Map(Arc<Type>, Arc<Type>),
    Optional(Arc<Type>),
    /// The type of `int` or `type(x)`.
    Type(Option<Arc<Type>>),
    /// A type parameter of an overload.
    Param(&'static str),
    /// A library's type without fields.
    Opaque(&'static str),
    Object(Arc<ObjectType>),
    /// A type that the checker has yet to infer.
    #[doc(hidden)]
    Var(usize),
    /// The type of an expression whose mistake was already reported.
    #[doc(hidden)]
    Error,
}

/// A type with named fields. Two are equal if their names are.
#[derive(Debug)]
pub struct ObjectType {
    name: String,
    fields: Fields,
}

#[derive(Debug)]
enum Fields {
    Listed(BTreeMap<String, Type>),
    /// Converted when an expression selects them, so that a rule at the root of a large schema compiles quickly.
    Properties(Arc<Schema>),
    /// Every field exists, and is `dyn`.
    Open,
}

impl PartialEq for ObjectType {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

impl ObjectType {
    /// The qualified name of the type.
    pub fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn field(&self, field: &str) -> Option<Type> {
        let exact = |field: &str| match &self.fields {
            Fields::Listed(fields) => fields.get(field).cloned(),
            Fields::Properties(schema) => schema.field(field)?.to_type(&format!("{}.{field}", self.name)),
            Fields::Open => Some(Type::Dyn),
        };
        exact(field).or_else(|| is_reserved(field).then(|| exact(&format!("__{field}__")))?)
    }
}

impl Type {
    /// `list(item)`.
    pub fn list(item: Type) -> Type {
        Type::List(Arc::new(item))
    }

    /// `map(key, value)`.
    pub fn map(key: Type, value: Type) -> Type {
        Type::Map(Arc::new(key), Arc::new(value))
    }

    /// `optional_type(inner)`.
    pub fn optional(inner: Type) -> Type {
        Type::Optional(Arc::new(inner))
    }

    /// An object type. A field such as `__namespace__` can also be selected as `namespace`.
    pub fn object<'n>(name: &str, fields: impl IntoIterator<Item = (&'n str, Type)>) -> Type {
        Type::with_fields(name, Fields::Listed(fields.into_iter().map(|(name, ty)| (name.to_owned(), ty)).collect()))
    }

    pub(crate) fn open_object(name: &str) -> Type {
        Type::with_fields(name, Fields::Open)
    }

    pub(crate) fn schema_object(name: &str, schema: Arc<Schema>) -> Type {
        Type::with_fields(name, Fields::Properties(schema))
    }

    fn with_fields(name: &str, fields: Fields) -> Type {
        Type::Object(Arc::new(ObjectType { name: name.to_owned(), fields }))
    }

    pub(crate) fn type_of(ty: Type) -> Type {
        Type::Type(Some(Arc::new(ty)))
    }

    /// The type that a policy's variable is declared with, if its expression has this type. Objects and optionals become `dyn`.
    pub fn to_variable_type(&self) -> Type {
        match self {
            Type::List(_) | Type::Map(..) => self.map_parameters(Type::to_variable_type),
            Type::Optional(_) | Type::Type(_) | Type::Opaque(_) | Type::Object(_) => Type::Dyn,
            scalar => scalar.clone(),
        }
    }

    /// The full name, as in Kubernetes' messages about the type of a result: `list(google.protobuf.Duration)`.
    pub fn name(&self) -> String {
        self.spell(self.runtime_name(), Type::name)
    }

    /// The name without parameters, which is all that a value knows of its type.
    pub(crate) fn runtime_name(&self) -> &str {
        match self {
            Type::Dyn | Type::Var(_) => "dyn",
            Type::Any => "google.protobuf.Any",
            Type::Null => "null_type",
            Type::Bool => "bool",
            Type::Int => "int",
            Type::Uint => "uint",
            Type::Double => "double",
            Type::String => "string",
            Type::Bytes => "bytes",
            Type::Duration => "google.protobuf.Duration",
            Type::Timestamp => "google.protobuf.Timestamp",
            Type::List(_) => "list",
            Type::Map(..) => "map",
            Type::Optional(_) => "optional_type",
            Type::Type(_) => "type",
            Type::Param(name) | Type::Opaque(name) => name,
            Type::Object(object) => &object.name,
            Type::Error => "!error!",
        }
    }

    fn spell(&self, name: &str, parameter: fn(&Type) -> String) -> String {
        let parameters: Vec<String> = self.parameters().map(parameter).collect();
        let cut = |text: &str| text[..text.floor_char_boundary(MAX_NAME_BYTES)].to_owned();
        if parameters.is_empty() { cut(name) } else { cut(&format!("{name}({})", parameters.join(", "))) }
    }

    pub(crate) fn is_dyn(&self) -> bool {
        matches!(self, Type::Dyn | Type::Any)
    }

    pub(crate) fn parameters(&self) -> impl Iterator<Item = &Type> {
        let (first, second) = match self {
            Type::List(inner) | Type::Optional(inner) | Type::Type(Some(inner)) => (Some(&**inner), None),
            Type::Map(key, value) => (Some(&**key), Some(&**value)),
            _ => (None, None),
        };
        first.into_iter().chain(second)
    }

    pub(crate) fn map_parameters(&self, mut convert: impl FnMut(&Type) -> Type) -> Type {
        match self {
            Type::List(item) => Type::list(convert(item)),
            Type::Map(key, value) => Type::map(convert(key), convert(value)),
            Type::Optional(inner) => Type::optional(convert(inner)),
            Type::Type(Some(inner)) => Type::type_of(convert(inner)),
            other => other.clone(),
        }
    }
}

impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Type::Any => f.write_str("any"),
            Type::Null => f.write_str("null"),
            Type::Duration => f.write_str("duration"),
            Type::Timestamp => f.write_str("timestamp"),
            Type::Var(number) => write!(f, "_var{number}"),
            _ => f.write_str(&self.spell(self.runtime_name(), Type::to_string)),
        }
    }
}
