/* For LD_PRELOAD: a read fails with EIO if it touches a block of 4 KiB that starts with MARK. */
#define _GNU_SOURCE
#include <errno.h>
#include <stdint.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

#define MARK "UNREADABLE BLOCK"
#define BLOCK 4096

/* Otherwise the page cache would serve the block. */
ssize_t preadv64v2(int file, const struct iovec *parts, int count, off64_t offset, int flags) {
    errno = EAGAIN;
    return -1;
}

ssize_t preadv2(int file, const struct iovec *parts, int count, off_t offset, int flags) {
    return preadv64v2(file, parts, count, offset, flags);
}

ssize_t pread64(int file, void *buffer, size_t bytes, off64_t offset) {
    ssize_t done = syscall(SYS_pread64, file, buffer, bytes, offset);
    for (off64_t at = offset - offset % BLOCK; done > 0 && at < offset + done; at += BLOCK) {
        /* Direct I/O needs an aligned buffer. */
        char space[2 * BLOCK], *block = space + -(uintptr_t)space % BLOCK;
        if (syscall(SYS_pread64, file, block, BLOCK, at) == BLOCK && !memcmp(block, MARK, strlen(MARK))) {
            errno = EIO;
            return -1;
        }
    }
    return done;
}
