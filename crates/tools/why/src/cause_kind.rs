//! What a cause is, for the code that acts on it. Its statement is only for people.

/// The kinds of causes that other code tells apart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CauseKind {
    /// Any that no code needs to recognise.
    #[default]
    Other,
    /// A change does not reach the pods.
    PendingChange,
    /// What the last rollout has changed.
    Rollout,
    /// A local-path volume is on a node that its pod cannot use.
    StrandedVolume,
    /// A Secret does not exist.
    MissingSecret,
    /// An Ingress lacks its TLS Secret.
    NoCertificate,
    /// This port of a Service leads to no port that its pods serve.
    ClosedPort(u16),
    /// A container cannot connect to an address.
    Unreachable,
    /// It may not use a file.
    Denied,
    /// It writes to a read-only file system.
    ReadOnly,
    /// A file is not where it looks.
    MissingFile,
    /// A directory is mounted where it expects a file.
    NotAFile,
    /// A file from a ConfigMap or Secret does not parse.
    InvalidFile,
    /// A volume has reached its limit.
    FullVolume,
    /// Another pod holds the lock of its volume.
    LockedVolume,
    /// It may not listen on a port below 1024.
    LowPort,
    /// Another process listens on its port.
    PortInUse,
    /// A Service's variable has the name of one of its own.
    ServiceLink,
    /// A variable is missing or empty.
    UnsetVariable,
    /// A Secret's value ends with a newline.
    SecretNewline,
}
