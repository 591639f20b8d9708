// Does the minimum work that a Quorate commit requires, between two processes over shared memory.
//
// It uses Quorate's formats: a ring record (header, table, batch and trailer, or 192 bytes for a
// 64-byte command), a log record with its own header, a row of two cache lines, a session check
// and a digest. All checksums are computed and verified. There are no elections, timers or
// metrics.
//
//   cc -O2 -msse4.2 -mclwb -mprfchw -o floor floor.c
//   ./floor CORE CORE [WORD...]   Print the median latency of a commit in nanoseconds
//     durable     non-temporal stores and a fence before each vote
//     revocable   the fence protocol of ffi/src/shm around each write
#define _GNU_SOURCE
#include <immintrin.h>
#include <sched.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

typedef uint8_t u8;
typedef uint32_t u32;
typedef uint64_t u64;
#define STAGE __attribute__((noinline, noclone))
#define INLINE static inline __attribute__((always_inline))
#define CHECK(condition) do { if (__builtin_expect(!(condition), 0)) abort(); } while (0)
#define LOAD(at) __atomic_load_n((u64 *)(at), __ATOMIC_ACQUIRE)

enum { COMMAND = 64, RECORD_MAX = 512, WINDOW = 64, LOG_BYTES = 64 << 20, SAMPLES = 200000 };
static const u64 INCARNATION = 0x1234567, BALLOT = 1 << 16 | 1, SESSION = 9;
static int durable, revocable;
static const u64 ring_bytes = 16 << 20;

static u8 *ring, *row;
static u64 *device;

struct replica {
    u64 sequence, position, row_sequence, consumed, now_ms;
    u64 accepted, commit, applied, next_sequence, submitted, digest, log_offset, reply_length;
    u64 *request;
    u8 *log;
    // The records of the newest slots, as they were sent or received.
    _Alignas(64) u8 window[WINDOW][RECORD_MAX];
    u8 reply[64];
};

INLINE u64 get(const u8 *at) { u64 word; memcpy(&word, at, 8); return word; }
INLINE u32 get32(const u8 *at) { u32 word; memcpy(&word, at, 4); return word; }
INLINE void put(u8 *at, u64 word) { memcpy(at, &word, 8); }
INLINE void put32(u8 *at, u32 word) { memcpy(at, &word, 4); }

INLINE u32 crc(u64 state, const u8 *at, u64 length) {
    for (; length >= 8; at += 8, length -= 8) state = _mm_crc32_u64(state, get(at));
    if (length >= 4) state = _mm_crc32_u32(state, get32(at)), at += 4, length -= 4;
    for (; length; at++, length--) state = _mm_crc32_u8(state, *at);
    return state;
}
INLINE u32 seed(void) { return _mm_crc32_u64(~0u, INCARNATION); }
INLINE u64 scramble(u64 x) {
    x += 0x9e3779b97f4a7c15;
    x = (x ^ x >> 30) * 0xbf58476d1ce4e5b9;
    x = (x ^ x >> 27) * 0x94d049bb133111eb;
    return x ^ x >> 31;
}
INLINE u64 trailer(u64 sequence, u64 length) {
    return scramble(scramble(scramble(INCARNATION) + sequence) + length);
}
INLINE u64 trailer_at(u64 length) { return (76 + length + 7) & ~7ul; }
INLINE u64 record_bytes(u64 length) { return (trailer_at(length) + 8 + 63) & ~63ul; }
INLINE u64 nanos(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000000000ul + now.tv_nsec;
}

// Whole lines, the last one first: the word that the reader polls arrives last.
INLINE void copy_lines(u8 *to, const u8 *from, u64 length) {
    for (; length; length -= 64)
        for (int at = 16; at <= 64; at += 16) {
            __m128i part = _mm_loadu_si128((const __m128i *)(from + length - at));
            _mm_storeu_si128((__m128i *)(to + length - at), part);
            __asm__ volatile("" ::: "memory");
        }
}

INLINE void write_remote(struct replica *self, u8 *to, const u8 *from, u64 length) {
    if (revocable) {
        __atomic_store_n(self->request, 1, __ATOMIC_SEQ_CST);
        CHECK(LOAD(device) == 0);
    }
    copy_lines(to, from, length);
    if (revocable) {
        _mm_mfence();
        CHECK(LOAD(device) == 0);
        __atomic_store_n(self->request, 0, __ATOMIC_RELEASE);
    }
}

