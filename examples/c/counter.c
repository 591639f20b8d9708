// A replicated counter in an epoll loop. docs/start/c.md explains it.

#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>

#include <quorate.h>

static int apply(void *state, const quorate_context *context, const void *command, size_t size,
                 quorate_writer *reply) {
    (void)context;
    uint64_t *sum = state, amount = 0;
    if (size == sizeof amount) memcpy(&amount, command, size); // An invalid command adds nothing.
    *sum += amount;
    quorate_write(reply, sum, sizeof *sum);
    return 0;
}

static int query(void *state, const quorate_context *context, const void *request, size_t size,
                 quorate_writer *reply) {
    (void)context, (void)request, (void)size;
    quorate_write(reply, state, sizeof(uint64_t));
    return 0;
}

// Commands only wait for this copy, and `save` writes it in the background.
static int freeze(void *state, void **frozen) {
    *frozen = malloc(sizeof(uint64_t));
    if (!*frozen) return ENOMEM;
    memcpy(*frozen, state, sizeof(uint64_t));
    return 0;
}

static int save(void *frozen, quorate_writer *out, uint32_t version) {
    (void)version;
    quorate_write(out, frozen, sizeof(uint64_t));
    return 0;
}

static int restore(void *state, quorate_reader *input, uint32_t version) {
    (void)version;
    size_t count;
    quorate_read(input, state, sizeof(uint64_t), &count);
    return count == sizeof(uint64_t) ? 0 : quorate_fail("the checkpoint is too short");
}

static void check(quorate_code code) {
    if (code == QUORATE_OK) return;
    fprintf(stderr, "error: %s\n", quorate_last_error());
    exit(1);
}

static void log_line(void *file, int level, const char *line) {
    fprintf(file, "%s: %s\n", level == QUORATE_LOG_ERROR ? "error" : "warning", line);
}

// The `user_data` of our requests.
enum { INIT, ADD };

static void print_completions(quorate_queue *queue) {
    quorate_completion done[16];
    size_t count;
    check(quorate_poll(queue, done, 16, 0, &count));
    for (size_t i = 0; i < count; i++) {
        if (done[i].code != QUORATE_OK) {
            printf("%s\n", done[i].error);
        } else if (done[i].user_data == ADD) {
            uint64_t sum;
            memcpy(&sum, done[i].reply, sizeof sum);
            printf("the sum is %" PRIu64 "\n", sum);
        }
    }
    fflush(stdout);
}

int main(int argc, char **argv) {
    if (argc < 3) {
        fprintf(stderr, "usage: counter ID DIRECTORY [init]\n");
        return 2;
    }
    check(quorate_set_logger(QUORATE_LOG_WARNING, log_line, stderr));

    quorate_options *options;
    check(quorate_options_new(atoi(argv[1]), &options));
    check(quorate_options_add_member(options, 1, "127.0.0.1:7301"));
    check(quorate_options_add_member(options, 2, "127.0.0.1:7302"));
    check(quorate_options_add_member(options, 3, "127.0.0.1:7303"));
    check(quorate_options_set(options, "directory", argv[2]));

    uint64_t sum = 0;
    quorate_machine machine = {.size = sizeof machine, .state = &sum, .apply = apply,
                               .query = query, .freeze = freeze, .release = free, .save = save,
                               .restore = restore};
    quorate_replica *replica;
    check(quorate_start(options, &machine, &replica));
    quorate_options_free(options);

    quorate_queue *queue;
    check(quorate_queue_new(replica, &queue));
    if (argc > 3 && strcmp(argv[3], "init") == 0) check(quorate_init(queue, INIT));

    int fd, epoll = epoll_create1(EPOLL_CLOEXEC);
    check(quorate_queue_fd(queue, &fd));
    struct epoll_event event = {.events = EPOLLIN};
    int ready = epoll_ctl(epoll, EPOLL_CTL_ADD, fd, &event);
    while (ready >= 0 || errno == EINTR) {
        uint64_t amount = 1;
        ready = epoll_wait(epoll, &event, 1, 1000);
        if (ready > 0) print_completions(queue);
        if (ready == 0) check(quorate_propose(queue, &amount, sizeof amount, ADD));
    }

    perror("epoll");
    quorate_queue_free(queue);
    quorate_stop(replica);
    return 1;
}
