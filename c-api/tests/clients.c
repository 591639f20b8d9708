// Tests clients, sessions and feeds. Run it in a directory with the files of certificates.sh.

#define _GNU_SOURCE
#include <poll.h>
#include <pthread.h>

#include "common.h"

#define PORT 7360
#define CLIENT_PORT "127.0.0.1:7365"
#define SECRET "0123456789abcdef0123456789abcdef"
#define INVALID(call) REQUIRE((call) == QUORATE_INVALID && *quorate_last_error())
#define AWAIT(queue, function, ...) await(queue, function(queue, __VA_ARGS__))

static quorate_replica *replica;
static quorate_queue *local;

// Counts commands. Their first letter says what else to do.
static int apply(void *state, const quorate_context *context, const void *command, size_t size,
                 quorate_writer *reply) {
    const quorate_session_info *session = quorate_command_session(context);
    REQUIRE(quorate_time_ns(context) / 1000000 == context->time_ms);
    ++*(uint64_t *)state;
    switch (size ? *(const char *)command : 0) {
    case 'e': OK(quorate_emit(context, "echo", command, size)); break;
    case 'k': OK(quorate_keep_session(context, "lease", 50)); break;
    case 'r': OK(quorate_end_session(context, session->name)); break;
    case 'w':
        if (!session) return 0;
        const char *who = session->principal ? session->principal : session->name;
        REQUIRE(session->principal ? !strcmp(quorate_principal(context), who)
                                   : !quorate_principal(context));
        return quorate_write(reply, who, strlen(who));
    }
    return save(state, reply, 0);
}

static int query(void *state, const quorate_context *context, const void *text, size_t size,
                 quorate_writer *reply) {
    INVALID(quorate_emit(context, "echo", text, size));
    INVALID(quorate_keep_session(context, "lease", 50));
    INVALID(quorate_end_session(context, "lease"));
    REQUIRE(quorate_command_session(context) == NULL);
    const char *who = quorate_principal(context);
    if (size) return who ? quorate_write(reply, who, strlen(who)) : 0;
    return save(state, reply, 0);
}

// Emits 0 or the reason to the topic with the session's name.
static int session_ended(void *state, const quorate_context *context,
                         const quorate_session_info *session, quorate_ended why) {
    (void)state;
    return quorate_emit(context, session->name, &(char){why}, 1);
}

static int session_opened(void *state, const quorate_context *context,
                          const quorate_session_info *session) {
    return session_ended(state, context, session, 0);
}

static int check_subscription(void *state, const char *principal, const char *topic) {
    (void)state;
    return strcmp(topic, "private") == 0 && !(principal && strcmp(principal, "replica") == 0);
}

static void start(quorate_options *options, quorate_replica **started) {
    static uint64_t states[8], next;
    quorate_machine machine = {.size = sizeof machine, .state = &states[next++], .apply = apply,
        .query = query, .save = save, .restore = restore, .session_opened = session_opened,
        .session_ended = session_ended, .check_subscription = check_subscription};
    OK(quorate_options_set(options, "request_timeout", "60s"));
    OK(quorate_start(options, &machine, started));
    quorate_options_free(options);
}

static void create_cluster(quorate_options *options) {
    start(options, &replica);
    OK(quorate_queue_new(replica, &local));
    OK(AWAIT(local, quorate_init, 0).code);
    OK(AWAIT(local, quorate_ready, 0).code);
}

static void stop(void) {
    quorate_queue_free(local);
    OK(quorate_stop(replica));
}

static quorate_client_options *with_secret(const char *secret) {
    quorate_client_options *options;
    OK(quorate_client_options_new(CLIENT_PORT, &options));
    OK(quorate_client_options_set(options, "secret", secret));
    OK(quorate_client_options_set(options, "timeout", "60s"));
    return options;
}

// Returns a queue that is the only handle of a new client.
static quorate_queue *connect_with(quorate_client_options *options) {
    quorate_client *client;
    quorate_queue *queue;
    OK(quorate_connect(options, &client));
    OK(quorate_client_queue_new(client, &queue));
    quorate_client_options_free(options), quorate_client_free(client);
    return queue;
}

