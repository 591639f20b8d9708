// Tests what quorate.h promises about on-disk snapshots. Run it in an empty directory.

#define _GNU_SOURCE
#include <fcntl.h>
#include <semaphore.h>
#include <signal.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

#include "common.h"

#define SMALL_FILES 10000
#define VOLUME_BYTES (1LL << 40)

// The database is only its position. It survives a restart of the replica, but not of the process.
typedef struct {
    size_t size;
    char bytes[4096];
} Position;

static sem_t snapshot_began, snapshot_may_finish;
static int views, installs, syncs;
static quorate_replica *replica;
static quorate_queue *queue;

static char *join(const char *directory, const char *name) {
    static __thread char path[4096];
    snprintf(path, sizeof path, "%s/%s", directory, name);
    return path;
}

static void write_at(const char *path, off_t offset, const void *bytes, size_t size) {
    int fd = open(path, O_WRONLY | O_CREAT, 0644);
    REQUIRE(fd >= 0 && pwrite(fd, bytes, size, offset) == (ssize_t)size && close(fd) == 0);
}

static struct stat properties(const char *path) {
    struct stat found;
    REQUIRE(stat(path, &found) == 0);
    return found;
}

// Replaces the C library's function, to count the library's calls. This test needs no durability.
int fsync(int fd) {
    (void)fd;
    __atomic_add_fetch(&syncs, 1, __ATOMIC_SEQ_CST);
    return 0;
}

static int ignore(void *state, const quorate_context *context, const void *data, size_t size,
                  quorate_writer *reply) {
    (void)state, (void)context, (void)data, (void)size, (void)reply;
    return 0;
}

static int commit(void *state, const void *bytes, size_t size) {
    Position *stored = state;
    REQUIRE(size <= sizeof stored->bytes);
    memcpy(stored->bytes, bytes, stored->size = size);
    return 0;
}

static int position(void *state, quorate_writer *out) {
    Position *stored = state;
    return quorate_write(out, stored->bytes, stored->size);
}

static int freeze(void *state, void **frozen) {
    REQUIRE(__atomic_add_fetch(&views, 1, __ATOMIC_SEQ_CST) == 1);
    *frozen = memcpy(malloc(sizeof(Position)), state, sizeof(Position));
    return 0;
}

static void release(void *frozen) {
    REQUIRE(access("scratch/quorate-outgoing", F_OK) != 0);
    __atomic_sub_fetch(&views, 1, __ATOMIC_SEQ_CST);
    free(frozen);
}

static int snapshot(void *frozen, const char *directory) {
    REQUIRE(mkdir(directory, 0755) == 0 && mkdir(join(directory, "small"), 0755) == 0);
    sem_post(&snapshot_began);
    sem_wait(&snapshot_may_finish);

    write_at(join(directory, "position"), 0, frozen, sizeof(Position));
    write_at(join(directory, "volume"), VOLUME_BYTES - 4, "data", 4);
    for (int i = 0; i < SMALL_FILES; i++) {
        char name[32];
        snprintf(name, sizeof name, "small/%d", i);
        write_at(join(directory, name), 0, &i, sizeof i);
    }
    return 0;
}

static int install(void *state, const char *directory) {
    struct stat volume = properties(join(directory, "volume"));
    REQUIRE(volume.st_size == VOLUME_BYTES && volume.st_blocks < 1000);
    REQUIRE((volume.st_mode & 0777) == 0600);
    REQUIRE((properties(join(directory, "small")).st_mode & 0777) == 0700);
    REQUIRE(properties(join(directory, "small/9999")).st_size == sizeof(int));

    int fd = open(join(directory, "position"), O_RDONLY);
    REQUIRE(read(fd, state, sizeof(Position)) == sizeof(Position) && close(fd) == 0);
    installs++;
    return 0;
}

static quorate_code try_start(const char *log, const char *backup, quorate_replica **started) {
    static Position positions[4], *unused = positions;
    quorate_machine machine = {.size = sizeof machine, .state = unused++, .apply = ignore,
                               .query = ignore, .scratch_directory = "scratch", .commit = commit,
                               .position = position, .freeze = freeze, .release = release,
                               .snapshot = snapshot, .install = install};
    quorate_options *options;
    OK(quorate_options_new(1, &options));
    OK(quorate_options_add_member(options, 1, "127.0.0.1:0"));
    OK(quorate_options_set(options, "directory", log));
    OK(quorate_options_set(options, "request_timeout", "60s"));
    if (backup) OK(quorate_restore(options, backup));
    quorate_code code = quorate_start(options, &machine, started);
    quorate_options_free(options);
    return code;
}

static void start(const char *log, const char *backup) {
    OK(try_start(log, backup, &replica));
    OK(quorate_queue_new(replica, &queue));
    OK(await(queue, quorate_init(queue, 0)).code);
    OK(await(queue, quorate_propose(queue, "", 0, 0)).code);
}

static void stop(void) {
    quorate_queue_free(queue);
    quorate_stop(replica);
    REQUIRE(views == 0);
}

static void begin_backup(const char *path) {
    OK(quorate_backup(queue, path, 1));
    sem_wait(&snapshot_began);
}

static void crash_leaves_nothing(void) {
    REQUIRE(mkdir("backups", 0700) == 0);
    if (fork() == 0) {
        start("crashed", NULL);
        begin_backup("backups/unfinished");
        raise(SIGKILL);
    }
    int status;
    REQUIRE(wait(&status) > 0 && WIFSIGNALED(status));
    REQUIRE(rmdir("backups") == 0);
    REQUIRE(access("scratch/quorate-outgoing", F_OK) == 0);
    REQUIRE(mkdir("scratch/quorate-incoming", 0700) == 0);

    start("crashed", NULL);
    REQUIRE(access("scratch/quorate-outgoing", F_OK) != 0);
    REQUIRE(access("scratch/quorate-incoming", F_OK) != 0);
    stop();
}

static void snapshot_runs_in_background(void) {
    start("original", NULL);
    begin_backup("backup");
    quorate_completion done = await(queue, quorate_propose(queue, "", 0, 2));
    REQUIRE(done.code == QUORATE_OK && done.user_data == 2);

    // Starting the same replica again by mistake must not delete the snapshot.
    quorate_replica *second;
    REQUIRE(try_start("original", NULL, &second) != QUORATE_OK);
    REQUIRE(access("scratch/quorate-outgoing", F_OK) == 0);

    sem_post(&snapshot_may_finish);
    OK(await(queue, QUORATE_OK).code);
    stop();
    REQUIRE(properties("backup").st_size < 1 << 20);
}

static void files_arrive_cheaply(void) {
    syncs = 0;
    start("restored", "backup");
    stop();
    REQUIRE(installs == 1 && syncs > 0 && syncs < 100);
}

int main(void) {
    umask(022);
    struct rlimit descriptors = {256, 256};
    REQUIRE(setrlimit(RLIMIT_NOFILE, &descriptors) == 0);
    sem_init(&snapshot_began, 0, 0);
    sem_init(&snapshot_may_finish, 0, 0);

    crash_leaves_nothing();
    snapshot_runs_in_background();
    files_arrive_cheaply();
}
