//! The binary. It is a package of its own because its optimisation level is also that of link-time optimisation, while the
//! commands and their flags are optimised for size (ADR 39).

mod unwinding;

/// A node's daemons allocate little, and stay for as long as the machine runs.
#[global_allocator]
static ALLOCATOR: host::memory::Allocator =
    host::memory::Allocator { compact_commands: &["agent", "runtime", "dns-daemon"] };

fn main() -> std::process::ExitCode {
    skiff::main()
}
