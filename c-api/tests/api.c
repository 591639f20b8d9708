// Tests the promises of quorate.h. Run it in an empty directory.

#define _GNU_SOURCE
#include <errno.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <sys/epoll.h>
#include <unistd.h>

#include "common.h"

#define PORT 7320
#define INVALID(call) REQUIRE((call) == QUORATE_INVALID && *quorate_last_error())
// Starts a request on a node's queue, and waits for it.
#define AWAIT(node, function, ...) await((node).queue, function((node).queue, __VA_ARGS__))

typedef struct {
    uint64_t sum, deadline_ms;
    quorate_replica *replica;
    quorate_queue *queue;
} Node;

static int apply(void *state, const quorate_context *context, const void *command, size_t size,
                 quorate_writer *reply) {
    Node *node = state;
    switch (size ? *(const char *)command : 0) {
    case 'f': return quorate_fail("injected");
    case 't': node->deadline_ms = context->time_ms + 20; break;
    case 'r':
        INVALID(quorate_propose(node->queue, "", 0, 0));
        INVALID(quorate_queue_set_timeout(node->queue, 0));
        INVALID(quorate_stop(node->replica));
        break;
    default: node->sum++;
    }
    return save(state, reply, context->version);
}

static int query(void *state, const quorate_context *context, const void *text, size_t size,
                 quorate_writer *reply) {
    if (size == 0) return save(state, reply, context->version);
    if (*(const char *)text == 'f') return ENOENT;
    INVALID(quorate_write(reply, NULL, 1));
    return 0;
}

static uint64_t next_deadline_ms(void *state) { return ((Node *)state)->deadline_ms; }

static int advance(void *state, const quorate_context *context) {
    Node *node = state;
    if (node->deadline_ms && node->deadline_ms <= context->time_ms) node->sum = node->deadline_ms = 0;
    return 0;
}

static int freeze(void *state, void **frozen) {
    *frozen = memcpy(malloc(8), state, 8);
    return 0;
}

static int enter_new_cluster(void *state, const quorate_context *context) {
    ((Node *)state)->sum += context->time_ms ? 1000 : 0;
    return 0;
}

static quorate_machine machine_of(Node *node) {
    return (quorate_machine){.size = sizeof(quorate_machine), .state = node, .apply = apply,
        .query = query, .save = save, .restore = restore, .freeze = freeze, .release = free,
        .next_deadline_ms = next_deadline_ms, .advance = advance,
        .enter_new_cluster = enter_new_cluster};
}

static void start(Node *node, quorate_options *options) {
    *node = (Node){0};
    quorate_machine machine = machine_of(node);
    OK(quorate_options_set(options, "request_timeout", "60s"));
    OK(quorate_options_set(options, "election_timeout", "1s"));
    OK(quorate_start(options, &machine, &node->replica));
    quorate_options_free(options);
    OK(quorate_queue_new(node->replica, &node->queue));
}

static void stop(Node *node) {
    quorate_queue_free(node->queue);
    OK(quorate_stop(node->replica));
}

static uint64_t sum_of(quorate_completion done) {
    uint64_t sum;
    REQUIRE(done.code == QUORATE_OK && done.reply_size == sizeof sum);
    return *(uint64_t *)memcpy(&sum, done.reply, sizeof sum);
}

static void await_status(Node *node, const char *expected) {
    for (int is_found = 0; !is_found; usleep(10000)) {
        char *text;
        OK(quorate_status(node->replica, &text));
        is_found = strstr(text, expected) != NULL;
        quorate_string_free(text);
    }
}

