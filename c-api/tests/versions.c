// Tests application versions with a state in memory. The RocksDB example covers a whole rolling
// upgrade.

#include "common.h"

// The version that each callback has seen last.
static uint32_t applied, advanced, saved, restored;

static int apply(void *state, const quorate_context *context, const void *command, size_t size,
                 quorate_writer *reply) {
    (void)state, (void)command, (void)size, (void)reply;
    applied = context->version;
    return 0;
}

static int advance(void *state, const quorate_context *context) {
    (void)state;
    advanced = context->version;
    return 0;
}

static int save_version(void *state, quorate_writer *out, uint32_t version) {
    saved = version;
    return save(state, out, version);
}

static int restore_version(void *state, quorate_reader *input, uint32_t version) {
    restored = version;
    return restore(state, input, version);
}

static quorate_replica *replica;
static quorate_queue *queue;

static quorate_code start(uint32_t newest_version) {
    static uint64_t state;
    quorate_machine machine = {.size = sizeof machine, .state = &state, .apply = apply,
        .query = apply, .save = save_version, .restore = restore_version, .advance = advance,
        .newest_version = newest_version};
    quorate_options *options = local_options(1, 1, 7340);
    OK(quorate_options_set(options, "storage_backend", "file"));
    OK(quorate_options_set(options, "directory", "log"));
    quorate_code code = quorate_start(options, &machine, &replica);
    quorate_options_free(options);
    return code == QUORATE_OK ? quorate_queue_new(replica, &queue) : code;
}

static void stop(void) {
    OK(quorate_stop(replica));
    quorate_queue_free(queue);
}

int main(void) {
    OK(start(1));
    OK(await(queue, quorate_init(queue, 0)).code);
    OK(await(queue, quorate_ready(queue, 0)).code);
    stop();

    OK(start(2));
    OK(await(queue, quorate_ready(queue, 0)).code);
    OK(await(queue, quorate_propose(queue, "", 0, 0)).code);
    OK(await(queue, quorate_backup(queue, "backup", 0)).code);
    REQUIRE(applied == 1 && advanced == 1 && saved == 1);

    quorate_completion refused = await(queue, quorate_activate(queue, 3, 0));
    REQUIRE(refused.code == QUORATE_VERSION && strstr(refused.error, "replica 1"));
    OK(await(queue, quorate_activate(queue, 2, 0)).code);
    // Time only advances if a batch has a new timestamp.
    while (advanced == 1) OK(await(queue, quorate_propose(queue, "", 0, 0)).code);
    OK(await(queue, quorate_backup(queue, "backup", 0)).code);
    REQUIRE(applied == 2 && saved == 2);
    stop();

    REQUIRE(start(0) == QUORATE_VERSION && strstr(quorate_last_error(), "version 2 is required"));
    OK(start(3));
    OK(await(queue, quorate_ready(queue, 0)).code);
    REQUIRE(restored == 2);
    stop();
}
