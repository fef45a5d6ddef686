//! Raises log levels after start, for a verbosity that comes from a file or from a flag such as `--kubelet-arg`.

use std::sync::OnceLock;

type Extend = Box<dyn Fn(&str) + Send + Sync>;

static EXTEND: OnceLock<Extend> = OnceLock::new();

/// Registers how the process adds directives to its log filter. Only the first call counts.
pub fn on_log_directives(extend: impl Fn(&str) + Send + Sync + 'static) {
    EXTEND.get_or_init(|| Box::new(extend));
}

/// Adds the result of `Program::log_directives` to the log filter, if the process has one.
pub fn extend_log_filter(directives: &str) {
    if let Some(extend) = EXTEND.get().filter(|_| !directives.is_empty()) {
        extend(directives);
    }
}
