//! Runs the virtual machines and evaluates their reports. One passes only if tests ran, none failed, and it reported
//! completion.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};

use crate::system::text;

/// Lines of the kernel log printed on failure.
const CONSOLE_LINES: usize = 60;

/// The first serial port goes to the file `console`; the second carries the report. Hardening is off because it is slow in
/// emulation: mitigations flush the emulated TLB, and code at random addresses is translated again for each process.
const KERNEL_ARGUMENTS: &str =
    "console=ttyS0 loglevel=4 panic=-1 random.trust_cpu=on mitigations=off norandmaps init_on_alloc=0";

/// The least memory of a machine, and what its kernel takes before it unpacks the initramfs.
const MIN_MEMORY_MIB: u64 = 2048;
const KERNEL_MEMORY_MIB: u64 = 512;

/// What one machine runs.
#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Workload {
    /// The packages' test binaries.
    Tests,
    /// A node with the built-in runtime that creates its cgroups itself.
    BuiltinCgroupfs,
    /// A node with the built-in runtime whose cgroups are made by systemd, on the disk that a power cut left.
    BuiltinSystemd,
    /// A node with containerd that creates its cgroups itself.
    ContainerdCgroupfs,
    /// A node with containerd whose cgroups are made by systemd.
    ContainerdSystemd,
    /// An ordinary user's `skiff cluster`, with cgroups that systemd delegates.
    RootlessSystemd,
    /// Two nodes on WireGuard, with NAT between them.
    Wireguard,
}

impl Workload {
    /// As `init.sh` knows it.
    fn name(self) -> &'static str {
        match self {
            Self::Tests => "tests",
            Self::BuiltinCgroupfs => "builtin-cgroupfs",
            Self::BuiltinSystemd => "builtin-systemd",
            Self::ContainerdCgroupfs => "containerd-cgroupfs",
            Self::ContainerdSystemd => "containerd-systemd",
            Self::RootlessSystemd => "rootless-systemd",
            Self::Wireguard => "wireguard",
        }
    }
}

/// What all machines boot from.
pub struct Template<'a> {
    pub kernel: &'a Path,
    pub initramfs: &'a Path,
    /// Receives each machine's kernel log, and the disk.
    pub log_directory: &'a Path,
    /// How long a machine may run.
    pub timeout: Duration,
}

/// The test results that the VM reported.
#[derive(Debug, Default, PartialEq, Eq)]
struct Report {
    passed: usize,
    failed: Vec<String>,
    /// The number of tests in the final line, or `None` if the VM did not finish.
    done: Option<usize>,
}

impl Report {
    fn read(&mut self, line: &str) {
        match line.split_once(' ') {
            Some(("pass", _)) => self.passed += 1,
            Some(("fail", test)) => self.failed.push(test.to_owned()),
            Some(("done", count)) => self.done = count.parse().ok(),
            _ => {}
        }
    }

    fn evaluate(&self) -> Result<()> {
        let Some(count) = self.done else { bail!("the VM did not report completion") };
        if !self.failed.is_empty() {
            bail!("{} of {count} tests failed: {}", self.failed.len(), self.failed.join(", "));
        }
        if count == 0 {
            bail!("no test ran");
        }
        if self.passed != count {
            bail!("{count} tests were to run, and {} were reported", self.passed);
        }
        Ok(())
    }
}

/// Runs each workload in a machine of its own, as many at once as the host has processors. Fails unless all tests passed.
pub fn run_all(template: &Template, workloads: &[Workload]) -> Result<()> {
    let next_index = AtomicUsize::new(0);
    let run_remaining = || -> Result<()> {
        while let Some(&workload) = workloads.get(next_index.fetch_add(1, Ordering::Relaxed)) {
            run(template, workload).with_context(|| format!("in the machine `{}`", workload.name()))?;
        }
        Ok(())
    };
    let processors = thread::available_parallelism().context("cannot count the processors")?;
    thread::scope(|scope| {
        let threads: Vec<_> = (0..processors.get()).map(|_| scope.spawn(run_remaining)).collect();
        threads.into_iter().try_for_each(|thread| thread.join().map_err(|_| anyhow!("a thread panicked"))?)
    })
}

