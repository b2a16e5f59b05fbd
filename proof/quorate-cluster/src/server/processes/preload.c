/* Loaded into each node with LD_PRELOAD: the faults of its machine that no signal and no file can cause.
 *
 * QUORATE_CLUSTER_SWITCHES names a file that the checker changes while the node runs (`faults.rs`).
 * QUORATE_CLUSTER_SOURCE is the address from which the node connects (`proxy.rs`).
 * QUORATE_CLUSTER_JOURNAL names a file for what a power failure would undo (`journal.rs`). */

#define _GNU_SOURCE
#include <arpa/inet.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <libgen.h>
#include <limits.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

/* The function of the C library that has this name. */
#define REAL(name) ({ static void *real; if (!real) real = dlsym(RTLD_NEXT, #name); (__typeof__(&name))real; })

enum { CREATED = 1, WRITTEN, SYNCED };

struct switches { uint16_t hangs, sync_ms, lacks_descriptors, days_ahead; };
/* `bytes` bytes follow: the name of what was created, or what was overwritten. */
struct record { uint64_t kind, inode, first, second, bytes; };

static const struct switches NONE;
static const volatile struct switches *switches = &NONE;
static int journal = -1;
static struct sockaddr_in source = {.sin_family = AF_INET};

__attribute__((constructor)) static void begin(void) {
    const char *path = getenv("QUORATE_CLUSTER_SWITCHES");
    int file = path ? REAL(open64)(path, O_RDONLY | O_CLOEXEC) : -1;
    void *mapped = file < 0 ? MAP_FAILED : mmap(0, sizeof NONE, PROT_READ, MAP_SHARED, file, 0);
    if (mapped != MAP_FAILED) switches = mapped;
    path = getenv("QUORATE_CLUSTER_JOURNAL");
    if (path) journal = REAL(open64)(path, O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0600);
    const char *address = getenv("QUORATE_CLUSTER_SOURCE");
    if (address) source.sin_addr.s_addr = inet_addr(address);
}

/* The calendar. */

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = REAL(clock_gettime)(clock, time);
    if (result == 0 && clock == CLOCK_REALTIME) time->tv_sec += switches->days_ahead * 86400L;
    return result;
}

/* Links. */

/* The source address tells the proxy which machine connects. */
int connect(int socket, const struct sockaddr *target, socklen_t bytes) {
    if (target->sa_family == AF_INET) {
        /* Let `connect` choose the port. Otherwise each connection would reserve its port for all targets, until a minute after its end. */
        setsockopt(socket, IPPROTO_IP, IP_BIND_ADDRESS_NO_PORT, &(int){1}, sizeof(int));
        if (bind(socket, &source, sizeof source)) return -1;
    }
    return REAL(connect)(socket, target, bytes);
}

/* Disks. */

static void note(struct record record, const void *bytes) {
    struct iovec parts[] = {{&record, sizeof record}, {(void *)bytes, record.bytes}};
    /* One call, so that the records of several threads do not mix. */
    if (REAL(writev)(journal, parts, 2) < 0) abort();
}

static void note_creation(const char *path, int file) {
    char folder[PATH_MAX], name[PATH_MAX];
    struct stat created, parent;
    snprintf(folder, sizeof folder, "%s", path);
    snprintf(name, sizeof name, "%s", path);
    if ((file < 0 ? stat(path, &created) : fstat(file, &created)) || stat(dirname(folder), &parent)) return;
    const char *base = basename(name);
    note((struct record){CREATED, created.st_ino, parent.st_ino, 0, strlen(base)}, base);
}

/* Keeps the length of a file, and the bytes that a write will replace. A negative offset is the file's position. */
static void note_write(int file, off64_t offset, size_t count) {
    struct stat found;
    if (journal < 0 || file <= STDERR_FILENO || fstat(file, &found) || !S_ISREG(found.st_mode)) return;
    if (offset < 0) offset = fcntl(file, F_GETFL) & O_APPEND ? found.st_size : lseek64(file, 0, SEEK_CUR);
    ssize_t kept = 0;
    char *old = offset < found.st_size ? malloc(count) : 0;
    if (old) {
        /* The file may be open only for writing. */
        char path[32];
        snprintf(path, sizeof path, "/proc/self/fd/%d", file);
        int readable = REAL(open64)(path, O_RDONLY | O_CLOEXEC);
        kept = pread64(readable, old, count, offset);
        close(readable);
    }
    note((struct record){WRITTEN, found.st_ino, found.st_size, offset, kept < 0 ? 0 : kept}, old);
    free(old);
}

/* A sync covers what was noted before it began. */
static int sync_with(int (*real)(int), int file) {
    struct stat found;
    off64_t covered = journal < 0 || fstat(journal, &found) ? 0 : found.st_size;
    while (switches->hangs) usleep(10000);
    if (switches->sync_ms) usleep(switches->sync_ms * 1000);
    int result = real(file);
    if (result == 0 && journal >= 0 && fstat(file, &found) == 0)
        note((struct record){SYNCED, found.st_ino, covered, 0, 0}, 0);
    return result;
}

int fsync(int file) { return sync_with(REAL(fsync), file); }

int fdatasync(int file) { return sync_with(REAL(fdatasync), file); }

int open64(const char *path, int flags, ...) {
    int is_nameless = (flags & O_TMPFILE) == O_TMPFILE;
    va_list rest;
    va_start(rest, flags);
    mode_t mode = flags & O_CREAT || is_nameless ? va_arg(rest, mode_t) : 0;
    va_end(rest);
    if (switches->lacks_descriptors) return errno = EMFILE, -1;
    int is_new = journal >= 0 && (is_nameless || (flags & O_CREAT && access(path, F_OK)));
    int file = REAL(open64)(path, flags, mode);
    if (file >= 0 && is_new) note_creation(path, file);
    return file;
}

int mkdir(const char *path, mode_t mode) {
    int result = REAL(mkdir)(path, mode);
    if (result == 0 && journal >= 0) note_creation(path, -1);
    return result;
}

ssize_t write(int file, const void *bytes, size_t count) {
    note_write(file, -1, count);
    return REAL(write)(file, bytes, count);
}

ssize_t writev(int file, const struct iovec *parts, int count) {
    size_t bytes = 0;
    for (int at = 0; at < count; at++) bytes += parts[at].iov_len;
    note_write(file, -1, bytes);
    return REAL(writev)(file, parts, count);
}

ssize_t pwrite64(int file, const void *bytes, size_t count, off64_t offset) {
    note_write(file, offset, count);
    return REAL(pwrite64)(file, bytes, count, offset);
}
