"""Runs a command of Skiff, and writes down which functions it and its descendants run in each phase. For x86-64.

It runs a copy of the binary that has a breakpoint on every function. A process that hits one gets that byte back until the
next phase. SIGUSR1 starts the next phase; after the last one, the result is written and the processes are killed.
"""

import argparse
import contextlib
import ctypes
import os
import signal
import struct
import subprocess
from collections import defaultdict
from dataclasses import dataclass, field
from pathlib import Path

# As they happen, and as they are linked.
PHASES = ["start", "idle", "pods"]
LINK_ORDER = ["idle", "pods", "start"]
# A machine that is only a server, or only an agent, maps two adjacent groups of each phase.
ROLE_ORDER = ["server", "server and node", "node"]

BREAKPOINT = b"\xcc"
PEEKUSER, POKEUSER, CONT, SEIZE = 3, 6, 7, 0x4206
# Follow fork, vfork and clone, report exec, and kill all at the exit.
OPTIONS = 0x2 | 0x4 | 0x8 | 0x10 | 0x100000
EVENT_EXEC = 4
RIP_OFFSET = 16 * 8
ALL_CHILDREN = 0x40000000
PT_LOAD, PF_X, AT_ENTRY = 1, 1, 9

libc = ctypes.CDLL(None, use_errno=True)
libc.ptrace.restype = ctypes.c_long
libc.ptrace.argtypes = [ctypes.c_long] * 4


def ptrace(request: int, thread: int, address: int = 0, data: int = 0) -> int:
    ctypes.set_errno(0)
    result: int = libc.ptrace(request, thread, address, data)
    if error := ctypes.get_errno():
        raise OSError(error, os.strerror(error))
    return result


def read_functions(binary: Path) -> dict[int, list[str]]:
    """Identical functions share an address."""
    functions = defaultdict(list)
    for line in subprocess.check_output(["readelf", "--syms", "--wide", binary], text=True).splitlines():
        match line.split():
            case [_, address, _, "FUNC", _, _, section, name] if section != "UND":
                functions[int(address, 16)].append(name)
    return dict(functions)


def code_shift(image: bytes) -> int:
    """A function's address minus its offset in the file."""
    (table,), (size, count) = struct.unpack_from("<Q", image, 32), struct.unpack_from("<HH", image, 54)
    for index in range(count):
        kind, flags, offset, address = struct.unpack_from("<IIQQ", image, table + index * size)
        if kind == PT_LOAD and flags & PF_X:
            return int(address - offset)
    raise SystemExit("the binary has no code")


@dataclass
class Process:
    id: int
    base: int
    role: str
    restored: set[int] = field(default_factory=set)

    def write(self, address: int, byte: bytes) -> None:
        with open(f"/proc/{self.id}/mem", "r+b", buffering=0) as memory:
            os.pwrite(memory.fileno(), byte, self.base + address)


class Tracer:
    def __init__(self, binary: Path, copy: Path) -> None:
        self.copy = copy
        self.image = binary.read_bytes()
        self.shift = code_shift(self.image)
        self.functions = read_functions(binary)
        self.phase = 0
        self.processes: dict[int, Process] = {}
        self.process_of_thread: dict[int, int] = {}
        # The roles that have run each function, by phase.
        self.runs: dict[str, dict[int, set[str]]] = {phase: defaultdict(set) for phase in PHASES}

        patched = bytearray(self.image)
        for address in self.functions:
            patched[address - self.shift] = BREAKPOINT[0]
        copy.write_bytes(patched)
        copy.chmod(0o755)

    def start(self, arguments: list[str]) -> None:
        # The shell waits for a line, so that the binary is traced from its first instruction.
        shell = subprocess.Popen(["sh", "-c", 'read -r _ && exec "$@"', "sh", self.copy, *arguments], stdin=subprocess.PIPE)
        ptrace(SEIZE, shell.pid, 0, OPTIONS)
        assert shell.stdin
        shell.stdin.write(b"\n")
        shell.stdin.close()
        self.shell = shell

    def find_process(self, thread: int) -> Process | None:
        """None for another program."""
        if thread not in self.process_of_thread:
            status = Path(f"/proc/{thread}/status").read_text()
            self.process_of_thread[thread] = int(status.partition("Tgid:")[2].split()[0])
        leader = self.process_of_thread[thread]

        if leader not in self.processes and self.copy.samefile(f"/proc/{thread}/exe"):
            auxiliary = dict(struct.iter_unpack("<QQ", Path(f"/proc/{thread}/auxv").read_bytes()))
            (entry,) = struct.unpack_from("<Q", self.image, 24)
            command = Path(f"/proc/{thread}/cmdline").read_bytes().split(b"\0")[1]
            role = "server" if command == b"server" else "node"
            self.processes[leader] = Process(leader, auxiliary[AT_ENTRY] - entry, role)
        return self.processes.get(leader)

    def take_breakpoint(self, thread: int) -> bool:
        """Whether the thread has stopped at one of ours. If so, it can go on."""
        process = self.find_process(thread)
        position = ptrace(PEEKUSER, thread, RIP_OFFSET) - 1
        if not process or (address := position - process.base) not in self.functions:
            return False

        self.runs[PHASES[self.phase]][address].add(process.role)
        process.write(address, bytes([self.image[address - self.shift]]))
        process.restored.add(address)
        ptrace(POKEUSER, thread, RIP_OFFSET, position)
        return True

    def handle(self, thread: int, status: int) -> None:
        event = status >> 16
        if not os.WIFSTOPPED(status) or event == EVENT_EXEC:
            self.processes.pop(thread, None)
            self.process_of_thread.pop(thread, None)
        if not os.WIFSTOPPED(status):
            return

        stop = os.WSTOPSIG(status)
        is_ours = event or (stop == signal.SIGTRAP and self.take_breakpoint(thread))
        ptrace(CONT, thread, 0, 0 if is_ours else stop)

    def set_breakpoints_again(self) -> None:
        for process in self.processes.values():
            with contextlib.suppress(ProcessLookupError, FileNotFoundError):
                while process.restored:
                    process.write(process.restored.pop(), BREAKPOINT)

    def run(self) -> None:
        requests: list[int] = []
        signal.signal(signal.SIGUSR1, lambda number, _: requests.append(number))
        while len(requests) < len(PHASES):
            if len(requests) != self.phase:
                self.phase = len(requests)
                self.set_breakpoints_again()

            thread, status = os.waitpid(-1, ALL_CHILDREN)
            # A stopped thread can be killed.
            with contextlib.suppress(ProcessLookupError, FileNotFoundError):
                self.handle(thread, status)

    def report(self) -> str:
        lines = []
        for phase in LINK_ORDER:
            for role in ROLE_ORDER:
                addresses = [address for address, roles in self.runs[phase].items() if roles == set(role.split(" and "))]
                lines += [f"{phase}: {role}\t{name}\n" for address in addresses for name in self.functions[address]]
        return "".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path, help="a position-independent build with its symbols")
    parser.add_argument("directory", type=Path, help="for the copy, and the result `trace`")
    parser.add_argument("arguments", nargs=argparse.REMAINDER)
    flags = parser.parse_args()

    tracer = Tracer(flags.binary, flags.directory / "skiff")
    tracer.start(flags.arguments)
    tracer.run()
    (flags.directory / "trace").write_text(tracer.report())


if __name__ == "__main__":
    main()