fn run(template: &Template, workload: Workload) -> Result<()> {
    if !matches!(workload, Workload::BuiltinSystemd | Workload::RootlessSystemd) {
        return boot(template, workload.name(), &[]);
    }
    let disk = template.log_directory.join(format!("{}.disk", workload.name()));
    crate::system::run("mkfs.ext4", &["-q", text(&disk)?, "1G"], template.log_directory)?;
    let drive = format!("file={},format=raw,if=none,id=disk", text(&disk)?);
    let devices = ["-drive", &drive, "-device", "nvme,drive=disk,serial=skiff"];
    if workload == Workload::BuiltinSystemd {
        boot(template, "power-cut", &devices)?;
    }
    boot(template, workload.name(), &devices)
}

/// The root file system may fill half of the memory that is left beside the archive. Beyond that, the kernel drops files.
fn memory_mib(initramfs_bytes: u64) -> u64 {
    (3 * (initramfs_bytes >> 20) + KERNEL_MEMORY_MIB).max(MIN_MEMORY_MIB)
}

/// Boots one machine, and prints its report as it arrives. `devices` are further arguments for qemu.
fn boot(template: &Template, workload: &str, devices: &[&str]) -> Result<()> {
    let console = template.log_directory.join(format!("{workload}.console"));
    let serial = format!("file:{}", text(&console)?);
    let limit = template.timeout.as_secs().to_string();
    let initramfs = fs::metadata(template.initramfs).context("cannot read the size of the initramfs")?;
    let memory = memory_mib(initramfs.len()).to_string();
    // The kernel passes a parameter that it does not know to the first process, as an environment variable.
    let arguments = format!("{KERNEL_ARGUMENTS} workload={workload}");
    #[expect(clippy::disallowed_methods, reason = "a build chore, not a part of the product")]
    let mut machine = Command::new("timeout")
        .args(["--foreground", "--kill-after=10", &limit, "qemu-system-x86_64"])
        // With two emulated processors, Debian 12's qemu sometimes freezes while the guest creates and removes cgroups.
        .args(["-accel", "tcg", "-smp", "1"])
        .args(["-machine", "q35", "-cpu", "max,la57=off", "-m", &memory])
        .args(["-nodefaults", "-no-user-config", "-display", "none", "-nic", "none", "-no-reboot"])
        .args([
            "-kernel",
            text(template.kernel)?,
            "-initrd",
            text(template.initramfs)?,
            "-append",
            &arguments,
        ])
        .args(["-serial", &serial, "-serial", "stdio"])
        .args(devices)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .context("cannot start timeout and qemu-system-x86_64")?;
    let mut report = Report::default();
    let output = machine.stdout.take().context("the machine's report is piped")?;
    for line in BufReader::new(output).split(b'\n') {
        let line = line?;
        let line = String::from_utf8_lossy(&line);
        println!("{}", line.trim_end());
        report.read(line.trim_end());
    }
    let status = machine.wait()?;
    let outcome = match status.code() {
        Some(0) => report.evaluate(),
        Some(124) => report.evaluate().context(format!("stopped after {limit} s")),
        _ => Err(anyhow!("qemu-system-x86_64: {status}")),
    };
    if outcome.is_err() {
        eprintln!("last lines of the kernel log:\n{}", tail(&console)?);
    }
    outcome
}

fn tail(console: &Path) -> Result<String> {
    let log = fs::read(console).with_context(|| format!("cannot read {}", console.display()))?;
    let log = String::from_utf8_lossy(&log);
    let lines: Vec<&str> = log.lines().collect();
    Ok(lines[lines.len().saturating_sub(CONSOLE_LINES)..].join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_report_without_failures_passes() {
        let cases: [(&[&str], &str); 6] = [
            (&["pass host a 1", "pass kube-proxy b 2", "done 2"], "well"),
            (&["pass host a 1"], "the VM did not report completion"),
            (&["done 0"], "no test ran"),
            (&["pass host a 1", "done 2"], "2 tests were to run, and 1 were reported"),
            (&["| done 1", "fail host a 101", "done 1"], "1 of 1 tests failed: host a 101"),
            (&[], "the VM did not report completion"),
        ];
        for (lines, expected) in cases {
            let mut report = Report::default();
            lines.iter().for_each(|line| report.read(line));
            let evaluated = report.evaluate().map_or_else(|error| error.to_string(), |()| "well".to_owned());
            assert_eq!(evaluated, expected, "{lines:?}");
        }
    }
}
