/* Preloaded into a replica to limit its total file writes to BYTES_PER_US, like a slow disk. */
#define _GNU_SOURCE
#include <pthread.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static pthread_mutex_t queue = PTHREAD_MUTEX_INITIALIZER;
static long long idle_at_us;

/* Waits until the simulated disk has written all earlier bytes and these bytes too. */
static ssize_t occupy(ssize_t bytes) {
    if (bytes <= 0) return bytes;
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    long long now_us = now.tv_sec * 1000000LL + now.tv_nsec / 1000;

    pthread_mutex_lock(&queue);
    idle_at_us = (idle_at_us > now_us ? idle_at_us : now_us) + bytes / BYTES_PER_US;
    long long wait_us = idle_at_us - now_us;
    pthread_mutex_unlock(&queue);
    usleep(wait_us);
    return bytes;
}

ssize_t pwrite64(int file, const void *from, size_t bytes, off64_t at) {
    return occupy(syscall(SYS_pwrite64, file, from, bytes, at));
}
