// The echo service of src/ through the C API: one replica with a `memory` log, or one remote
// client. rig.py starts it, and describes its arguments and its input.

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include <quorate.h>

#include "clock.h"

#define TOPIC "echo"
#define EMIT 'e'
#define POLL_MAX 1024

static void fail(const char *message) {
    fprintf(stderr, "error: %s\n", message);
    _Exit(1);
}

static void check(quorate_code code) {
    if (code != QUORATE_OK) fail(quorate_last_error());
}

static int query(void *state, const quorate_context *context, const void *request, size_t size,
                 quorate_writer *reply) {
    return quorate_write(reply, request, size);
}

static int apply(void *state, const quorate_context *context, const void *command, size_t size,
                 quorate_writer *reply) {
    if (size > 0 && *(const char *)command == EMIT) {
        return quorate_emit(context, TOPIC, command, size);
    }
    return quorate_write(reply, command, size);
}

static int save(void *state, quorate_writer *out, uint32_t version) { return 0; }

static int restore(void *state, quorate_reader *input, uint32_t version) { return 0; }

// Waits for the queue's only request, and returns its value.
static uint64_t finish(const quorate_queue *queue) {
    quorate_completion completion;
    size_t count;
    check(quorate_poll(queue, &completion, 1, -1, &count));
    if (completion.code != QUORATE_OK) fail(completion.error);
    return completion.value;
}

struct endpoint {
    // NULL in a remote client.
    quorate_replica *replica;
    quorate_queue *queue;
    // Belongs to a client, because only clients open sessions.
    quorate_queue *client_queue;
};

// `arguments` are ID STORAGE DIRECTORY CLIENT_ADDRESS MEMBER..., and end with NULL.
static struct endpoint start_replica(char **arguments) {
    uint16_t node = (uint16_t)atoi(arguments[0]);
    quorate_options *options;
    check(quorate_options_new(node, &options));
    check(quorate_options_set(options, "storage_backend", arguments[1]));
    check(quorate_options_set(options, "remote.listen", arguments[3]));
    for (uint16_t member = 1; arguments[3 + member]; member++) {
        check(quorate_options_add_member(options, member, arguments[3 + member]));
    }
    if (node == 1) check(quorate_options_set(options, "priority", "101"));
    check(quorate_options_set(options, "checkpoint_log_bytes", "64MiB"));
    check(quorate_options_set(options, "log_tail_bytes", "16MiB"));

    quorate_machine machine = {.size = sizeof machine, .application_name = "echo", .apply = apply,
                               .query = query, .save = save, .restore = restore};
    struct endpoint endpoint;
    quorate_client *client;
    check(quorate_start(options, &machine, &endpoint.replica));
    check(quorate_queue_new(endpoint.replica, &endpoint.queue));
    check(quorate_connect_local(endpoint.replica, &client));
    check(quorate_client_queue_new(client, &endpoint.client_queue));
    if (node == 1) {
        check(quorate_init(endpoint.queue, 0));
        finish(endpoint.queue);
    }
    return endpoint;
}

static struct endpoint connect_client(const char *address) {
    quorate_client_options *options;
    quorate_client *client;
    quorate_queue *queue;
    check(quorate_client_options_new(address, &options));
    check(quorate_connect(options, &client));
    check(quorate_client_queue_new(client, &queue));
    return (struct endpoint){.queue = queue, .client_queue = queue};
}

// Waits until replica 1 leads, which its priority brings about.
static void await_leadership(const quorate_replica *replica) {
    for (double end = now_seconds() + 60; now_seconds() < end; usleep(1000)) {
        uint16_t leader;
        check(quorate_leader(replica, &leader));
        if (leader == 1) return;
    }
    fail("replica 1 has not become the leader");
}

struct load {
    const quorate_queue *queue;
    // Used unless there is a session.
    quorate_code (*start)(const quorate_queue *, const void *, size_t, uint64_t);
    quorate_session *session;
    quorate_feed *feed;
    char *request;
    size_t bytes;
};

