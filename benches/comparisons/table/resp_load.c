// Sends a pipeline of any RESP2 commands in a closed loop, on many connections from one thread.
//
//   resp_load PORT CONNECTIONS MILLISECONDS KEYS REPLIES TLS SUBSCRIBERS < PIPELINE
//
// Each "#####" in the pipeline becomes a random number below KEYS. REPLIES is the number of replies
// to one pipeline. SUBSCRIBERS more connections subscribe to "news", and discard what arrives. The
// output is the number of pipelines and the seconds that they took. An error reply is fatal.

#define _GNU_SOURCE
#include <arpa/inet.h>
#include <netinet/tcp.h>
#include <openssl/ssl.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <unistd.h>

#include "clock.h"

#define PLACEHOLDER "#####"
#define DIGITS 5
#define PLACEHOLDERS_MAX 4096
#define EVENTS_MAX 256
#define OVERRUN_SECONDS 60

struct connection {
    int socket;
    SSL *tls;
    bool is_subscriber;
    // Values that are still missing from the replies to the pipeline, including nested ones.
    long missing;
    // The first byte of the line that is being parsed, or 0 between lines.
    char type;
    long number;
    bool is_negative;
    // What is left of a bulk string and its line end.
    long skip;
};

static struct {
    char text[4 << 20];
    int size, replies, keys, placeholder_count;
    char *placeholders[PLACEHOLDERS_MAX];
} pipeline;

static char received[256 << 10];

static void require(bool holds, const char *message) {
    if (holds) return;
    fprintf(stderr, "error: %s\n", message);
    exit(1);
}

static void read_pipeline(void) {
    pipeline.size = (int)fread(pipeline.text, 1, sizeof pipeline.text - 1, stdin);
    require(feof(stdin), "the pipeline is too long");
    for (char *at = pipeline.text; (at = strstr(at, PLACEHOLDER)); at += DIGITS) {
        require(pipeline.placeholder_count < PLACEHOLDERS_MAX, "the pipeline has too many keys");
        pipeline.placeholders[pipeline.placeholder_count++] = at;
    }
}

static void transmit(struct connection *link, const char *data, int size) {
    long sent = link->tls ? SSL_write(link->tls, data, size) : write(link->socket, data, size);
    require(sent == size, "cannot send");
}

// Returns 0 if TLS has only consumed a record of its own.
static long receive(struct connection *link) {
    long size = link->tls ? SSL_read(link->tls, received, sizeof received)
                          : read(link->socket, received, sizeof received);
    if (link->tls && SSL_get_error(link->tls, (int)size) == SSL_ERROR_WANT_READ) return 0;
    require(size > 0, "the server closed the connection");
    return size;
}

static void send_pipeline(struct connection *link) {
    // A linear congruential generator: the keys must be spread, not unpredictable.
    static uint64_t state = 1;
    for (int i = 0; i < pipeline.placeholder_count; i++) {
        state = state * 6364136223846793005u + 1;
        unsigned key = (unsigned)(state >> 33) % pipeline.keys;
        for (int digit = DIGITS - 1; digit >= 0; digit--, key /= 10) {
            pipeline.placeholders[i][digit] = (char)('0' + key % 10);
        }
    }
    link->missing = pipeline.replies;
    transmit(link, pipeline.text, pipeline.size);
}

static void end_line(struct connection *link) {
    if (link->type == '$' && !link->is_negative) {
        link->skip = link->number + 2;
    } else {
        link->missing += (link->type == '*' && !link->is_negative ? link->number : 0) - 1;
    }
    link->type = 0;
}

// Counts the values in `received`, which may begin and end anywhere in a reply.
static void parse(struct connection *link, long size) {
    for (long at = 0; at < size;) {
        if (link->skip > 0) {
            long skipped = link->skip < size - at ? link->skip : size - at;
            at += skipped;
            link->skip -= skipped;
            link->missing -= link->skip == 0;
            continue;
        }

        char byte = received[at++];
        if (!link->type) {
            if (byte == '-') require(false, strndup(received + at, size - at));
            link->type = byte;
            link->number = link->is_negative = 0;
        } else if (byte == '\n') {
            end_line(link);
        } else if (byte == '-') {
            link->is_negative = true;
        } else if (byte != '\r' && (link->type == '$' || link->type == '*')) {
            link->number = link->number * 10 + (byte - '0');
        }
    }
}

static void open_connection(struct connection *link, int port, SSL_CTX *tls) {
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(port),
                                  .sin_addr = {htonl(INADDR_LOOPBACK)}};
    link->socket = socket(AF_INET, SOCK_STREAM, 0);
    require(connect(link->socket, (void *)&address, sizeof address) == 0, "cannot connect");
    setsockopt(link->socket, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
    if (tls) {
        link->tls = SSL_new(tls);
        SSL_set_fd(link->tls, link->socket);
        require(SSL_connect(link->tls) == 1, "the TLS handshake failed");
    }
    if (link->is_subscriber) {
        const char *command = "SUBSCRIBE news\r\n";
        transmit(link, command, (int)strlen(command));
        while (receive(link) == 0) continue;
    }
}

int main(int count, char **arguments) {
    require(count == 8, "expected PORT CONNECTIONS MILLISECONDS KEYS REPLIES TLS SUBSCRIBERS");
    int port = atoi(arguments[1]), senders = atoi(arguments[2]), ms = atoi(arguments[3]);
    int subscribers = atoi(arguments[7]);
    pipeline.keys = atoi(arguments[4]);
    pipeline.replies = atoi(arguments[5]);
    read_pipeline();

    SSL_CTX *tls = atoi(arguments[6]) ? SSL_CTX_new(TLS_client_method()) : NULL;
    // Otherwise a session ticket would block the read until a reply arrives.
    if (tls) SSL_CTX_clear_mode(tls, SSL_MODE_AUTO_RETRY);
    int epoll = epoll_create1(0);
    struct connection *links = calloc(senders + subscribers, sizeof *links);
    require(links, "out of memory");
    for (int i = 0; i < senders + subscribers; i++) {
        links[i].is_subscriber = i >= senders;
        open_connection(&links[i], port, tls);
        struct epoll_event event = {.events = EPOLLIN, .data.ptr = &links[i]};
        require(epoll_ctl(epoll, EPOLL_CTL_ADD, links[i].socket, &event) == 0, "cannot poll");
    }

    long done = 0;
    double start = now_seconds(), end = start + ms / 1e3;
    for (int i = 0; i < senders; i++) send_pipeline(&links[i]);
    while (senders > 0) {
        require(now_seconds() < end + OVERRUN_SECONDS, "timed out waiting for a reply");
        struct epoll_event events[EVENTS_MAX];
        int ready = epoll_wait(epoll, events, EVENTS_MAX, 100);
        for (int i = 0; i < ready; i++) {
            struct connection *link = events[i].data.ptr;
            long size = receive(link);
            if (link->is_subscriber || size == 0) continue;
            parse(link, size);
            if (link->missing > 0) continue;

            done++;
            if (now_seconds() < end) {
                send_pipeline(link);
            } else {
                senders--;
            }
        }
    }
    printf("%ld %f\n", done, now_seconds() - start);
}
