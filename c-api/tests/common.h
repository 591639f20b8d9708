// A counter and some helpers, for the tests.

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include <quorate.h>

#define REQUIRE(condition) require(condition, #condition, __LINE__)
#define OK(call) REQUIRE((call) == QUORATE_OK)

static inline void require(int holds, const char *text, int line) {
    if (holds) return;
    fprintf(stderr, "error: line %d: %s (last error: %s)\n", line, text, quorate_last_error());
    _Exit(1);
}

static inline int save(void *state, quorate_writer *out, uint32_t version) {
    (void)version;
    return quorate_write(out, state, sizeof(uint64_t));
}

static inline int restore(void *state, quorate_reader *input, uint32_t version) {
    (void)version;
    char bytes[9];
    size_t count;
    OK(quorate_read(input, bytes, sizeof bytes, &count));
    REQUIRE(count == 8);
    memcpy(state, bytes, count);
    return 0;
}

// Options for a log in memory, with members 1 to `members` on the ports after `port`.
static inline quorate_options *local_options(int id, int members, int port) {
    quorate_options *options;
    OK(quorate_options_new(id, &options));
    OK(quorate_options_set(options, "storage_backend", "memory"));
    for (int member = 1; member <= members; member++) {
        char address[32];
        snprintf(address, sizeof address, "127.0.0.1:%d", port + member);
        OK(quorate_options_add_member(options, member, address));
    }
    return options;
}

// Waits for the request that has just returned `submitted`.
static inline quorate_completion await(quorate_queue *queue, quorate_code submitted) {
    quorate_completion done;
    size_t count;
    OK(submitted);
    OK(quorate_poll(queue, &done, 1, -1, &count));
    return done;
}
