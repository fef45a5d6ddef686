//! `lifecycle.stopSignal`. containerd 1.6 to 2.1 ignore the CRI's field for it, so with containerd the kubelet sends the
//! signal through the task API. Other runtimes get the field.

use k8s_openapi::api::core::v1::Container;

use crate::rules::podspec::ConfigError;

/// Records the signal on the container, for stopping it when its pod is no longer known.
pub(crate) const ANNOTATION: &str = "skiff.dev/stop-signal";

/// Names and Linux numbers, in the order of the CRI's enumeration. The real-time signals follow them there.
#[rustfmt::skip]
const STANDARD: [(&str, u32); 34] = [
    ("ABRT", 6), ("ALRM", 14), ("BUS", 7), ("CHLD", 17), ("CLD", 17), ("CONT", 18), ("FPE", 8), ("HUP", 1), ("ILL", 4),
    ("INT", 2), ("IO", 29), ("IOT", 6), ("KILL", 9), ("PIPE", 13), ("POLL", 29), ("PROF", 27), ("PWR", 30), ("QUIT", 3),
    ("SEGV", 11), ("STKFLT", 16), ("STOP", 19), ("SYS", 31), ("TERM", 15), ("TRAP", 5), ("TSTP", 20), ("TTIN", 21),
    ("TTOU", 22), ("URG", 23), ("USR1", 10), ("USR2", 12), ("VTALRM", 26), ("WINCH", 28), ("XCPU", 24), ("XFSZ", 25),
];

#[derive(Debug, Clone, Copy)]
pub(crate) struct StopSignal {
    pub number: u32,
    pub cri: i32,
}

fn parse(name: &str) -> Option<StopSignal> {
    let name = name.strip_prefix("SIG")?;
    let real_time = (34..=64).map(|number| match number {
        34 => ("RTMIN".to_owned(), number),
        35..50 => (format!("RTMIN+{}", number - 34), number),
        50..64 => (format!("RTMAX-{}", 64 - number), number),
        _ => ("RTMAX".to_owned(), number),
    });
    let all = STANDARD.into_iter().map(|(name, number)| (name.to_owned(), number)).chain(real_time);

    let ((_, number), cri) = all.zip(1..).find(|((known, _), _)| known == name)?;
    Some(StopSignal { number, cri })
}

pub(crate) fn name(container: &Container) -> Option<&str> {
    container.lifecycle.as_ref()?.stop_signal.as_deref()
}

pub(crate) fn of(container: &Container) -> Option<StopSignal> {
    parse(name(container)?)
}

/// Rejects a name that is not a Linux signal.
pub(crate) fn validate(container: &Container) -> Result<(), ConfigError> {
    match name(container) {
        Some(name) if parse(name).is_none() => Err(ConfigError::new(format!("unknown stopSignal {name:?}"))),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_map_to_linux_and_cri_numbers() {
        let numbers = |name| parse(name).map(|signal| (signal.number, signal.cri));
        let names = ["SIGABRT", "SIGUSR1", "SIGRTMIN", "SIGRTMIN+15", "SIGRTMAX-14", "SIGRTMAX"];
        assert_eq!(names.map(numbers), [(6, 1), (10, 29), (34, 35), (49, 50), (50, 51), (64, 65)].map(Some));
        assert_eq!(["TERM", "SIGRTMIN+16", ""].map(numbers), [None; 3]);
    }
}