static quorate_session *open_session(quorate_queue *queue, const char *name) {
    quorate_session *session;
    quorate_completion done = AWAIT(queue, quorate_session_open, name, 60000, 0, &session);
    REQUIRE(done.code == QUORATE_OK && done.value > 0 && done.value == quorate_session_id(session));
    return session;
}

static uint64_t count_of(quorate_completion done) {
    uint64_t count;
    REQUIRE(done.code == QUORATE_OK && done.reply_size == sizeof count);
    return *(uint64_t *)memcpy(&count, done.reply, sizeof count);
}

static int is_reply(quorate_completion done, const char *text) {
    return !done.code && done.reply_size == strlen(text) && !memcmp(done.reply, text, strlen(text));
}

static quorate_feed_event next_event(quorate_feed *feed) {
    quorate_feed_event event;
    size_t count;
    OK(quorate_feed_poll(feed, &event, 1, 30000, &count));
    REQUIRE(count == 1);
    return event;
}

// Checks what the state machine was told about the first session of this name.
static void expect_end(const char *name, quorate_ended why) {
    quorate_feed *feed;
    OK(quorate_subscribe(local, name, (quorate_position){{0}}, &feed));
    REQUIRE(*(const char *)next_event(feed).payload == 0);
    REQUIRE(*(const char *)next_event(feed).payload == (char)why);
    quorate_feed_free(feed);
}

static void write_file(const char *path, const char *text) {
    FILE *file = fopen(path, "w");
    REQUIRE(file && fputs(text, file) >= 0 && fclose(file) == 0);
}

static void bad_arguments_are_errors(quorate_queue *remote) {
    quorate_client_options *options;
    quorate_client *client;
    quorate_session *session;
    quorate_feed *feed;
    quorate_position position = {{0}};
    INVALID(quorate_client_options_new("", &options));
    INVALID(quorate_client_options_new(CLIENT_PORT ",no port", &options));
    INVALID(quorate_client_options_read("missing.toml", &options));
    options = with_secret(SECRET);
    const char *bad[][2] = {{"secret", "short"}, {"secret_file", "missing"}, {"timeout", "5"},
        {"timeout", "0s"}, {"prefer", "near"}, {"transport", "udp"}, {"directory", "log"}};
    for (int i = 0; i < 7; i++) INVALID(quorate_client_options_set(options, bad[i][0], bad[i][1]));
    OK(quorate_client_options_set(options, "tls_key", "replica.key"));
    INVALID(quorate_connect(options, &client));
    quorate_client_options_free(options);

    INVALID(quorate_connect_local(NULL, &client));
    INVALID(quorate_init(remote, 0));
    INVALID(quorate_client_close(local, 0));
    INVALID(quorate_session_open(local, "name", 1000, 0, &session));
    REQUIRE(AWAIT(remote, quorate_session_open, "", 1000, 0, &session).code == QUORATE_INVALID);
    INVALID(quorate_session_close(remote, session, 0));
    quorate_session_free(session);
    INVALID(quorate_session_propose(remote, NULL, "", 0, 0));
    INVALID(quorate_subscribe(remote, NULL, position, &feed));
    INVALID(quorate_position_parse("812.3", &position));
    INVALID(quorate_position_format(position, (char[4]){0}, 4));
    INVALID(quorate_emit(&(quorate_context){0}, "echo", "", 0));
    INVALID(quorate_client_last_error(NULL));
    INVALID(quorate_session_await_doubt(remote, NULL, 0));
    REQUIRE(!quorate_client_is_connected(NULL) && !quorate_session_certain_for_ms(NULL));
    REQUIRE(!quorate_principal(NULL) && !quorate_principal(&(quorate_context){0}));
    quorate_client_free(NULL), quorate_session_free(NULL), quorate_feed_free(NULL);
}

