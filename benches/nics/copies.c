/* Preloaded into a replica: counts the bytes of memcpy and memmove in the file COPIES. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdlib.h>
#include <sys/mman.h>

void *__memmove_chk(void *to, const void *from, size_t length, size_t room);

static unsigned long *copied;

__attribute__((constructor)) static void open_counter(void) {
    int file = open(getenv("COPIES"), O_RDWR);
    void *mapped = mmap(0, 8, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    copied = mapped == MAP_FAILED ? 0 : mapped;
}

/* The checked variant is the C library's own routine under a name that this file does not take. */
void *memmove(void *to, const void *from, size_t length) {
    if (copied) __atomic_fetch_add(copied, length, __ATOMIC_RELAXED);
    return __memmove_chk(to, from, length, length);
}

void *memcpy(void *to, const void *from, size_t length) { return memmove(to, from, length); }
