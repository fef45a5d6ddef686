//! Content negotiation: the formats of the request body and of the response.
//!
//! The API server decodes protobuf bodies itself.

use small_code::StableSort;

use crate::decode::Format;
use crate::status::{ApiError, Details, Reason};

const MEDIA_TYPES: [&str; 3] = ["application/json", "application/yaml", PROTOBUF];

/// The encoding of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Media {
    /// `application/json`
    Json,
    /// `application/yaml`
    Yaml,
    /// [`PROTOBUF`]
    Protobuf,
}

/// The media type of Kubernetes' protobuf.
pub const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";

/// The representations that an endpoint supports besides plain JSON and YAML.
#[derive(Clone, Copy, Debug, Default)]
pub struct Offer {
    /// Whether `as=` transformations are supported.
    pub transforms: bool,
    /// Whether protobuf is supported.
    pub protobuf: bool,
    /// Whether protobuf is supported for metadata, although not for whole objects.
    pub protobuf_metadata: bool,
}

/// The `as=` parameter of an `Accept` header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Transform {
    /// The object itself.
    None,
    /// `meta.k8s.io` `Table`.
    Table,
    /// `PartialObjectMetadata`.
    PartialObjectMetadata,
    /// `PartialObjectMetadataList`.
    PartialObjectMetadataList,
}

/// The negotiated representation of a response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Accepted {
    /// The encoding.
    pub format: Media,
    /// The transformation.
    pub transform: Transform,
    /// The `meta.k8s.io` version of the transformation: `v1`, or `v1beta1` from old clients.
    pub version: String,
}

/// The format of a body; no header at all is JSON.
pub fn content_type(header: Option<&str>) -> Result<Format, ApiError> {
    let media = header.unwrap_or("").split(';').next().unwrap_or("").trim().to_ascii_lowercase();
    match media.as_str() {
        "" | "application/json" => Ok(Format::Json),
        "application/yaml" | "application/x-yaml" | "text/yaml" => Ok(Format::Yaml),
        _ => Err(ApiError::unsupported_media_type(&MEDIA_TYPES)),
    }
}

/// One comma-separated item of an `Accept` header.
struct Clause<'a> {
    media: String,
    parameters: Vec<(&'a str, &'a str)>,
    quality: f32,
}

impl Clause<'_> {
    fn parse(text: &str) -> Option<Clause<'_>> {
        let mut parts = text.split(';').map(str::trim);
        let media = parts.next()?.to_ascii_lowercase();
        if media.is_empty() {
            return None;
        }

        let parameters: Vec<(&str, &str)> = parts.filter_map(|part| part.split_once('=')).collect();
        let quality = match parameters.iter().find(|(name, _)| *name == "q") {
            Some((_, value)) => value.parse().unwrap_or(0.0),
            None => 1.0,
        };
        Some(Clause { media, parameters, quality })
    }

    fn parameter(&self, name: &str) -> &str {
        self.parameters.iter().find(|(other, _)| *other == name).map_or("", |(_, value)| value)
    }

    fn accepted(&self, offer: Offer) -> Option<Accepted> {
        let format = match self.media.as_str() {
            "application/json" | "application/*" | "*/*" => Media::Json,
            "application/yaml" => Media::Yaml,
            PROTOBUF if offer.protobuf => Media::Protobuf,
            PROTOBUF if offer.protobuf_metadata && !self.parameter("as").is_empty() => Media::Protobuf,
            _ => return None,
        };

        // Each of these parameters asks for a conversion, which then needs all three.
        let converts = self.parameters.iter().any(|(name, _)| matches!(*name, "as" | "g" | "v"));
        let transform = match self.parameter("as") {
            "" if !converts => Transform::None,
            // A Table has no protobuf encoding, because its cells can be of any type.
            "Table" if offer.transforms && format != Media::Protobuf => Transform::Table,
            "PartialObjectMetadata" if offer.transforms => Transform::PartialObjectMetadata,
            "PartialObjectMetadataList" if offer.transforms => Transform::PartialObjectMetadataList,
            _ => return None,
        };

        let version = self.parameter("v");
        let known = self.parameter("g") == "meta.k8s.io" && matches!(version, "v1" | "v1beta1");
        if transform != Transform::None && !known {
            return None;
        }
        Some(Accepted { format, transform, version: version.to_owned() })
    }
}