static void outcomes_have_slots(quorate_queue *queue) {
    quorate_completion done = AWAIT(queue, quorate_propose, "", 0, 0);
    uint64_t count = count_of(done), slot = done.value;
    REQUIRE(slot > 0 && AWAIT(queue, quorate_barrier, 0).value >= slot);
    REQUIRE(count_of(AWAIT(queue, quorate_query_stale, "", 0, 0)) == count);
    done = AWAIT(queue, quorate_query, "", 0, 0);
    REQUIRE(count_of(done) == count && done.value >= slot);

    OK(quorate_queue_set_timeout(queue, 50));
    done = AWAIT(queue, quorate_query_at_least, slot + 1000000, "", 0, 0);
    REQUIRE(done.code == QUORATE_UNAVAILABLE);
    OK(quorate_queue_set_timeout(queue, 0));
    REQUIRE(count_of(AWAIT(queue, quorate_query_at_least, slot, "", 0, 0)) == count);
}

static void a_wrong_secret_fails(void) {
    quorate_queue *queue = connect_with(with_secret("not the secret of this cluster"));
    OK(quorate_queue_set_timeout(queue, 100));
    REQUIRE(AWAIT(queue, quorate_propose, "", 0, 0).code == QUORATE_UNAVAILABLE);
    quorate_feed *feed;
    quorate_feed_event event;
    size_t count;
    OK(quorate_subscribe(queue, "echo", (quorate_position){{0}}, &feed));
    REQUIRE(quorate_feed_poll(feed, &event, 1, -1, &count) == QUORATE_UNAVAILABLE);
    quorate_feed_free(feed), quorate_queue_free(queue);
}

// What the first poll of a feed of the topic "private" returns. It has an event once a session of
// that name has been opened.
static quorate_code poll_private(quorate_queue *queue) {
    quorate_feed *feed;
    quorate_feed_event event;
    size_t count;
    OK(quorate_subscribe(queue, "private", (quorate_position){{0}}, &feed));
    quorate_code code = quorate_feed_poll(feed, &event, 1, -1, &count);
    quorate_feed_free(feed);
    return code;
}

static void an_anonymous_client_is_restricted(quorate_queue *queue) {
    REQUIRE(is_reply(AWAIT(queue, quorate_query, "who", 3, 0), ""));
    REQUIRE(poll_private(queue) == QUORATE_FORBIDDEN);
}

// This stops the replica.
static void a_cut_off_holder_is_told(void) {
    quorate_client_options *options = with_secret(SECRET);
    OK(quorate_client_options_set(options, "timeout", "3s"));
    quorate_client *client;
    quorate_queue *queue;
    quorate_session *session;
    OK(quorate_connect(options, &client));
    OK(quorate_client_queue_new(client, &queue));
    OK(AWAIT(queue, quorate_session_open, "holder", 2000, 0, &session).code);
    uint64_t certain_ms = quorate_session_certain_for_ms(session);
    REQUIRE(certain_ms > 0 && certain_ms <= 2000 && quorate_client_is_connected(client));
    OK(quorate_client_last_error(client));

    stop();
    OK(AWAIT(queue, quorate_session_await_doubt, session, 0).code);
    REQUIRE(quorate_session_certain_for_ms(session) == 0 && !quorate_client_is_connected(client));
    REQUIRE(quorate_client_last_error(client) == QUORATE_UNAVAILABLE && *quorate_last_error());
    quorate_client_options_free(options), quorate_session_free(session);
    quorate_client_free(client), quorate_queue_free(queue);
}

static void a_session_outgrows_its_queue(quorate_queue *queue) {
    enum { COMMANDS = 70000 };
    quorate_session *session = open_session(queue, "many");
    uint64_t before = count_of(AWAIT(queue, quorate_query, "", 0, 0));
    for (int i = 1; i <= COMMANDS; i++) OK(quorate_session_propose(queue, session, "", 0, i));
    for (int i = 1; i <= COMMANDS; i++) {
        quorate_completion done = await(queue, QUORATE_OK);
        REQUIRE(count_of(done) == before + done.user_data);
    }
    REQUIRE(quorate_session_has_room(session));
    OK(AWAIT(queue, quorate_session_await_room, session, 0).code);
    OK(AWAIT(queue, quorate_session_close, session, 0).code);
    expect_end("many", QUORATE_ENDED_CLOSED);
    quorate_session_free(session);
}

