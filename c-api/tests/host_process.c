// Tests what quorate.h promises about your process. Run it in an empty directory.

#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <math.h>
#include <pthread.h>
#include <sched.h>
#include <signal.h>
#include <sys/wait.h>
#include <unistd.h>

#include "common.h"

#define PORT 7330

static cpu_set_t allowed;
static quorate_replica *replica;
static quorate_queue *queue;

// Returns the first or the last CPU of the process.
static cpu_set_t one_cpu(int is_last) {
    cpu_set_t set;
    for (int cpu = 0; cpu < CPU_SETSIZE; cpu++) {
        if (!CPU_ISSET(cpu, &allowed)) continue;
        CPU_ZERO(&set);
        CPU_SET(cpu, &set);
        if (!is_last) break;
    }
    return set;
}

static void pin(cpu_set_t set) { REQUIRE(sched_setaffinity(0, sizeof set, &set) == 0); }

static int ignore(void *state, const quorate_context *context, const void *data, size_t size,
                  quorate_writer *reply) {
    (void)state, (void)context, (void)data, (void)size, (void)reply;
    return 0;
}

static int backup_threads_seen;

// This is the `save` callback, because the backup's thread exists while it runs.
static int check_backup_thread(void *state, quorate_writer *out, uint32_t version) {
    DIR *tasks = opendir("/proc/self/task");
    for (struct dirent *task; (task = readdir(tasks));) {
        char path[300], name[32] = "";
        snprintf(path, sizeof path, "/proc/self/task/%s/comm", task->d_name);
        FILE *file = fopen(path, "r");
        if (!file) continue;
        int is_backup = fgets(name, sizeof name, file) && strcmp(name, "quorate-backup\n") == 0;
        fclose(file);
        if (!is_backup) continue;

        cpu_set_t expected = one_cpu(1), own, backup;
        REQUIRE(sched_getaffinity(0, sizeof own, &own) == 0 && CPU_EQUAL(&own, &expected));
        REQUIRE(sched_getaffinity(atoi(task->d_name), sizeof backup, &backup) == 0);
        REQUIRE(CPU_EQUAL(&backup, &expected));
        backup_threads_seen++;
    }
    closedir(tasks);
    return save(state, out, version);
}

static void *start_on_last_cpu(void *unused) {
    static uint64_t state;
    quorate_machine machine = {.size = sizeof machine, .state = &state, .apply = ignore,
                               .query = ignore, .save = check_backup_thread, .restore = restore};
    quorate_options *options = local_options(1, 1, PORT);
    OK(quorate_options_set(options, "request_timeout", "60s"));
    pin(one_cpu(1));
    OK(quorate_start(options, &machine, &replica));
    quorate_options_free(options);
    return unused;
}

static void threads_avoid_pinned_main(void) {
    pthread_t starter;
    pin(one_cpu(0));
    pthread_create(&starter, NULL, start_on_last_cpu, NULL);
    pthread_join(starter, NULL);

    OK(quorate_queue_new(replica, &queue));
    OK(await(queue, quorate_init(queue, 0)).code);
    OK(await(queue, quorate_propose(queue, NULL, 0, 0)).code);
    OK(await(queue, quorate_backup(queue, "pinned.backup", 0)).code);
    REQUIRE(backup_threads_seen > 0);
}

static void backup_path_survives_chdir(void) {
    char home[4096];
    REQUIRE(getcwd(home, sizeof home) != NULL);
    quorate_code submitted = quorate_backup(queue, "relative.backup", 0);
    REQUIRE(chdir("/proc") == 0);
    OK(await(queue, submitted).code);
    REQUIRE(chdir(home) == 0 && access("relative.backup", F_OK) == 0);
}

// A C++ program with static handles does this when its child calls exit().
static void forked_child_frees_nothing(void) {
    quorate_client *client;
    OK(quorate_connect_local(replica, &client));
    quorate_queue *requests;
    quorate_session *session;
    OK(quorate_client_queue_new(client, &requests));
    OK(await(requests, quorate_session_open(requests, "parent", 60000, 0, &session)).code);
    quorate_queue_free(requests);
    // The session is now the last handle of its client, so freeing it would wait for a thread.
    quorate_client_free(client);
    OK(quorate_connect_local(replica, &client));
    pid_t child = fork();
    if (child == 0) {
        alarm(20);
        quorate_session_free(session);
        quorate_client_free(client);
        quorate_queue_free(queue);
        _exit(quorate_stop(replica));
    }
    int status;
    REQUIRE(waitpid(child, &status, 0) == child && status == 0);
    OK(await(queue, quorate_propose(queue, NULL, 0, 0)).code);
    OK(await(queue, quorate_session_propose(queue, session, NULL, 0, 0)).code);
    quorate_session_free(session), quorate_client_free(client);
}

static void restart_despite_forked_child(void) {
    pid_t child = fork();
    if (child == 0) {
        sleep(60);
        _exit(0);
    }
    quorate_queue_free(queue);
    OK(quorate_stop(replica));
    start_on_last_cpu(NULL);
    OK(quorate_stop(replica));
    kill(child, SIGKILL);
    waitpid(child, NULL, 0);
}

// Rust's runtime has a `sqrt` that does not set errno.
static void libm_is_not_replaced(void) {
    volatile double negative = -1;
    errno = 0;
    REQUIRE(isnan(sqrt(negative)) && errno == EDOM);
}

int main(void) {
    REQUIRE(sched_getaffinity(0, sizeof allowed, &allowed) == 0);
    threads_avoid_pinned_main();
    backup_path_survives_chdir();
    forked_child_frees_nothing();
    restart_despite_forked_child();
    libm_is_not_replaced();
}
