//! The store's revision numbers.

/// A position in the store's history. Each transaction that changes something gets the next one, and none is reused. An
/// empty store is at revision 1, so that 0 can mean "none" or "any".
pub type Revision = u64;

/// The revision of an empty store.
pub(crate) const FIRST_REVISION: Revision = 1;