static void a_name_fences(quorate_queue *queue) {
    quorate_session *old = open_session(queue, "twice"), *new = open_session(queue, "twice");
    REQUIRE(quorate_session_id(new) > quorate_session_id(old));
    REQUIRE(AWAIT(queue, quorate_session_propose, old, "", 0, 0).code == QUORATE_SESSION_ENDED);
    REQUIRE(AWAIT(queue, quorate_session_await_end, old, 0).value == QUORATE_ENDED_FENCED);
    expect_end("twice", QUORATE_ENDED_FENCED);
    REQUIRE(is_reply(AWAIT(queue, quorate_session_propose, new, "who", 3, 0), "twice"));
    REQUIRE(is_reply(AWAIT(queue, quorate_propose, "who", 3, 0), ""));
    quorate_session_free(old), quorate_session_free(new);
}

static void a_refused_command_leaves_no_gap(quorate_queue *queue) {
    quorate_session *session = open_session(queue, "careless");
    INVALID(quorate_session_propose(queue, session, NULL, 1, 0));
    REQUIRE(AWAIT(queue, quorate_session_propose, session, "", 0, 0).code == QUORATE_SESSION_ENDED);
    quorate_session_free(session);
}

static void the_state_machine_keeps_and_ends_sessions(quorate_queue *queue) {
    OK(AWAIT(queue, quorate_propose, "keep", 4, 0).code);
    expect_end("lease", QUORATE_ENDED_EXPIRED);
    quorate_session *session = open_session(queue, "unwanted");
    OK(AWAIT(queue, quorate_session_propose, session, "revoke", 6, 0).code);
    expect_end("unwanted", QUORATE_ENDED_REVOKED);
    quorate_session_free(session);
}

static void a_feed_resumes_from_text(quorate_queue *queue) {
    quorate_feed *feed;
    quorate_feed_event events[2];
    size_t count;
    struct pollfd ready = {.events = POLLIN};
    uint64_t now = AWAIT(queue, quorate_barrier, 0).value;
    OK(quorate_subscribe(queue, "echo", quorate_position_after(now), &feed));
    OK(quorate_feed_fd(feed, &ready.fd));
    OK(quorate_feed_poll(feed, events, 2, 10, &count));
    REQUIRE(count == 0 && poll(&ready, 1, 0) == 0);

    uint64_t slot = AWAIT(queue, quorate_propose, "e1", 2, 0).value;
    REQUIRE(poll(&ready, 1, 30000) == 1);
    quorate_feed_event first = next_event(feed);
    REQUIRE(first.size == 2 && !memcmp(first.payload, "e1", 2));
    REQUIRE(quorate_position_slot(first.position) == slot);

    quorate_position stored;
    char text[QUORATE_POSITION_TEXT_SIZE];
    OK(quorate_feed_position(feed, &stored));
    OK(quorate_position_format(stored, text, sizeof text));
    INVALID(quorate_feed_resume_position(feed, &stored));
    quorate_feed_free(feed);

    OK(AWAIT(queue, quorate_propose, "e2", 2, 0).code);
    OK(quorate_position_parse(text, &stored));
    OK(quorate_subscribe(queue, "echo", stored, &feed));
    quorate_feed_event second = next_event(feed);
    REQUIRE(!memcmp(second.payload, "e2", 2));
    REQUIRE(quorate_position_compare(first.position, second.position) == -1);
    quorate_feed_free(feed);
}

