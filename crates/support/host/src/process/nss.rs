//! Disables NSS plugins in static builds.
//!
//! The plugins that nsswitch.conf may name (containers, mDNS, a local resolver) are built for the system's libc. Loaded
//! into a static program with another libc, they may crash it. A static build therefore uses only files and
//! DNS; a dynamic build follows the system's configuration.

/// To be called before the first name is resolved.
pub fn disable_plugins() {
    let sources =
        [(c"hosts", c"files dns"), (c"passwd", c"files"), (c"group", c"files"), (c"initgroups", c"files")];
    for (database, line) in sources {
        if !glibc::configure(database, line) {
            tracing::warn!(
                ?database,
                "failed to disable NSS plugins; names are resolved as nsswitch.conf says"
            );
        }
    }
}

#[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
mod glibc {
    use std::ffi::{CStr, c_char, c_int};

    #[expect(unsafe_code, reason = "the C library's own function, as nss.h declares it")]
    unsafe extern "C" {
        fn __nss_configure_lookup(database: *const c_char, line: *const c_char) -> c_int;
    }

    pub fn configure(database: &CStr, line: &CStr) -> bool {
        // SAFETY: both strings are NUL-terminated and are read only during the call.
        #[expect(unsafe_code, reason = "as above")]
        unsafe {
            __nss_configure_lookup(database.as_ptr(), line.as_ptr()) == 0
        }
    }
}

#[cfg(not(all(target_env = "gnu", target_feature = "crt-static")))]
mod glibc {
    use std::ffi::CStr;

    pub fn configure(_: &CStr, _: &CStr) -> bool {
        true
    }
}