static struct load prepare(const struct endpoint *endpoint, const char *feature, size_t bytes) {
    struct load load = {.queue = endpoint->queue, .start = quorate_propose, .bytes = bytes};
    if (!(load.request = malloc(bytes))) fail("out of memory");
    memset(load.request, 'x', bytes);

    if (strcmp(feature, "linearizable") == 0) {
        load.start = quorate_query;
    } else if (strcmp(feature, "stale") == 0) {
        load.start = quorate_query_stale;
    } else if (strcmp(feature, "session") == 0) {
        load.queue = endpoint->client_queue;
        check(quorate_session_open(load.queue, "load", 10000, 0, &load.session));
        finish(load.queue);
    } else if (strcmp(feature, "event") == 0) {
        memset(load.request, EMIT, bytes);
        check(quorate_barrier(load.queue, 0));
        quorate_position after = quorate_position_after(finish(load.queue));
        check(quorate_subscribe(load.queue, TOPIC, after, &load.feed));
    } else if (strcmp(feature, "command") != 0) {
        fail("unknown feature");
    }
    return load;
}

static void submit(const struct load *load) {
    if (load->session) {
        check(quorate_session_propose(load->queue, load->session, load->request, load->bytes, 0));
    } else {
        check(load->start(load->queue, load->request, load->bytes, 0));
    }
}

// Waits for some requests and for their events, and returns their number.
static size_t collect(const struct load *load) {
    static quorate_completion completions[POLL_MAX];
    static quorate_feed_event events[POLL_MAX];
    size_t count, echoed = 0;
    check(quorate_poll(load->queue, completions, POLL_MAX, -1, &count));
    for (size_t i = 0; i < count; i++) {
        if (completions[i].code != QUORATE_OK) fail(completions[i].error);
        echoed += completions[i].reply_size;
    }
    for (size_t missing = count, taken; load->feed && missing > 0; missing -= taken) {
        check(quorate_feed_poll(load->feed, events, missing, -1, &taken));
        for (size_t i = 0; i < taken; i++) echoed += events[i].size;
    }
    if (echoed != count * load->bytes) fail("an echo has the wrong size");
    return count;
}

static void run(const struct endpoint *endpoint, const char *line) {
    char feature[32];
    size_t in_flight, bytes, ms, count = 0;
    if (sscanf(line, "%31s blocking %zu %zu %zu", feature, &in_flight, &bytes, &ms) != 4) {
        fail("expected FEATURE blocking IN_FLIGHT BYTES MILLISECONDS");
    }
    struct load load = prepare(endpoint, feature, bytes);

    double start = now_seconds(), end = start + (double)ms / 1e3;
    for (size_t i = 0; i < in_flight; i++) submit(&load);
    while (in_flight > 0) {
        for (size_t done = collect(&load); done > 0; done--, count++) {
            if (now_seconds() < end) {
                submit(&load);
            } else {
                in_flight--;
            }
        }
    }
    printf("%zu %f\n", count, now_seconds() - start);

    quorate_session_free(load.session);
    quorate_feed_free(load.feed);
    free(load.request);
}

int main(int count, char **arguments) {
    struct endpoint endpoint;
    if (count == 3 && strcmp(arguments[1], "client") == 0) {
        endpoint = connect_client(arguments[2]);
    } else if (count > 6 && strcmp(arguments[1], "replica") == 0) {
        endpoint = start_replica(arguments + 2);
    } else {
        fail("this program is started by benches/comparisons/table/compare.py");
    }

    for (char line[256]; fgets(line, sizeof line, stdin); fflush(stdout)) {
        if (strcmp(line, "lead\n") == 0) {
            await_leadership(endpoint.replica);
            puts("leader");
        } else {
            run(&endpoint, line);
        }
    }
    _Exit(0);
}
