/* For LD_PRELOAD: nothing is in the page cache, and a read that returns MARK waits while the file GATE exists. */
#define _GNU_SOURCE
#include <errno.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

#define MARK "COLD VALUE"

ssize_t preadv64v2(int file, const struct iovec *parts, int count, off64_t offset, int flags) {
    errno = EAGAIN;
    return -1;
}

ssize_t preadv2(int file, const struct iovec *parts, int count, off_t offset, int flags) {
    return preadv64v2(file, parts, count, offset, flags);
}

ssize_t pread64(int file, void *buffer, size_t bytes, off64_t offset) {
    ssize_t done = syscall(SYS_pread64, file, buffer, bytes, offset);
    while (done > 0 && memmem(buffer, done, MARK, strlen(MARK)) && access(GATE, F_OK) == 0) {
        usleep(10000);
    }
    return done;
}
