// Preloaded by `.ci/instructions` to stop a process's clocks, so that no timer adds to a count.
//
// The file $STOPPED_CLOCKS holds two 64-bit integers: the nanoseconds at which CLOCK_REALTIME and
// CLOCK_MONOTONIC stand still. While they are 0, the clocks run.
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

enum { NANOS_PER_SECOND = 1000000000, HOUR_SECONDS = 3600 };

static volatile const int64_t *stopped_at;

__attribute__((constructor)) static void map_file(void) {
    int file = open(getenv("STOPPED_CLOCKS"), O_RDONLY);
    stopped_at = mmap(NULL, 2 * sizeof *stopped_at, PROT_READ, MAP_SHARED, file, 0);
    if (stopped_at == MAP_FAILED) abort();
    close(file);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    int is_stoppable = clock == CLOCK_REALTIME || clock == CLOCK_MONOTONIC;
    int64_t nanos = is_stoppable && stopped_at ? stopped_at[clock] : 0;
    if (nanos != 0) {
        time->tv_sec = nanos / NANOS_PER_SECOND;
        time->tv_nsec = nanos % NANOS_PER_SECOND;
    } else if (syscall(SYS_clock_gettime, clock, time) != 0) {
        return -1;
    }
    // The kernel's clock keeps running, so without this offset every wait with an absolute timeout
    // would return immediately.
    if (clock == CLOCK_MONOTONIC) time->tv_sec += HOUR_SECONDS;
    return 0;
}
