//! Helpers that create and wrap HTTP bodies.

use bytes::Bytes;
use http_body_util::{BodyExt, Full};

use crate::types::Body;

pub fn full(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into()).map_err(|never| match never {}).boxed_unsync()
}

/// Wraps a body so that it holds `kept`, such as a permit, until it is dropped.
pub fn held(body: Body, kept: impl Send + 'static) -> Body {
    let hold = move |frame| {
        let _held = &kept;
        frame
    };
    body.map_frame(hold).boxed_unsync()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::types::Permit;

    #[test]
    fn a_permit_is_kept_for_as_long_as_the_body_is() {
        let permit = Arc::new(());
        let body = held(full(Bytes::from_static(b"a")), Permit::holding(permit.clone()));
        assert_eq!(Arc::strong_count(&permit), 2);
        drop(body);
        assert_eq!(Arc::strong_count(&permit), 1);
    }
}