/// Chooses the supported representation that the client prefers.
pub fn accept(header: Option<&str>, offer: Offer) -> Result<Accepted, ApiError> {
    let header = header.map(str::trim).filter(|header| !header.is_empty()).unwrap_or("*/*");

    // Most clients offer one type.
    if !header.contains(',')
        && let Some(clause) = Clause::parse(header).filter(|clause| clause.quality > 0.0)
        && let Some(accepted) = clause.accepted(offer)
    {
        return Ok(accepted);
    }

    let mut clauses: Vec<Clause<'_>> =
        header.split(',').filter_map(Clause::parse).filter(|clause| clause.quality > 0.0).collect();
    // Among equals the header's order decides, but a named type comes before a wildcard.
    let wildcards = |clause: &Clause<'_>| clause.media.matches('*').count();
    clauses.stable_sort_by(|a, b| b.quality.total_cmp(&a.quality).then(wildcards(a).cmp(&wildcards(b))));

    let preferred = clauses.iter().find_map(|clause| clause.accepted(offer));
    preferred.ok_or_else(|| not_acceptable(&clauses, offer))
}

/// Upstream's router refuses unknown media types for built-in resources; its handlers refuse the rest, with another message.
fn not_acceptable(clauses: &[Clause<'_>], offer: Offer) -> ApiError {
    let known = |clause: &Clause<'_>| clause.media == "*/*" || MEDIA_TYPES.contains(&clause.media.as_str());
    if !offer.protobuf || clauses.iter().any(known) {
        return ApiError::not_acceptable(&MEDIA_TYPES[..2 + usize::from(offer.protobuf)]);
    }

    let message = format!("406: Not Acceptable\n\nAvailable representations: {}", MEDIA_TYPES.join(", "));
    ApiError::new(Reason::NotAcceptable, message).with_details(Details::default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bodies() {
        assert_eq!(content_type(None), Ok(Format::Json));
        assert_eq!(content_type(Some("application/json; charset=utf-8")), Ok(Format::Json));
        assert_eq!(content_type(Some("application/YAML")), Ok(Format::Yaml));
        let refused = content_type(Some("text/plain")).expect_err("not spoken");
        assert_eq!(refused.code(), 415);
        assert_eq!(
            refused.message(),
            "the body of the request was in an unknown format - accepted media types include: \
             application/json, application/yaml, application/vnd.kubernetes.protobuf"
        );
    }

    #[test]
    fn replies() {
        let table = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";
        let metadata = "as=PartialObjectMetadata;g=meta.k8s.io;v=v1";
        let everything = Offer { transforms: true, protobuf: true, protobuf_metadata: true };
        let custom = Offer { protobuf: false, ..everything };
        let plain = Offer::default();
        let cases = [
            (None, everything, Ok((Media::Json, Transform::None))),
            (Some("*/*"), everything, Ok((Media::Json, Transform::None))),
            (Some("application/yaml, */*;q=0.1"), everything, Ok((Media::Yaml, Transform::None))),
            (Some("*/*;q=0.1, application/yaml;q=0.9"), everything, Ok((Media::Yaml, Transform::None))),
            (Some(table), everything, Ok((Media::Json, Transform::Table))),
            (Some(table), plain, Ok((Media::Json, Transform::None))),
            (
                Some("application/vnd.kubernetes.protobuf;as=Table;v=v1;g=meta.k8s.io,application/json"),
                everything,
                Ok((Media::Json, Transform::None)),
            ),
            (
                Some("application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1"),
                everything,
                Ok((Media::Json, Transform::PartialObjectMetadataList)),
            ),
            (Some(PROTOBUF), everything, Ok((Media::Protobuf, Transform::None))),
            (Some(PROTOBUF), plain, Err(406)),
            (
                Some(&format!("{PROTOBUF}, application/json")),
                everything,
                Ok((Media::Protobuf, Transform::None)),
            ),
            (Some(&format!("{PROTOBUF}, */*")), everything, Ok((Media::Protobuf, Transform::None))),
            (Some(&format!("*/*, {PROTOBUF}")), everything, Ok((Media::Protobuf, Transform::None))),
            (Some(&format!("application/json, {PROTOBUF}")), everything, Ok((Media::Json, Transform::None))),
            (Some(&format!("{PROTOBUF}, */*")), custom, Ok((Media::Json, Transform::None))),
            (
                Some(&format!("{PROTOBUF}, application/json;q=0.5")),
                everything,
                Ok((Media::Protobuf, Transform::None)),
            ),
            (
                Some(&format!("{PROTOBUF};{metadata}, application/json;{metadata}, application/json")),
                custom,
                Ok((Media::Protobuf, Transform::PartialObjectMetadata)),
            ),
            (Some("application/json;as=Table;v=v9;g=meta.k8s.io"), everything, Err(406)),
            (Some("application/json;g=meta.k8s.io"), everything, Err(406)),
            (Some("application/yaml;v=v1,application/json"), everything, Ok((Media::Json, Transform::None))),
            (Some("text/html"), everything, Err(406)),
            (Some("application/json;q=0"), everything, Err(406)),
        ];
        for (header, offer, expected) in cases {
            let got = accept(header, offer);
            let got = got.map(|got| (got.format, got.transform)).map_err(|error| error.code());
            assert_eq!(got, expected, "{header:?}");
        }
    }
}
