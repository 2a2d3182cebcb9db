//! Content negotiation: chooses a response's encoding and view from the `Accept` header.

use super::cbor;
use super::table::Include;
use tricorn_meta::{Reason, Status};

/// The media types of the supported encodings.
pub(crate) const JSON: &str = "application/json";
pub(crate) const YAML: &str = "application/yaml";
pub(crate) const PROTOBUF: &str = tricorn_schema::protobuf::MEDIA_TYPE;
pub(crate) const CBOR: &str = cbor::MEDIA_TYPE;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Encoding {
    Json,
    Yaml,
    Protobuf,
    Cbor,
}

impl Encoding {
    /// In order of preference for wildcards.
    const ALL: [Self; 4] = [Self::Json, Self::Yaml, Self::Protobuf, Self::Cbor];

    /// The media type of a response.
    pub(crate) fn media(self) -> &'static str {
        match self {
            Self::Json => JSON,
            Self::Yaml => YAML,
            Self::Protobuf => PROTOBUF,
            Self::Cbor => CBOR,
        }
    }

    /// The media type of a watch, or `None` if this encoding cannot be streamed.
    pub(crate) fn stream_media(self) -> Option<&'static str> {
        match self {
            Self::Json => Some(JSON),
            Self::Yaml => None,
            Self::Protobuf => Some("application/vnd.kubernetes.protobuf;stream=watch"),
            Self::Cbor => Some(cbor::SEQUENCE),
        }
    }

    fn matches_media_type(self, media: &str) -> bool {
        match self {
            Self::Cbor => matches!(media, CBOR | cbor::SEQUENCE),
            _ => media == self.media(),
        }
    }
}

/// The versions of `meta.k8s.io`. Their documents differ only in `apiVersion`; old clients know only `v1beta1`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Meta {
    V1,
    V1Beta1,
}

impl Meta {
    fn parse(version: &str) -> Option<Self> {
        match version {
            "v1" => Some(Self::V1),
            "v1beta1" => Some(Self::V1Beta1),
            _ => None,
        }
    }

    pub(crate) fn api_version(self) -> &'static str {
        match self {
            Self::V1 => "meta.k8s.io/v1",
            Self::V1Beta1 => "meta.k8s.io/v1beta1",
        }
    }
}

/// The representation of an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum View {
    Object,
    /// A Table, and how much of each object its rows include.
    Table(Meta, Include),
    /// PartialObjectMetadata or its list.
    Metadata(Meta),
    /// The aggregated discovery document, version 2.
    Discovery,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Format {
    pub encoding: Encoding,
    pub view: View,
}

impl Format {
    pub(crate) const JSON: Self = Self { encoding: Encoding::Json, view: View::Object };
}

/// What a handler can produce.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Offer {
    /// A single document without other views.
    Plain,
    /// Objects of built-in kinds.
    Objects,
    /// Custom objects, of which only the metadata has a protobuf form.
    CustomObjects,
    /// A discovery document.
    Discovery,
}

impl Offer {
    fn supports(self, format: Format) -> bool {
        let is_text = matches!(format.encoding, Encoding::Json | Encoding::Yaml);
        match (format.view, self) {
            (View::Object, Self::CustomObjects) => format.encoding != Encoding::Protobuf,
            (View::Object, _) => true,
            // Table cells are untyped, so only the text encodings carry them.
            (View::Table(..), Self::Objects | Self::CustomObjects) => is_text,
            (View::Metadata(_), Self::Objects | Self::CustomObjects) => true,
            (View::Discovery, Self::Discovery) => matches!(format.encoding, Encoding::Json | Encoding::Protobuf),
            _ => false,
        }
    }
}

/// One clause of an Accept header.
pub(crate) struct Clause<'a> {
    pub media: &'a str,
    as_kind: &'a str,
    group: &'a str,
    version: &'a str,
    stream: &'a str,
    quality: f32,
}

impl<'a> Clause<'a> {
    fn parse(text: &'a str) -> Self {
        let mut parts = text.split(';').map(str::trim);
        let media = parts.next().unwrap_or_default();
        let mut clause = Clause { media, as_kind: "", group: "", version: "", stream: "", quality: 1.0 };
        for part in parts {
            match part.split_once('=') {
                Some(("as", value)) => clause.as_kind = value,
                Some(("g", value)) => clause.group = value,
                Some(("v", value)) => clause.version = value,
                Some(("stream", value)) => clause.stream = value,
                Some(("q", value)) => clause.quality = value.parse().unwrap_or(1.0),
                _ => {}
            }
        }
        clause
    }

    fn format(&self, offer: Offer) -> Option<Format> {
        let view = match (self.as_kind, self.group) {
            ("", _) => View::Object,
            ("Table", "meta.k8s.io") => View::Table(Meta::parse(self.version)?, Include::Metadata),
            ("PartialObjectMetadata" | "PartialObjectMetadataList", "meta.k8s.io") => View::Metadata(Meta::parse(self.version)?),
            ("APIGroupDiscoveryList", "apidiscovery.k8s.io") if self.version == "v2" => View::Discovery,
            _ => return None,
        };
        let any = matches!(self.media, "*/*" | "application/*");
        let fits = |encoding: &Encoding| {
            let streams = self.stream.is_empty() || (self.stream == "watch" && encoding.stream_media().is_some());
            (any || encoding.matches_media_type(self.media)) && streams && offer.supports(Format { encoding: *encoding, view })
        };
        Encoding::ALL.into_iter().find(fits).map(|encoding| Format { encoding, view })
    }
}