static void a_replica_starts_from_a_file(void) {
    FILE *file = fopen("replica.toml", "w");
    REQUIRE(file != NULL);
    fputs("[replica]\nnode = 7\nstorage_backend = 'memory'\ncommand_bytes_max = '1mb'\n"
          "[[member]]\nnode = 7\npeer = '127.0.0.1:0'\n"
          "[application]\nkey = 1\n", file);
    REQUIRE(fclose(file) == 0);

    quorate_options *options;
    Node node;
    OK(quorate_options_read("replica.toml", &options));
    start(&node, options);
    REQUIRE(AWAIT(node, quorate_init, 0).value == 1);
    // As in the server's file, `mb` is 2^20.
    static char command[(1 << 20) + 1];
    REQUIRE(AWAIT(node, quorate_propose, command, 1040000, 0).code == QUORATE_OK);
    REQUIRE(quorate_propose(node.queue, command, sizeof command, 0) != QUORATE_OK);
    stop(&node);
}

static void bad_arguments_are_errors(void) {
    quorate_options *options = local_options(1, 1, PORT);
    quorate_replica *replica;
    quorate_completion done;
    size_t count;
    INVALID(quorate_options_new(1, NULL));
    INVALID(quorate_options_set(NULL, "unstable.spin", "1ms"));
    INVALID(quorate_options_set(options, NULL, NULL));
    INVALID(quorate_options_set(options, "unstable.spinn", "1ms"));
    INVALID(quorate_options_set(options, "request_timeout", "5"));
    INVALID(quorate_options_set(options, "request_timeout", "500m"));
    INVALID(quorate_options_set(options, "checkpoint_log_bytes", "0.5"));
    INVALID(quorate_options_set(options, "directory", "~/data"));
    INVALID(quorate_options_set(options, "timers.heartbeet", "1ms"));
    REQUIRE(strstr(quorate_last_error(), "did you mean `heartbeat`?") != NULL);
    OK(quorate_options_set(options, "checkpoints.keep", "3"));
    quorate_options *unread;
    INVALID(quorate_options_read("missing.toml", &unread));
    INVALID(quorate_options_read(NULL, &unread));
    INVALID(quorate_options_add_member(options, 2, "no port"));
    INVALID(quorate_set_logger(0, NULL, NULL));
    INVALID(quorate_start(options, NULL, &replica));
    INVALID(quorate_restore(options, NULL));
    INVALID(quorate_recover(NULL, 0));
    INVALID(quorate_recover((const char *[]){NULL}, 0));
    INVALID(quorate_skip_slot(NULL, 1));
    INVALID(quorate_backup_storage(NULL, "backup"));
    INVALID(quorate_options_set(options, "rdma_stall_timeout", "0s"));
    INVALID(quorate_options_set(options, "rdma_address", "host"));
    INVALID(quorate_options_set(options, "tls_key", "missing.key"));
    INVALID(quorate_status(NULL, NULL));
    INVALID(quorate_queue_new(NULL, NULL));
    INVALID(quorate_propose(NULL, "", 0, 0));
    INVALID(quorate_poll(NULL, &done, 1, 0, &count));
    INVALID(quorate_read(NULL, NULL, 0, NULL));
    OK(quorate_stop(NULL));
    quorate_queue_free(NULL), quorate_options_free(NULL), quorate_string_free(NULL);

    quorate_machine bad[5];
    for (int i = 0; i < 5; i++) bad[i] = machine_of(NULL);
    bad[0].size = 0, bad[1].restore = NULL, bad[2].advance = NULL, bad[3].release = NULL;
    bad[4].sync = (int (*)(void *))puts;
    for (int i = 0; i < 5; i++) INVALID(quorate_start(options, &bad[i], &replica));
    quorate_machine good = machine_of(NULL);
    OK(quorate_options_set(options, "rdma_required", "true"));
    INVALID(quorate_start(options, &good, &replica));
    REQUIRE(strstr(quorate_last_error(), "RDMA is required") != NULL);
    REQUIRE(replica == NULL);
    quorate_options_free(options);
}

enum { PER_THREAD = 3000 };

static void *propose_many(void *queue) {
    for (int i = 0; i < PER_THREAD; i++) OK(quorate_propose(queue, NULL, 0, i));
    return NULL;
}