static void a_trimmed_feed_says_where_to_resume(quorate_queue *queue) {
    static char large[16 << 10] = "e";
    for (int i = 0; i < 16; i++) OK(AWAIT(queue, quorate_propose, large, sizeof large, 0).code);
    quorate_feed *feed;
    quorate_feed_event event;
    quorate_position resume = {{0}};
    size_t count;
    OK(quorate_subscribe(queue, "echo", resume, &feed));
    REQUIRE(quorate_feed_poll(feed, &event, 1, -1, &count) == QUORATE_EVENTS_TRIMMED);
    OK(quorate_feed_resume_position(feed, &resume));
    quorate_feed_free(feed);
    OK(quorate_subscribe(queue, "echo", resume, &feed));
    REQUIRE(next_event(feed).size == sizeof large);
    quorate_feed_free(feed);
}

// After many lone requests, a blocking poll serves the connection in place of the client's thread.
static void propose_one_by_one(quorate_queue *queue) {
    uint64_t first = count_of(AWAIT(queue, quorate_propose, "", 0, 0));
    for (int i = 1; i < 200; i++) {
        REQUIRE(count_of(AWAIT(queue, quorate_propose, "", 0, 0)) == first + i);
    }
}

static void a_caller_can_change_how_it_waits(void) {
    quorate_queue *queue = connect_with(with_secret(SECRET));
    quorate_completion done;
    size_t count;
    propose_one_by_one(queue);
    OK(quorate_poll(queue, &done, 1, 5, &count));
    REQUIRE(count == 0);

    propose_one_by_one(queue);
    OK(quorate_propose(queue, "", 0, 7));
    while (count == 0) OK(quorate_poll(queue, &done, 1, 0, &count));
    REQUIRE(done.code == QUORATE_OK && done.user_data == 7);

    propose_one_by_one(queue);
    OK(quorate_propose(queue, "", 0, 8));
    struct pollfd readable = {.events = POLLIN};
    OK(quorate_queue_fd(queue, &readable.fd));
    REQUIRE(poll(&readable, 1, 30000) == 1 && await(queue, QUORATE_OK).user_data == 8);
    quorate_queue_free(queue);
}

static void *propose_on_this_thread(void *queue) {
    propose_one_by_one(queue);
    return NULL;
}

static void a_caller_needs_no_deep_stack(quorate_queue *queue) {
    pthread_attr_t attributes;
    pthread_t thread;
    REQUIRE(!pthread_attr_init(&attributes) && !pthread_attr_setstacksize(&attributes, 32 << 10));
    // This thread leaves the connection lent.
    propose_one_by_one(queue);
    REQUIRE(!pthread_create(&thread, &attributes, propose_on_this_thread, queue));
    REQUIRE(!pthread_join(thread, NULL) && !pthread_attr_destroy(&attributes));
}

static void freeing_a_client_loses_no_command(void) {
    uint64_t before = count_of(AWAIT(local, quorate_query, "", 0, 0));
    quorate_queue *queue = connect_with(with_secret(SECRET));
    for (int i = 0; i < 100; i++) OK(quorate_propose(queue, "", 0, 0));
    quorate_queue_free(queue);
    REQUIRE(count_of(AWAIT(local, quorate_query, "", 0, 0)) == before + 100);
}

static void a_client_upgrades_to_shared_memory(void) {
    quorate_client_options *options = with_secret(SECRET);
    OK(quorate_client_options_set(options, "transport", "shm:fabric"));
    OK(quorate_client_options_set(options, "prefer", "given"));
    quorate_client *client;
    quorate_queue *queue;
    OK(quorate_connect(options, &client));
    OK(quorate_client_queue_new(client, &queue));
    do OK(AWAIT(queue, quorate_barrier, 0).code);
    while (strcmp(quorate_client_transport(client), "shm") != 0);
    OK(AWAIT(queue, quorate_propose, "", 0, 0).code);
    OK(AWAIT(queue, quorate_client_close, 0).code);
    REQUIRE(AWAIT(queue, quorate_propose, "", 0, 0).code == QUORATE_STOPPED);
    quorate_client_options_free(options), quorate_client_free(client), quorate_queue_free(queue);
}

