/* Preloaded into a process, this shifts its clocks by the offsets in the file that YEARS_CLOCK names. clock.py writes
 * that file. Nothing here allocates, because the allocator reads the clock. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

struct offsets {
    int64_t uptime_s;
    int64_t count;
    struct { int64_t real_ns, offset_s; } jumps[];
};

static const volatile struct offsets *offsets;
static int shifts_uptime;
static int (*real_clock_gettime)(clockid_t, struct timespec *);
static long (*real_syscall)(long, ...);

__attribute__((constructor)) static void load(void) {
    real_clock_gettime = dlsym(RTLD_NEXT, "clock_gettime");
    real_syscall = dlsym(RTLD_NEXT, "syscall");
    shifts_uptime = getenv("YEARS_UPTIME") != NULL;
    int file = open(getenv("YEARS_CLOCK"), O_RDONLY | O_CLOEXEC);
    offsets = mmap(NULL, lseek(file, 0, SEEK_END), PROT_READ, MAP_SHARED, file, 0);
    if (offsets == MAP_FAILED) abort();
    close(file);
}

static int64_t jump_count(void) { return __atomic_load_n(&offsets->count, __ATOMIC_ACQUIRE); }

int clock_gettime(clockid_t id, struct timespec *now) {
    if (!offsets) load();
    int result = real_clock_gettime(id, now);
    if (result == 0 && id == CLOCK_REALTIME) now->tv_sec += offsets->jumps[jump_count() - 1].offset_s;
    if (result == 0 && id == CLOCK_MONOTONIC && shifts_uptime) now->tv_sec += offsets->uptime_s;
    return result;
}

time_t time(time_t *seconds) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    if (seconds) *seconds = now.tv_sec;
    return now.tv_sec;
}

/* The kernel stamps files with the real time. Without the offset of that moment, a new file would look years old. */
static void shift_stamp(struct statx_timestamp *stamp) {
    struct timespec now;
    real_clock_gettime(CLOCK_REALTIME, &now);
    /* A stamp in the future was set from the shifted clock. */
    if (stamp->tv_sec > now.tv_sec) return;
    for (int64_t index = jump_count() - 1; index >= 0; index--) {
        if (offsets->jumps[index].real_ns <= stamp->tv_sec * 1000000000 + stamp->tv_nsec) {
            stamp->tv_sec += offsets->jumps[index].offset_s;
            return;
        }
    }
}

int statx(int dir, const char *path, int flags, unsigned mask, struct statx *status) {
    int result = syscall(SYS_statx, dir, path, flags, mask, status);
    if (result == 0) shift_stamp(&status->stx_mtime);
    return result;
}

/* Rust's timed waits give the kernel a deadline on the monotonic clock, which must be the real one. */
long syscall(long number, ...) {
    if (!offsets) load();
    long args[6];
    va_list list;
    va_start(list, number);
    for (int index = 0; index < 6; index++) args[index] = va_arg(list, long);
    va_end(list);
    struct timespec deadline;
    if (shifts_uptime && number == SYS_futex && (int)args[1] == FUTEX_WAIT_BITSET_PRIVATE && args[3]) {
        deadline = *(struct timespec *)args[3];
        deadline.tv_sec = deadline.tv_sec > offsets->uptime_s ? deadline.tv_sec - offsets->uptime_s : 0;
        args[3] = (long)&deadline;
    }
    return real_syscall(number, args[0], args[1], args[2], args[3], args[4], args[5]);
}