static void edge_triggered_epoll_gets_each_completion_once(Node *node) {
    int fd, epoll = epoll_create1(0), seen[PER_THREAD] = {0};
    OK(quorate_queue_fd(node->queue, &fd));
    struct epoll_event event = {.events = EPOLLIN | EPOLLET};
    REQUIRE(epoll_ctl(epoll, EPOLL_CTL_ADD, fd, &event) == 0);
    pthread_t threads[2];
    for (int i = 0; i < 2; i++) pthread_create(&threads[i], NULL, propose_many, node->queue);
    for (size_t total = 0, count = 0; total < 2 * PER_THREAD || count; total += count) {
        REQUIRE(count || epoll_wait(epoll, &event, 1, 30000) == 1);
        quorate_completion done[7];
        OK(quorate_poll(node->queue, done, 7, 0, &count));
        for (size_t i = 0; i < count; i++) REQUIRE(sum_of(done[i]) && ++seen[done[i].user_data] <= 2);
    }
    for (int i = 0; i < 2; i++) pthread_join(threads[i], NULL);
    REQUIRE(poll(&(struct pollfd){.fd = fd, .events = POLLIN}, 1, 0) == 0);
}

// If a library thread accepted the signal, its default action would end the process.
static void signals_are_left_to_the_application(void) {
    sigset_t set;
    sigemptyset(&set), sigaddset(&set, SIGUSR1), sigprocmask(SIG_BLOCK, &set, NULL);
    kill(getpid(), SIGUSR1);
    REQUIRE(sigwaitinfo(&set, NULL) == SIGUSR1);
}

static void failures_and_timers(Node *node) {
    REQUIRE(AWAIT(*node, quorate_query, "fail", 4, 0).code == QUORATE_QUERY_FAILED);
    REQUIRE(AWAIT(*node, quorate_query, "unchecked write", 15, 0).code == QUORATE_QUERY_FAILED);
    REQUIRE(quorate_propose(node->queue, "", (size_t)-1, 0) == QUORATE_TOO_LARGE);
    INVALID(quorate_propose(node->queue, NULL, 1, 0));
    REQUIRE(sum_of(AWAIT(*node, quorate_propose, "timer", 5, 0)) > 0);
    while (sum_of(AWAIT(*node, quorate_query_stale, NULL, 0, 0)) > 0) usleep(10000);
}

static void own_problems_affect_the_health(Node *node) {
    INVALID(quorate_report_problem(node->replica, "cache_cold", 0, "wait"));
    INVALID(quorate_report_problem(node->replica, "cache_cold", QUORATE_PROBLEM_WARNING, NULL));
    OK(quorate_report_problem(node->replica, "cache_cold", QUORATE_PROBLEM_NOT_READY, "a\n\x1b"));
    await_status(node, "\"kind\":\"cache_cold\",\"severity\":\"not_ready\"");
    char *metrics;
    OK(quorate_metrics(node->replica, &metrics));
    REQUIRE(strstr(metrics, "\nquorate_ready 0\n") && strstr(metrics, "\nprocess_open_fds "));
    quorate_string_free(metrics);
    OK(quorate_clear_problem(node->replica, "cache_cold"));
    OK(AWAIT(*node, quorate_ready, 0).code);
    await_status(node, "\"problem\":null");
}

static quorate_options *shm_options(int id) {
    quorate_options *options = local_options(id, id, PORT);
    OK(quorate_options_set(options, "transport", "shm:fabric"));
    return options;
}