INLINE void append(struct replica *self, u64 slot, const u8 *record) {
    u64 length = get32(record + 4), bytes = 64 + ((length + 15) & ~15ul);
    if (self->log_offset + bytes > LOG_BYTES) self->log_offset = 0;
    u8 *to = self->log + self->log_offset;
    u64 header[8] = {0x43455251, 2 | length << 32, slot, BALLOT, self->commit, BALLOT,
                     self->log_offset, get32(record + 72)};
    u32 sum = crc(_mm_crc32_u64(seed(), self->log_offset), (u8 *)(header + 1), 56);
    header[0] |= (u64)~sum << 32;
    for (int word = 0; word < 8; word++)
        if (durable) _mm_stream_si64((long long *)to + word, header[word]);
        else put(to + 8 * word, header[word]);
    for (u64 at = 64; at < bytes; at += 16) {
        __m128i part = _mm_loadu_si128((const __m128i *)(record + 12 + at));
        if (durable) _mm_stream_si128((__m128i *)(to + at), part);
        else _mm_store_si128((__m128i *)(to + at), part);
    }
    if (durable) _mm_sfence();
    self->log_offset += bytes;
}

STAGE u64 state_machine(const u8 *command, u64 length, u8 *reply) {
    __asm__ volatile("" :: "r"(command), "r"(length), "r"(reply) : "memory");
    return 0;
}

INLINE void apply(struct replica *self) {
    while (self->applied < self->commit) {
        u64 slot = ++self->applied;
        const u8 *record = self->window[slot % WINDOW], *batch = record + 76;
        self->digest = scramble(self->digest ^ (slot << 32 | get32(record + 72)));
        if (get(batch) > self->now_ms) self->now_ms = get(batch);
        CHECK(get(batch + 8) == SESSION && get(batch + 16) == self->next_sequence);
        self->next_sequence += get32(batch + 32);
        self->reply[0] = state_machine(batch + 41, batch[40], self->reply + 1);
        self->reply_length = 1 + self->reply[0];
        self->digest = scramble(self->digest ^ ~crc(~0u, self->reply, self->reply_length));
    }
}

STAGE void leader_ship(struct replica *self, const u8 *command, u64 now) {
    u64 slot = ++self->accepted, length = 41 + COMMAND, bytes = record_bytes(length);
    u8 *record = self->window[slot % WINDOW], *batch = record + 76;
    put(batch, now / 1000000);
    put(batch + 8, SESSION);
    put(batch + 16, ++self->submitted);
    put(batch + 24, self->submitted);
    put(batch + 32, 1 | (u64)(1 + COMMAND) << 32);
    batch[40] = COMMAND;
    memcpy(batch + 41, command, COMMAND);

    // Instead of a pad record, both ends skip the last bytes of the ring.
    if ((self->position & (ring_bytes - 1)) + RECORD_MAX > ring_bytes)
        self->position = (self->position | (ring_bytes - 1)) + 1;
    CHECK(self->position + bytes - self->consumed <= ring_bytes);
    put(record, 0x41015251 | length << 32);
    put(record + 8, ++self->sequence);
    put(record + 16, BALLOT);
    put(record + 24, slot);
    put(record + 32, self->commit);
    put(record + 40, 1);
    put(record + 48, self->position);
    put(record + 64, 1 | length << 32);
    put32(record + 72, ~crc(~0u, batch, length));
    put32(record + 60, ~crc(crc(seed(), record, 60), record + 64, 12));
    put(record + trailer_at(length), trailer(self->sequence, length));
    u8 *to = ring + (self->position & (ring_bytes - 1));
    write_remote(self, to, record, bytes);
    self->position += bytes;
}

STAGE void leader_append(struct replica *self) {
    append(self, self->accepted, self->window[self->accepted % WINDOW]);
}

INLINE u32 line_sum(const u8 *line) { return ~crc(crc(seed(), line, 4), line + 8, 56); }

