/* Preloaded into a node: reads of the byte at BAD_OFFSET in the file BAD_INODE fail with EIO.
 *
 * With BAD_AFTER, all reads of that file fail, but only once the file BAD_AFTER exists.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static unsigned long long inode;
static long long bad;
static const char *after;

__attribute__((constructor)) static void begin(void) {
    inode = strtoull(getenv("BAD_INODE"), NULL, 10);
    after = getenv("BAD_AFTER");
    bad = after == NULL ? atoll(getenv("BAD_OFFSET")) : 0;
}

/* An offset of -1 is the file's position. */
static int fails(int fd, size_t length, off64_t offset) {
    struct stat status;
    if (fstat(fd, &status) != 0 || !S_ISREG(status.st_mode) || status.st_ino != inode) return 0;
    if (offset < 0) offset = lseek(fd, 0, SEEK_CUR);
    if (after == NULL ? offset > bad || length <= (size_t)(bad - offset) : access(after, F_OK) != 0) return 0;
    errno = EIO;
    return 1;
}

ssize_t read(int fd, void *bytes, size_t length) {
    return fails(fd, length, -1) ? -1 : syscall(SYS_read, fd, bytes, length);
}

ssize_t pread64(int fd, void *bytes, size_t length, off64_t offset) {
    return fails(fd, length, offset) ? -1 : syscall(SYS_pread64, fd, bytes, length, offset);
}

ssize_t copy_file_range(int from, off64_t *from_offset, int to, off64_t *to_offset, size_t length, unsigned flags) {
    if (fails(from, length, from_offset == NULL ? -1 : *from_offset)) return -1;
    return syscall(SYS_copy_file_range, from, from_offset, to, to_offset, length, flags);
}
