//! The fuzz targets. Each runs one parser, or the whole request path, and asserts what must hold for any input.

mod images;
mod languages;
mod server;
mod streams;
mod values;
mod volumes;

/// A parser that untrusted input reaches.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// Also the name of its directory in `corpus/` and of its file in `dictionaries/`.
    pub name: &'static str,
    /// Runs one input and describes the outcome.
    pub run: fn(&[u8]) -> String,
}

impl Target {
    /// Looks a target up by name.
    pub fn named(name: &str) -> Option<&'static Target> {
        TARGETS.iter().find(|target| target.name == name)
    }
}

/// All targets.
pub const TARGETS: &[Target] = &[
    Target { name: "addresses", run: languages::addresses },
    Target { name: "apply", run: values::apply },
    Target { name: "bearer_tokens", run: server::bearer_tokens },
    Target { name: "cel", run: languages::cel },
    Target { name: "certificate_requests", run: server::certificate_requests },
    Target { name: "dbus_messages", run: streams::dbus_messages },
    Target { name: "dns_queries", run: languages::dns_queries },
    Target { name: "field_selectors", run: languages::field_selectors },
    Target { name: "grpc_authorities", run: streams::grpc_authorities },
    Target { name: "history_files", run: streams::history_files },
    Target { name: "image_archives", run: images::image_archives },
    Target { name: "image_layers", run: images::image_layers },
    Target { name: "image_manifests", run: images::image_manifests },
    Target { name: "json", run: values::json },
    Target { name: "json_patches", run: values::json_patches },
    Target { name: "key_files", run: languages::key_files },
    Target { name: "kubeconfigs", run: languages::kubeconfigs },
    Target { name: "label_selectors", run: languages::label_selectors },
    Target { name: "managed_fields", run: values::managed_fields },
    Target { name: "merge_patches", run: values::merge_patches },
    Target { name: "objects", run: values::objects },
    Target { name: "printer_columns", run: languages::printer_columns },
    Target { name: "protobuf", run: server::protobuf },
    Target { name: "quantities", run: languages::quantities },
    Target { name: "requests", run: server::requests },
    Target { name: "schedules", run: languages::schedules },
    Target { name: "sign_in", run: languages::sign_in },
    Target { name: "snapshots", run: snapshots },
    Target { name: "spdy_frames", run: streams::spdy_frames },
    Target { name: "spdy_requests", run: streams::spdy_requests },
    Target { name: "strategic_merge_patches", run: values::strategic_merge_patches },
    Target { name: "tokens", run: languages::tokens },
    Target { name: "trace_contexts", run: languages::trace_contexts },
    Target { name: "volume_streams", run: volumes::volume_streams },
    Target { name: "websocket_channels", run: streams::websocket_channels },
    Target { name: "websocket_frames", run: streams::websocket_frames },
    Target { name: "yaml", run: values::yaml },
];

/// A snapshot file. Without a passphrase, since its key derivation is slow on purpose.
fn snapshots(mut input: &[u8]) -> String {
    format!("{:?}", backup::archive::verify(&mut input, None).map_err(|error| error.to_string()))
}
