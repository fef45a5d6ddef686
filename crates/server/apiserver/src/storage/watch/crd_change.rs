//! What a write or deletion of a CRD changes in the catalog.

use std::sync::Arc;

use bytes::Bytes;

use crate::storage::catalog::Catalog;
use crate::storage::crd::Crd;

/// The effect of a CRD write or deletion.
pub struct CrdChange {
    /// The CRD from now on; `None` if it is gone.
    pub custom: Option<Arc<Crd>>,
    /// Whether its objects must be reloaded.
    pub reload: bool,
}

impl CrdChange {
    /// Compares a written or deleted CRD with the one in the catalog.
    pub fn of(catalog: &Catalog, name: &str, written: Option<(&Bytes, u64)>) -> Option<CrdChange> {
        let (plural, group) = name.split_once('.')?;
        if written.is_some_and(|(bytes, _)| store::unreadable::reason(bytes).is_some()) {
            // An unreadable CRD is not a deleted one: its last state is still served.
            return None;
        }

        let known = catalog.crd(group, plural).map(Arc::as_ref);
        let new = written.and_then(|(bytes, revision)| Crd::read(name, bytes, revision, known));
        match (known, new) {
            (None, None) => None,
            (_, None) => Some(CrdChange { custom: None, reload: false }),
            (Some(known), Some(new)) if known.digest == new.digest => {
                let changed = known.terminating != new.terminating;
                changed.then(|| CrdChange { custom: Some(Arc::new(new)), reload: false })
            }
            (_, Some(new)) => Some(CrdChange { custom: Some(Arc::new(new)), reload: true }),
        }
    }
}
