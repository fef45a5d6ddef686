//! Objects as caches hold them: untyped, shared and compressed.

pub(crate) mod packing;
pub(crate) mod pool;
pub(crate) mod undecodable;
pub(crate) mod untyped;