STAGE int follower_vote(struct replica *self) {
    if ((self->position & (ring_bytes - 1)) + RECORD_MAX > ring_bytes)
        self->position = (self->position | (ring_bytes - 1)) + 1;
    const u8 *from = ring + (self->position & (ring_bytes - 1));
    if (LOAD(from + 8) != self->sequence + 1) return 0;

    // The copy is validated, not the ring.
    u8 *record = self->window[(self->accepted + 1) % WINDOW];
    u64 length = get32(from + 4);
    if (record_bytes(length) > RECORD_MAX) return 0;
    copy_lines(record, from, record_bytes(length));
    if (get(record) != (0x41015251 | length << 32) || get(record + 48) != self->position
        || get(record + trailer_at(length)) != trailer(self->sequence + 1, length)
        || get32(record + 60) != (u32)~crc(crc(seed(), record, 60), record + 64, 12)
        || get32(record + 72) != (u32)~crc(~0u, record + 76, length))
        return 0;
    CHECK(get(record + 16) == BALLOT && get(record + 24) == self->accepted + 1);
    self->sequence++;
    self->position += record_bytes(length);
    self->commit = get(record + 32);
    append(self, ++self->accepted, record);

    u64 sequence = ++self->row_sequence;
    _Alignas(64) u64 words[16] = {0, sequence, BALLOT, BALLOT, self->accepted, self->position, 0, 0,
                                  0, sequence, self->commit, self->applied, 0, 0, 0, INCARNATION};
    words[0] = (u64)line_sum((u8 *)words) << 32;
    words[8] = (u64)line_sum((u8 *)(words + 8)) << 32;
    write_remote(self, row, (u8 *)words, 128);
    return 1;
}

STAGE void follower_apply(struct replica *self) { apply(self); }

STAGE int leader_commit(struct replica *self) {
    if (LOAD(row + 8) <= self->row_sequence) return 0;
    _Alignas(64) u8 copy[128];
    copy_lines(copy, row, 128);
    if (get32(copy + 4) != line_sum(copy)) return 0;
    if (get(copy + 72) != get(copy + 8) || get32(copy + 68) != line_sum(copy + 64)) return 0;
    CHECK(get(copy + 16) == BALLOT && get(copy + 24) == BALLOT);
    self->row_sequence = get(copy + 8);
    self->consumed = get(copy + 40);

    u64 vote = get(copy + 32);
    self->commit = vote < self->accepted ? vote : self->accepted;
    apply(self);
    return self->applied == self->accepted;
}

static void *map(u64 bytes) {
    void *at = mmap(0, bytes, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    CHECK(at != MAP_FAILED);
    return memset(at, 0, bytes);
}

static struct replica *start(int core) {
    cpu_set_t cores;
    CPU_ZERO(&cores);
    CPU_SET(core, &cores);
    CHECK(sched_setaffinity(0, sizeof cores, &cores) == 0);

    // Maps the pages of the ring into this process.
    for (u64 at = 0; at < ring_bytes; at += 4096) ((volatile u8 *)ring)[at] = 0;
    struct replica *self = map(sizeof *self);
    self->log = map(LOG_BYTES);
    self->next_sequence = 1;
    self->request = map(64);
    return self;
}

static int compare(const void *a, const void *b) {
    return *(u32 *)a < *(u32 *)b ? -1 : *(u32 *)a > *(u32 *)b;
}

int main(int count, char **words) {
    if (count < 3) return fprintf(stderr, "usage: floor CORE CORE [durable] [revocable]\n"), 2;
    for (int at = 3; at < count; at++) {
        if (!strcmp(words[at], "durable")) durable = 1;
        else if (!strcmp(words[at], "revocable")) revocable = 1;
        else return fprintf(stderr, "unknown word: %s\n", words[at]), 2;
    }
    ring = map(ring_bytes), row = map(4096), device = map(4096);
    u8 command[COMMAND];
    memset(command, 7, sizeof command);

    int ready[2];
    CHECK(pipe(ready) == 0);
    pid_t child = fork();
    CHECK(child >= 0);
    if (child == 0) {
        prctl(PR_SET_PDEATHSIG, SIGKILL);
        struct replica *follower = start(atoi(words[2]));
        CHECK(write(ready[1], "", 1) == 1);
        for (;;)
            if (follower_vote(follower)) follower_apply(follower);
            else _mm_pause();
    }

    close(ready[1]);
    struct replica *leader = start(atoi(words[1]));
    u32 *times = map(SAMPLES * sizeof *times);
    char byte;
    CHECK(read(ready[0], &byte, 1) == 1);
    u64 before = nanos(), end = before + 1000000000, taken = 0;
    for (; taken < SAMPLES && before < end; taken++) {
        leader_ship(leader, command, nanos());
        leader_append(leader);
        while (!leader_commit(leader)) _mm_pause();
        u64 now = nanos();
        times[taken] = now - before;
        before = now;
    }
    kill(child, SIGKILL);
    waitpid(child, 0, 0);
    qsort(times, taken, sizeof *times, compare);
    printf("%u\n", times[taken / 2]);
    return 0;
}
