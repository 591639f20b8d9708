// Records or opens the files in tests/formats. Run it in the directory that holds them:
//
//     formats memory|disk record|open killed|stopped|backup
//
// The state is a journal with one line per command. Recorded files depend on its format and on the
// replies, so only ever adapt the callbacks to a changed API.

#define _GNU_SOURCE
#include <glob.h>
#include <signal.h>
#include <sys/stat.h>
#include <unistd.h>

#include "common.h"

typedef struct {
    size_t size;
    char bytes[1 << 14];
} Text;

static Text journal;
static int is_on_disk;
static quorate_replica *replica;
static quorate_queue *queue;

static char *join(const char *directory, const char *name) {
    static __thread char path[4096];
    snprintf(path, sizeof path, "%s/%s", directory, name);
    return path;
}

static void write_file(const char *path, const void *bytes, size_t size) {
    FILE *file = fopen(path, "w");
    REQUIRE(file && fwrite(bytes, 1, size, file) == size && fclose(file) == 0);
}

// A missing file is empty.
static Text read_file(const char *path) {
    Text text = {0};
    FILE *file = fopen(path, "r");
    if (!file) return text;
    text.size = fread(text.bytes, 1, sizeof text.bytes - 1, file);
    REQUIRE(feof(file) && fclose(file) == 0);
    return text;
}

static int apply(void *state, const quorate_context *context, const void *command, size_t size,
                 quorate_writer *reply) {
    Text *text = state;
    text->size += sprintf(text->bytes + text->size, "%llu %llu %.*s\n",
                          (unsigned long long)context->slot, (unsigned long long)context->time_ms,
                          (int)strnlen(command, size), (const char *)command);
    char length[32];
    return quorate_write(reply, length, sprintf(length, "%zu", text->size));
}

static int query(void *state, const quorate_context *context, const void *data, size_t size,
                 quorate_writer *reply) {
    (void)context, (void)data, (void)size;
    Text *text = state;
    return quorate_write(reply, text->bytes, text->size);
}

static int save_journal(void *state, quorate_writer *out, uint32_t version) {
    (void)version;
    return query(state, NULL, NULL, 0, out);
}

static int restore_journal(void *state, quorate_reader *input, uint32_t version) {
    (void)version;
    Text *text = state;
    return quorate_read(input, text->bytes, sizeof text->bytes, &text->size);
}

// The database is one file, with the journal, a NUL and the position.
static int commit(void *state, const void *position, size_t size) {
    Text database = *(Text *)state;
    database.bytes[database.size++] = 0;
    memcpy(database.bytes + database.size, position, size);
    write_file("database.new", database.bytes, database.size + size);
    return rename("database.new", "database") != 0;
}

static void load(Text *text) {
    *text = read_file("database");
    text->size = strlen(text->bytes);
}

static int position(void *state, quorate_writer *out) {
    (void)state;
    Text database = read_file("database");
    size_t start = strlen(database.bytes) + 1;
    return database.size ? quorate_write(out, database.bytes + start, database.size - start) : 0;
}

static int snapshot(void *state, const char *directory) {
    (void)state;
    REQUIRE(mkdir(directory, 0755) == 0 && mkdir(join(directory, "nested"), 0755) == 0);
    write_file(join(directory, "empty"), "", 0);
    return link("database", join(directory, "nested/database")) != 0;
}

static int install(void *state, const char *directory) {
    REQUIRE(access(join(directory, "empty"), F_OK) == 0);
    REQUIRE(rename(join(directory, "nested/database"), "database") == 0);
    load(state);
    return 0;
}

static void start(const char *backup) {
    quorate_machine machine = {.size = sizeof machine, .state = &journal, .apply = apply,
                               .query = query};
    journal.size = 0;
    if (is_on_disk) {
        load(&journal);
        machine.scratch_directory = "scratch";
        machine.commit = commit, machine.position = position;
        machine.snapshot = snapshot, machine.install = install;
    } else {
        machine.save = save_journal, machine.restore = restore_journal;
    }

    quorate_options *options;
    OK(quorate_options_new(1, &options));
    // The log records the address, so the port must not be a fixed one.
    OK(quorate_options_add_member(options, 1, "127.0.0.1:0"));
    OK(quorate_options_set(options, "directory", "log"));
    OK(quorate_options_set(options, "segment_bytes", "64KiB"));
    OK(quorate_options_set(options, "request_timeout", "30s"));
    if (is_on_disk) OK(quorate_options_set(options, "checkpoint_log_bytes", "64KiB"));
    if (backup) OK(quorate_restore(options, backup));
    OK(quorate_start(options, &machine, &replica));
    quorate_options_free(options);
    OK(quorate_queue_new(replica, &queue));
}

static void stop(void) {
    quorate_queue_free(queue);
    OK(quorate_stop(replica));
}

static void append(const char *what, int count, size_t size) {
    for (int number = 1; number <= count; number++) {
        char command[4000] = {0};
        snprintf(command, sizeof command, "%s %d", what, number);
        OK(await(queue, quorate_propose(queue, command, size, 0)).code);
    }
}

static Text read_journal(void) {
    quorate_completion done = await(queue, quorate_query(queue, "", 0, 0));
    OK(done.code);
    Text text = {.size = done.reply_size};
    memcpy(text.bytes, done.reply, text.size);
    return text;
}

// A backup also takes a checkpoint, or commits a state on disk.
static void back_up(const char *path) {
    OK(await(queue, quorate_backup(queue, path, 0)).code);
}

static void take_checkpoint(void) {
    back_up("discarded");
    REQUIRE(unlink("discarded") == 0);
}

static void record(const char *ending) {
    start(NULL);
    OK(await(queue, quorate_init(queue, 0)).code);
    append("early", 20, 4000);
    take_checkpoint();
    // The log of a state on disk only gets a checkpoint because of its size.
    glob_t checkpoints;
    while (glob("log/checkpoint-*", 0, NULL, &checkpoints)) usleep(1000);
    globfree(&checkpoints);
    append("late", 20, 16);
    Text text = read_journal();
    write_file("journal", text.bytes, text.size);

    if (!strcmp(ending, "killed")) raise(SIGKILL);
    if (!strcmp(ending, "backup")) back_up("backup");
    stop();
}

// Checks the whole recorded state, and that later writes survive both a replay and a checkpoint.
static void open_recorded(const char *ending) {
    int is_backup = !strcmp(ending, "backup");
    start(is_backup ? "backup" : NULL);
    if (is_backup) OK(await(queue, quorate_init(queue, 0)).code);
    Text expected = read_file("journal"), found = read_journal();
    REQUIRE(expected.size > 0 && !strcmp(found.bytes, expected.bytes));

    for (int takes_checkpoint = 0; takes_checkpoint <= 1; takes_checkpoint++) {
        append("more", 1, 16);
        expected = read_journal();
        REQUIRE(!memcmp(expected.bytes, found.bytes, found.size));
        REQUIRE(strstr(expected.bytes + found.size, " more 1\n") != NULL);

        if (takes_checkpoint) take_checkpoint();
        stop();
        start(NULL);
        found = read_journal();
        REQUIRE(!strcmp(found.bytes, expected.bytes));
    }
    stop();
}

int main(int count, char **arguments) {
    REQUIRE(count == 4);
    is_on_disk = !strcmp(arguments[1], "disk");
    if (!strcmp(arguments[2], "record")) record(arguments[3]);
    else open_recorded(arguments[3]);
}
