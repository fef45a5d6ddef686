//! JSON as text: finding, reading and writing parts of an object without decoding all of it.

pub mod reprint;
pub mod partial;
pub mod outline;
pub mod encode;
pub mod untrusted_json;
pub mod literal_json;
pub mod scan;