/// Returns the client's most preferred format that the handler can produce. A Table's `includeObject` comes from the query and is set
/// later.
pub(crate) fn negotiate(accept: &str, offer: Offer) -> Result<Format, Status> {
    choose(accept, offer).ok_or_else(|| Status::not_acceptable(&[JSON, YAML, PROTOBUF, CBOR]))
}

/// Rejects a request for PartialObjectMetadata that would get a list, or the reverse.
pub(crate) fn check_cardinality(accept: &str, offer: Offer, is_list: bool) -> Result<(), Status> {
    let wanted = clauses(accept).find(|clause| clause.format(offer).is_some()).map_or("", |clause| clause.as_kind);
    if wanted.ends_with("List") == is_list {
        return Ok(());
    }
    let message = format!("you requested {wanted}, but the requested object is {}a list", if is_list { "" } else { "not " });
    Err(Status::custom(406, Reason::NotAcceptable, message, None))
}

/// Negotiates the format of a watch.
pub(crate) fn negotiate_stream(accept: &str, offer: Offer) -> Result<Format, Status> {
    choose(accept, offer).filter(|format| format.encoding.stream_media().is_some()).ok_or_else(|| {
        Status::not_acceptable(&[
            "application/json;stream=watch",
            "application/vnd.kubernetes.protobuf;stream=watch",
            "application/cbor;stream=watch",
        ])
    })
}

fn choose(accept: &str, offer: Offer) -> Option<Format> {
    if accept.trim().is_empty() {
        return Some(Format::JSON);
    }
    clauses(accept).find_map(|clause| clause.format(offer))
}

/// The clauses of an `Accept` header, most preferred first.
pub(crate) fn clauses(accept: &str) -> impl Iterator<Item = Clause<'_>> {
    let mut clauses: Vec<_> = accept.split(',').map(|text| Clause::parse(text.trim())).collect();
    let wildcards = |clause: &Clause<'_>| clause.media.matches('*').count();
    clauses.sort_by(|a, b| b.quality.total_cmp(&a.quality).then_with(|| wildcards(a).cmp(&wildcards(b))));
    clauses.into_iter().filter(|clause| clause.quality > 0.0)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const METADATA: &str = "application/vnd.kubernetes.protobuf;as=PartialObjectMetadata;g=meta.k8s.io;v=v1";

    #[test]
    fn the_most_preferred_supported_format_is_chosen() {
        use Encoding::{Cbor, Json, Protobuf, Yaml};
        let table = View::Table(Meta::V1, Include::Metadata);
        let old_table = "application/json;as=Table;v=v1beta1;g=meta.k8s.io";
        let kubectl = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json;as=Table;v=v1beta1;g=meta.k8s.io,application/json";
        let client_go = "application/vnd.kubernetes.protobuf,application/json";
        let protobuf_table = "application/vnd.kubernetes.protobuf;as=Table;v=v1;g=meta.k8s.io,application/json;as=Table;v=v1;g=meta.k8s.io";
        let discovery = "application/vnd.kubernetes.protobuf;as=APIGroupDiscoveryList;v=v2;g=apidiscovery.k8s.io";
        let cases = [
            (kubectl, Offer::Objects, Json, table),
            (kubectl, Offer::Plain, Json, View::Object),
            (old_table, Offer::Objects, Json, View::Table(Meta::V1Beta1, Include::Metadata)),
            (client_go, Offer::Objects, Protobuf, View::Object),
            (client_go, Offer::Plain, Protobuf, View::Object),
            (client_go, Offer::CustomObjects, Json, View::Object),
            ("application/vnd.kubernetes.protobuf, */*", Offer::CustomObjects, Json, View::Object),
            ("application/vnd.kubernetes.protobuf;q=0.5,application/json", Offer::Objects, Json, View::Object),
            ("application/vnd.kubernetes.protobuf;stream=watch", Offer::Objects, Protobuf, View::Object),
            (METADATA, Offer::Objects, Protobuf, View::Metadata(Meta::V1)),
            (METADATA, Offer::CustomObjects, Protobuf, View::Metadata(Meta::V1)),
            (protobuf_table, Offer::Objects, Json, table),
            (discovery, Offer::Discovery, Protobuf, View::Discovery),
            ("application/cbor", Offer::CustomObjects, Cbor, View::Object),
            ("application/cbor-seq", Offer::Objects, Cbor, View::Object),
            ("application/yaml", Offer::Objects, Yaml, View::Object),
            ("*/*", Offer::Objects, Json, View::Object),
            ("", Offer::Objects, Json, View::Object),
        ];
        for (accept, offer, encoding, view) in cases {
            assert_eq!(negotiate(accept, offer).unwrap(), Format { encoding, view }, "{accept} of {offer:?}");
        }
    }

    #[test]
    fn an_unsupported_format_gets_406_with_the_supported_ones() {
        let all = "only the following media types are accepted: application/json, application/yaml, application/vnd.kubernetes.protobuf, application/cbor";
        for (accept, offer) in [
            ("text/html", Offer::Objects),
            ("text/yaml", Offer::Objects),
            ("application/json;as=Table;v=v2;g=meta.k8s.io", Offer::Objects),
            ("application/vnd.kubernetes.protobuf", Offer::CustomObjects),
            (METADATA, Offer::Plain),
            ("application/cbor;as=Table;g=meta.k8s.io;v=v1", Offer::Objects),
            ("application/yaml;stream=watch", Offer::Objects),
            ("application/json;q=0", Offer::Objects),
        ] {
            let err = negotiate(accept, offer).unwrap_err();
            assert_eq!((err.code(), err.message()), (406, all), "{accept} of {offer:?}");
        }
        let err = negotiate_stream("application/yaml, application/json", Offer::Objects).unwrap_err();
        assert!(err.message().starts_with("only the following media types are accepted: application/json;stream=watch, "));
    }
}
