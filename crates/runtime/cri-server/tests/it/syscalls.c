/* Prints the error numbers of system calls that seccomp profiles and capabilities decide. Those that would change
 * something have invalid arguments, so each shows only whether it was let through. */
#define _GNU_SOURCE
#include <errno.h>
#include <sched.h>
#include <stdio.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

static void show(const char *name, long result) { printf("syscall %s %d\n", name, result < 0 ? errno : 0); }

#define INVALID(name) show(#name, syscall(SYS_##name, -1L, -1L, -1L, -1L, -1L, -1L))

int main(void) {
    INVALID(acct); INVALID(add_key); INVALID(bpf); INVALID(chroot); INVALID(clock_settime); INVALID(clone3);
    INVALID(fanotify_init); INVALID(fchmodat); INVALID(finit_module); INVALID(fsopen); INVALID(get_mempolicy);
    INVALID(io_uring_setup); INVALID(kcmp); INVALID(keyctl); INVALID(mount); INVALID(open_by_handle_at);
    INVALID(perf_event_open); INVALID(pidfd_getfd); INVALID(pivot_root); INVALID(ptrace); INVALID(sethostname);
    INVALID(setns); INVALID(syslog); INVALID(umount2); INVALID(unshare); INVALID(userfaultfd);
    show("clone-plain", syscall(SYS_clone, CLONE_THREAD, 0, 0, 0, 0));
    show("clone-namespace", syscall(SYS_clone, CLONE_THREAD | CLONE_NEWUSER, 0, 0, 0, 0));
    show("socket-raw", socket(AF_INET, SOCK_RAW, 1));
    show("socket-ping", socket(AF_INET, SOCK_DGRAM, 1));
    show("socket-vsock", socket(AF_VSOCK, -1, 0));
    show("personality", syscall(SYS_personality, 0x0040000));
    show("ioctl-fssetxattr", syscall(SYS_ioctl, -1, 0x401c5820L, 0));
    show("ioctl-setflags", syscall(SYS_ioctl, -1, 0x40086602L, 0));
    show("ioctl-setflags-wide", syscall(SYS_ioctl, -1, 0x140086602L, 0));
    show("ioctl-getflags", syscall(SYS_ioctl, -1, 0x80086601L, 0));
    show("future", syscall(1000));
    return 0;
}
