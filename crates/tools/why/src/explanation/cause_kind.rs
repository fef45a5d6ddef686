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
    /// A condition reports a failure.
    FailingCondition,
    /// Another field of the status does, such as the phase.
    FailedState,
    /// A warning event, whose cause is not known to be over.
    WarningEvent,
    /// A deletion does not finish.
    StuckDeletion,
    /// An object that is referred to does not exist. A Secret has its own kind.
    MissingObject,
    /// The latest revision of a Helm release has failed.
    FailedRelease,
    /// A Helm release is locked by a revision that is not finished.
    LockedRelease,
    /// A scheduled run, backup or refresh has not happened.
    MissedSchedule,
    /// A certificate is not being issued or renewed.
    MissedRenewal,
    /// A certificate expires soon.
    ExpiringCertificate,
    /// A certificate has expired, or is unusable for another reason.
    InvalidCertificate,
    /// A container was killed for lack of memory.
    OutOfMemory,
    /// An image cannot be pulled.
    UnavailableImage,
    /// One of Skiff's components keeps reporting a problem of its machine.
    LastingProblem,
    /// A node at one end of a connection reports a problem.
    NodeOnRoute,
    /// A webhook that cannot be called would refuse the remedy.
    RefusedRemedy,
    /// Some objects could not be examined.
    NotExamined,
}

impl CauseKind {
    /// Whether an object with such a problem may well go on serving.
    pub(crate) fn spares_service(self) -> bool {
        matches!(self, Self::WarningEvent | Self::MissedRenewal | Self::ExpiringCertificate)
    }
}
