//! Conversions of the records that earlier releases stored. The catalog applies them as it loads, before anything can use an image.

use crate::manifest::ImageConfig;
use crate::records::ImageRecord;

/// An earlier release recorded no user unless its key was spelled `User`, and the kubelet would run such an image as root.
pub fn restore_user(image: &mut ImageRecord, config: Vec<u8>) {
    if !image.user.is_empty() {
        return;
    }

    match ImageConfig::parse(config) {
        Ok(config) => image.user = config.defaults.user,
        // No container can be created from it either.
        Err(error) => {
            tracing::warn!(
                names = image.names.join(", "),
                error = error.to_string(),
                "failed to read an image's configuration"
            )
        }
    }
}
