/* Runs a program under a filter that kills it for any other system call than ALLOWED, as systemd's does. With OTHERWISE, such
 * calls have that result instead. */

#include <linux/filter.h>
#include <linux/seccomp.h>
#include <stddef.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

#define ALLOW(number) BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, number, 0, 1), BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),

#ifndef OTHERWISE
#define OTHERWISE SECCOMP_RET_KILL_PROCESS
#endif

int main(int count, char **arguments) {
    struct sock_filter filter[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
#include ALLOWED
        BPF_STMT(BPF_RET | BPF_K, OTHERWISE),
    };
    struct sock_fprog program = {sizeof filter / sizeof *filter, filter};
    if (count < 2 || prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) || prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &program))
        return 126;
    execvp(arguments[1], arguments + 1);
    return 127;
}