static void a_certificate_names_the_principal(void) {
    write_file("client.toml", "[remote]\ntls_ca = 'ca.crt'\ntls_certificate = 'replica.crt'\n"
               "tls_key = 'replica.key'\n"
               "[[member]]\nnode = 1\npeer = '127.0.0.1:7361'\nclient = '" CLIENT_PORT "'\n");
    quorate_options *options = local_options(1, 1, PORT);
    OK(quorate_options_set(options, "remote.listen", CLIENT_PORT));
    quorate_client_options *clients[2];
    OK(quorate_client_options_read("client.toml", &clients[0]));
    OK(quorate_client_options_new(CLIENT_PORT, &clients[1]));
    const char *files[][2] = {{"remote.tls_ca", "ca.crt"}, {"remote.tls_key", "replica.key"},
        {"remote.tls_certificate", "replica.crt"}};
    for (int i = 0; i < 3; i++) {
        OK(quorate_options_set(options, files[i][0], files[i][1]));
        OK(quorate_client_options_set(clients[1], files[i][0] + strlen("remote."), files[i][1]));
    }
    create_cluster(options);
    for (int i = 0; i < 2; i++) {
        quorate_queue *queue = connect_with(clients[i]);
        quorate_session *session = open_session(queue, "private");
        REQUIRE(is_reply(AWAIT(queue, quorate_session_propose, session, "who", 3, 0), "replica"));
        REQUIRE(is_reply(AWAIT(queue, quorate_query, "who", 3, 0), "replica"));
        OK(poll_private(queue));
        quorate_session_free(session), quorate_queue_free(queue);
    }
    stop();
}

// Without a quorum, the leader admits some commands. It rejects the others as busy after half of
// the timeout, even if they share a batch with admitted ones.
static void a_rejection_overtakes_older_commands(void) {
    quorate_replica *second;
    quorate_options *options[] = {local_options(1, 2, PORT), local_options(2, 2, PORT)};
    // The leader must not step down meanwhile.
    for (int i = 0; i < 2; i++) OK(quorate_options_set(options[i], "election_timeout", "2s"));
    OK(quorate_options_set(options[0], "priority", "200"));
    start(options[1], &second);
    create_cluster(options[0]);
    OK(AWAIT(local, quorate_await_leadership, 0).code);
    OK(AWAIT(local, quorate_propose, "", 0, 0).code);
    OK(quorate_stop(second));

    OK(quorate_queue_set_timeout(local, 1000));
    for (int i = 0; i < 60000; i++) OK(quorate_propose(local, "", 0, i));
    quorate_completion done = await(local, QUORATE_OK);
    REQUIRE(done.code == QUORATE_BUSY && done.user_data > 0);
    stop();
}

int main(void) {
    write_file("client.secret", SECRET);
    quorate_options *options = local_options(1, 1, PORT);
    OK(quorate_options_set(options, "remote.listen", CLIENT_PORT));
    OK(quorate_options_set(options, "remote.secret_file", "client.secret"));
    OK(quorate_options_set(options, "transport", "shm:fabric"));
    OK(quorate_options_set(options, "event_bytes_max", "64KiB"));
    create_cluster(options);
    quorate_queue *remote = connect_with(with_secret(SECRET));

    bad_arguments_are_errors(remote);
    outcomes_have_slots(local), outcomes_have_slots(remote);
    a_wrong_secret_fails();
    an_anonymous_client_is_restricted(remote);
    a_session_outgrows_its_queue(remote);
    a_name_fences(remote);
    a_refused_command_leaves_no_gap(remote);
    the_state_machine_keeps_and_ends_sessions(remote);
    a_feed_resumes_from_text(local), a_feed_resumes_from_text(remote);
    a_trimmed_feed_says_where_to_resume(local), a_trimmed_feed_says_where_to_resume(remote);
    a_caller_can_change_how_it_waits();
    a_caller_needs_no_deep_stack(remote);
    freeing_a_client_loses_no_command();
    a_client_upgrades_to_shared_memory();
    quorate_queue_free(remote);
    a_cut_off_holder_is_told();

    a_certificate_names_the_principal();
    a_rejection_overtakes_older_commands();
}
