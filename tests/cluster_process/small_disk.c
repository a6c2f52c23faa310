/* Preloaded into a node: makes the directory SMALL_DISK behave like a file system of SMALL_DISK_BYTES. It needs no root.
 *
 * A write to a file fails with ENOSPC if the directory would become larger, and statfs reports the same sizes. The node
 * calls statfs without the C library, so a seccomp filter turns that call into a signal.
 */
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <signal.h>
#include <stddef.h>
#include <stdlib.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/statfs.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <ucontext.h>
#include <unistd.h>

#define BLOCK 4096
#define INODES_MAX 4096

#if defined(__x86_64__)
#define SECOND_ARGUMENT(context) (context)->uc_mcontext.gregs[REG_RSI]
#define RESULT(context) (context)->uc_mcontext.gregs[REG_RAX]
#else
#define SECOND_ARGUMENT(context) (context)->uc_mcontext.regs[1]
#define RESULT(context) (context)->uc_mcontext.regs[0]
#endif

static const char *root;
static long blocks;

/* Adds an inode to a hash set, and returns whether it is new. */
static int is_new(ino_t *seen, ino_t inode) {
    for (size_t tries = 0; tries < INODES_MAX; tries++) {
        ino_t *slot = &seen[(inode + tries) % INODES_MAX];
        if (*slot == inode) return 0;
        if (*slot != 0) continue;
        *slot = inode;
        return 1;
    }
    abort();
}

/* A file with several names counts once. Its link count may change during the walk. */
static long used_blocks(int parent, const char *name, ino_t *seen) {
    int fd = openat(parent, name, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
    if (fd < 0) return 0;
    DIR *directory = fdopendir(fd);
    long used = 0;
    struct stat status;
    for (struct dirent *entry; (entry = readdir(directory)) != NULL;) {
        if (entry->d_name[0] == '.' || fstatat(fd, entry->d_name, &status, 0) != 0 || status.st_nlink == 0) continue;
        if (S_ISDIR(status.st_mode))
            used += used_blocks(fd, entry->d_name, seen);
        else if (is_new(seen, status.st_ino))
            used += (status.st_size + BLOCK - 1) / BLOCK;
    }
    closedir(directory);
    return used;
}

static long free_blocks(void) {
    int before = errno;
    ino_t seen[INODES_MAX] = {0};
    long used = used_blocks(AT_FDCWD, root, seen);
    errno = before;
    return used < blocks ? blocks - used : 0;
}

static void on_statfs(int signal, siginfo_t *info, void *data) {
    ucontext_t *context = data;
    long left = free_blocks();
    *(struct statfs *)SECOND_ARGUMENT(context) =
        (struct statfs){.f_bsize = BLOCK, .f_frsize = BLOCK, .f_blocks = blocks, .f_bfree = left, .f_bavail = left};
    RESULT(context) = 0;
}

__attribute__((constructor)) static void begin(void) {
    root = getenv("SMALL_DISK");
    blocks = atol(getenv("SMALL_DISK_BYTES")) / BLOCK;
    struct sock_filter filter[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_statfs, 0, 1),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_TRAP),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
    };
    struct sock_fprog program = {sizeof filter / sizeof *filter, filter};
    struct sigaction action = {.sa_sigaction = on_statfs, .sa_flags = SA_SIGINFO};
    if (sigaction(SIGSYS, &action, NULL) != 0 || prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) != 0 ||
        prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &program) != 0)
        abort();
}

/* Apart from standard error, all files that a node writes are in its directory. An offset of -1 appends. */
static int is_full(int fd, size_t length, off_t offset) {
    struct stat status;
    if (fd <= STDERR_FILENO || fstat(fd, &status) != 0 || !S_ISREG(status.st_mode)) return 0;
    long growth = (long)length + (offset < 0 ? 0 : offset - status.st_size);
    if (growth <= 0 || growth <= free_blocks() * BLOCK) return 0;
    errno = ENOSPC;
    return 1;
}

ssize_t write(int fd, const void *bytes, size_t length) {
    return is_full(fd, length, -1) ? -1 : syscall(SYS_write, fd, bytes, length);
}

ssize_t pwrite64(int fd, const void *bytes, size_t length, off64_t offset) {
    return is_full(fd, length, offset) ? -1 : syscall(SYS_pwrite64, fd, bytes, length, offset);
}

ssize_t writev(int fd, const struct iovec *pieces, int count) {
    size_t length = 0;
    for (int at = 0; at < count; at++) length += pieces[at].iov_len;
    return is_full(fd, length, -1) ? -1 : syscall(SYS_writev, fd, pieces, count);
}
