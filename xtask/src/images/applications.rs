//! Images of real third-party programs, which only the end-to-end tests run. `scripts/setup --tests` installs the programs.

use serde_json::json;

use super::{GROUP, Image, PASSWD};

pub(super) const IMAGES: &[Image] = &[
    Image {
        reference: "skiff.local/traefik:3.7",
        archive: "traefik.tar",
        packages: &["libc6", "busybox-static"],
        copies: &[("out/traefik/bin/traefik", "traefik")],
        files: &[("etc/passwd", PASSWD), ("etc/group", GROUP)],
        directories: &["tmp"],
        links: &[("bin/sh", "busybox"), ("bin/cat", "busybox")],
        config: || json!({"Entrypoint": ["/traefik"], "Env": ["PATH=/bin"], "User": "65534"}),
    },
    Image {
        reference: "skiff.local/helm:test",
        archive: "helm.tar",
        packages: &["busybox-static"],
        copies: &[("out/bin/helm", "bin/helm")],
        files: &[("etc/passwd", PASSWD), ("etc/group", GROUP)],
        directories: &["tmp"],
        links: &[("bin/sh", "busybox")],
        config: || json!({"Cmd": ["/bin/helm"], "Env": ["PATH=/bin"]}),
    },
    Image {
        reference: "skiff.local/patroni:4.1",
        archive: "patroni.tar",
        #[rustfmt::skip]
        packages: &[
            "busybox-static", "postgresql-15", "postgresql-client-15", "tzdata",
            "python3.11-minimal", "libpython3.11-minimal", "libpython3.11-stdlib",
            // The shared libraries that they load.
            "libaudit1", "libbz2-1.0", "libc6", "libcap-ng0", "libcap2", "libcom-err2", "libexpat1", "libffi8",
            "libgcc-s1", "libgcrypt20", "libgmp10", "libgnutls30", "libgpg-error0", "libgssapi-krb5-2", "libhogweed6",
            "libicu72", "libidn2-0", "libk5crypto3", "libkeyutils1", "libkrb5-3", "libkrb5support0", "libldap-2.5-0",
            "liblz4-1", "liblzma5", "libnettle8", "libp11-kit0", "libpam0g", "libpq5", "libreadline8", "libsasl2-2",
            "libssl3", "libstdc++6", "libsystemd0", "libtasn1-6", "libtinfo6", "libunistring2", "libxml2", "libzstd1",
            "libsqlite3-0", "zlib1g",
            // They have the copyright files of some of the above.
            "gcc-12-base",
        ],
        copies: &[("out/patroni", "patroni")],
        files: &[
            ("etc/passwd", "root:x:0:0:root:/root:/bin/sh\npostgres:x:999:999:postgres:/tmp:/bin/sh\n"),
            ("etc/group", "root:x:0:\npostgres:x:999:\n"),
        ],
        directories: &["tmp"],
        links: &[("bin/sh", "busybox")],
        config: || {
            json!({
                "Entrypoint": ["/usr/bin/python3.11", "-m", "patroni"],
                "Env": ["PATH=/usr/lib/postgresql/15/bin:/usr/bin:/bin", "PYTHONPATH=/patroni"],
                "User": "999",
            })
        },
    },
];