static void members_and_leadership(Node *first) {
    uint64_t token = AWAIT(*first, quorate_await_leadership, 0).value;
    REQUIRE(sum_of(AWAIT(*first, quorate_propose_as_leader, token, NULL, 0, 0)) == 1);
    OK(quorate_queue_set_timeout(first->queue, 100));
    REQUIRE(AWAIT(*first, quorate_safe_to_stop, 0).code == QUORATE_QUORUM_AT_RISK);
    OK(quorate_queue_set_timeout(first->queue, 0));

    Node second, third;
    start(&second, shm_options(2)), start(&third, shm_options(3));
    OK(AWAIT(*first, quorate_add_member, 2, "127.0.0.1:7322", 0).code);
    await_status(first, "\"transport\":\"shm\"");
    OK(AWAIT(*first, quorate_replace_member, 2, 3, "127.0.0.1:7323", 0).code);
    OK(AWAIT(third, quorate_ready, 0).code);
    REQUIRE(AWAIT(*first, quorate_transfer_leadership, 3, 0).value == 3);
    REQUIRE(AWAIT(third, quorate_await_leadership, 0).value > token);
    REQUIRE(quorate_propose_as_leader(third.queue, token, NULL, 0, 0) == QUORATE_NOT_LEADER);
    quorate_completion done;
    do done = AWAIT(*first, quorate_next_event, 0);
    while (done.event != QUORATE_EVENT_LEADER || done.value != 3);
    OK(AWAIT(*first, quorate_remove_member, 3, 0).code);
    stop(&second), stop(&third);
}

static void backup_and_restore(Node *node) {
    REQUIRE(AWAIT(*node, quorate_backup, "missing/backup", 0).code == QUORATE_IO);
    REQUIRE(AWAIT(*node, quorate_backup, "backup", 0).value > 0);
    stop(node);
    quorate_options *options = local_options(1, 1, PORT);
    OK(quorate_options_set(options, "storage_backend", "emulated"));
    OK(quorate_options_set(options, "directory", "restored"));
    OK(quorate_restore(options, "backup"));
    start(node, options);
    OK(AWAIT(*node, quorate_init, 0).code);
    REQUIRE(sum_of(AWAIT(*node, quorate_propose, "reenter", 7, 0)) == 1001);
    // This is another cluster, so it must not replace the old one's backup.
    quorate_completion refused = AWAIT(*node, quorate_backup, "backup", 0);
    REQUIRE(refused.code == QUORATE_IO && strstr(refused.error, "is a backup of cluster"));
}

static void a_queue_is_bounded_and_outlives_its_replica(Node *node) {
    REQUIRE(AWAIT(*node, quorate_propose, "fail", 4, 0).code == QUORATE_OUTCOME_UNKNOWN);
    await_status(node, "the `apply` callback failed: injected");
    REQUIRE(AWAIT(*node, quorate_ready, 0).code == QUORATE_REPLICA_FAILED);
    OK(quorate_stop(node->replica));
    REQUIRE(AWAIT(*node, quorate_next_event, 0).code == QUORATE_STOPPED);
    for (int i = 0; i < 65536; i++) OK(quorate_barrier(node->queue, 0));
    REQUIRE(quorate_barrier(node->queue, 0) == QUORATE_BUSY);
    REQUIRE(await(node->queue, QUORATE_OK).code == QUORATE_STOPPED);
    OK(quorate_barrier(node->queue, 0));
    quorate_queue_free(node->queue);
}

static void count_line(void *lines, int level, const char *line) {
    REQUIRE(level <= QUORATE_LOG_INFO && *line && !strpbrk(line, "\n\x1b"));
    __atomic_add_fetch((int *)lines, 1, __ATOMIC_RELAXED);
}

int main(void) {
    static int lines;
    bad_arguments_are_errors();
    OK(quorate_set_logger(QUORATE_LOG_INFO, count_line, &lines));
    a_replica_starts_from_a_file();
    Node node;
    start(&node, shm_options(1));
    REQUIRE(AWAIT(node, quorate_init, 0).value == 1);
    signals_are_left_to_the_application();
    edge_triggered_epoll_gets_each_completion_once(&node);
    failures_and_timers(&node);
    own_problems_affect_the_health(&node);
    members_and_leadership(&node);
    backup_and_restore(&node);
    a_queue_is_bounded_and_outlives_its_replica(&node);
    REQUIRE(lines > 0);
}
