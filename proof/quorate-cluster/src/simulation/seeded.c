/* Loaded into the process of each simulated sequence with LD_PRELOAD. Libraries take random numbers and the time from the system,
 * past the simulated site: hash maps, tokio's `select!`, TLS, the date of an HTTP response. Here, QUORATE_SEED decides the
 * numbers, and the clocks stand still. */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <sys/types.h>
#include <time.h>

/* 2030-01-01. */
enum { SECONDS = 1893456000 };

static uint64_t state;

__attribute__((constructor)) static void begin(void) {
    const char *seed = getenv("QUORATE_SEED");
    state = seed ? strtoull(seed, 0, 10) : 0;
}

/* SplitMix64, by Steele, Lea and Flood. */
ssize_t getrandom(void *buffer, size_t count, unsigned flags) {
    for (size_t at = 0; at < count; at++) {
        uint64_t mixed = state += 0x9e3779b97f4a7c15;
        mixed = (mixed ^ mixed >> 30) * 0xbf58476d1ce4e5b9;
        mixed = (mixed ^ mixed >> 27) * 0x94d049bb133111eb;
        ((uint8_t *)buffer)[at] = mixed ^ mixed >> 31;
    }
    return count;
}

/* Some libraries do not call the function of that name. */
long syscall(long number, ...) {
    static long (*real)(long, ...);
    long with[6];
    va_list rest;
    va_start(rest, number);
    for (int at = 0; at < 6; at++) with[at] = va_arg(rest, long);
    va_end(rest);
    if (number == SYS_getrandom) return getrandom((void *)with[0], with[1], 0);
    if (!real) real = dlsym(RTLD_NEXT, "syscall");
    return real(number, with[0], with[1], with[2], with[3], with[4], with[5]);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    *time = (struct timespec){SECONDS, 0};
    return 0;
}
