//! JSON as text: finding, reading and writing parts of an object without decoding all of it.

pub mod encode;
pub mod literal_json;
pub mod outline;
pub mod partial;
pub mod reprint;
pub mod scan;
pub mod untrusted_json;
