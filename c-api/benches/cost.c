// The C half of compare.py: `cost COMMANDS WINDOW BYTES PORT` does the same job as cost.rs.

#include "../tests/common.h"

static int apply(void *state, const quorate_context *context, const void *command, size_t size,
                 quorate_writer *reply) {
    ++*(uint64_t *)state;
    return save(state, reply, 0);
}

int main(int argc, char **argv) {
    REQUIRE(argc == 5);
    size_t commands = atol(argv[1]), window = atol(argv[2]), bytes = atol(argv[3]);
    uint64_t counts[3][16] = {0}; // On separate cache lines.
    quorate_replica *replicas[3];
    quorate_queue *queues[3];
    for (int i = 0; i < 3; i++) {
        quorate_options *options = local_options(i + 1, 3, atoi(argv[4]));
        OK(quorate_options_set(options, "unstable.spin", "0s"));
        quorate_machine machine = {.size = sizeof machine, .state = counts[i], .apply = apply,
                                   .query = apply, .save = save, .restore = restore};
        OK(quorate_start(options, &machine, &replicas[i]));
        OK(quorate_queue_new(replicas[i], &queues[i]));
    }
    OK(await(queues[0], quorate_init(queues[0], 0)).code);
    OK(await(queues[0], quorate_ready(queues[0], 0)).code);
    uint16_t leader;
    REQUIRE(quorate_leader(replicas[0], &leader) == QUORATE_OK && leader);
    quorate_queue *queue = queues[leader - 1];

    void *command = calloc(bytes, 1);
    for (size_t sent = 0, completed = 0, count; completed < commands; completed += count) {
        for (; sent < commands && sent < completed + window; sent++)
            OK(quorate_propose(queue, command, bytes, sent));
        quorate_completion done[64];
        OK(quorate_poll(queue, done, 64, -1, &count));
        for (size_t i = 0; i < count; i++) OK(done[i].code);
    }
    for (int i = 0; i < 3; i++) OK(quorate_stop(replicas[i]));
}
