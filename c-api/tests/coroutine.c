// Tests that a client stays within the small stack of a coroutine. Build it without a sanitizer,
// and run it in an empty directory.

#define _GNU_SOURCE
#include <sched.h>
#include <ucontext.h>

#include "common.h"

#define PORT 7390
#define CLIENT_PORT "127.0.0.1:7395"
#define SECRET "the secret of the coroutine's cluster"
// The limit for an unoptimized library, whose frames are several times as large.
#define STACK_BYTES_MAX (32 << 10)
#define PAINT 0x5a

static quorate_queue *queue;

static int echo(void *state, const quorate_context *context, const void *data, size_t size,
                quorate_writer *reply) {
    (void)state, (void)context;
    return quorate_write(reply, data, size);
}

static void make_requests(void) {
    static const char large[100000];
    for (int round = 0; round < 300; round++) {
        OK(await(queue, quorate_propose(queue, large, round % 50 ? 1 : sizeof large, 0)).code);
    }
}

// The coroutine's stack is a part of this thread's, as in the example of makecontext(3).
static size_t stack_bytes_used(void) {
    char stack[256 << 10];
    ucontext_t caller, coroutine;
    memset(stack, PAINT, sizeof stack);
    REQUIRE(getcontext(&coroutine) == 0);
    coroutine.uc_stack.ss_sp = stack;
    coroutine.uc_stack.ss_size = sizeof stack;
    coroutine.uc_link = &caller;
    makecontext(&coroutine, make_requests, 0);
    REQUIRE(swapcontext(&caller, &coroutine) == 0);

    size_t unused = 0;
    while (stack[unused] == PAINT) unused++;
    return sizeof stack - unused;
}

int main(void) {
    static uint64_t state;
    quorate_machine machine = {.size = sizeof machine, .state = &state, .apply = echo,
                               .query = echo, .save = save, .restore = restore};
    quorate_options *options = local_options(1, 1, PORT);
    quorate_replica *replica;
    OK(quorate_options_set(options, "remote.listen", CLIENT_PORT));
    FILE *file = fopen("client.secret", "w");
    REQUIRE(file && fputs(SECRET, file) >= 0 && fclose(file) == 0);
    OK(quorate_options_set(options, "remote.secret_file", "client.secret"));
    OK(quorate_options_set(options, "transport", "shm:device"));
    OK(quorate_start(options, &machine, &replica));
    OK(quorate_queue_new(replica, &queue));
    OK(await(queue, quorate_init(queue, 0)).code);

    const char *transports[] = {"tcp", "shm:device"}, *names[] = {"tcp", "shm"};
    for (int index = 0; index < 2; index++) {
        quorate_client_options *client_options;
        quorate_client *client;
        OK(quorate_client_options_new(CLIENT_PORT, &client_options));
        OK(quorate_client_options_set(client_options, "secret", SECRET));
        OK(quorate_client_options_set(client_options, "transport", transports[index]));
        OK(quorate_connect(client_options, &client));
        OK(quorate_client_queue_new(client, &queue));
        while (strcmp(quorate_client_transport(client), names[index]) != 0) sched_yield();

        size_t used = stack_bytes_used();
        printf("%s: %zu bytes of stack\n", transports[index], used);
        REQUIRE(used <= STACK_BYTES_MAX);
    }
}
