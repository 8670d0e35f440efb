/* An application on libpflex, run by main.rs beside it: app STORY CONFIG. Exits with 1 on the first failure. */
#define _POSIX_C_SOURCE 200809L
#include <pflex.h>

#include <dirent.h>
#include <errno.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define BLOCK 4096
#define MIB (1 << 20)
#define SIZE (64 * MIB)
#define DEPTH 32
#define EXPECT(call, wanted) expect(call, wanted, #call, __LINE__)

/* The layout that libpflex.so.1 promises. */
_Static_assert(sizeof(struct pflex_request) == 40 && sizeof(struct pflex_event) == 16 && sizeof(struct pflex_info) == 16, "ABI");

static pflex_client *client;
static pflex_volume *volume;
static struct pflex_event events[PFLEX_MAX_DEPTH];

static void expect(long got, long wanted, const char *call, int line)
{
    if (got == wanted)
        return;
    fprintf(stderr, "app.c:%d: %s is %ld, not %ld; last error: %s\n", line, call, got, wanted, pflex_last_error());
    _Exit(1);
}

/* Waits for the test to perform a step. The library is not called meanwhile. */
static void pause_for(const char *step)
{
    puts(step);
    fflush(stdout);
    EXPECT(getchar(), '\n');
}

static void *stamp(uint64_t *block, uint64_t value)
{
    for (int n = 0; n < BLOCK / 8; n++)
        block[n] = value;
    return block;
}

static void expect_block(pflex_volume *from, uint64_t offset, uint64_t value)
{
    uint64_t got[BLOCK / 8], wanted[BLOCK / 8];
    EXPECT(pflex_read(from, stamp(got, ~value), BLOCK, offset), 0);
    EXPECT(memcmp(got, stamp(wanted, value), BLOCK), 0);
}

/* The first block of chunk n gets the stamp first + n. All come from one buffer, which pflex_submit must have copied. */
static void submit_writes(uint64_t first, uint32_t flags)
{
    uint64_t block[BLOCK / 8];
    for (uint64_t n = 0; n < DEPTH; n++) {
        struct pflex_request write = { PFLEX_WRITE, 0, n * MIB, BLOCK, stamp(block, first + n), n };
        EXPECT(pflex_submit(volume, &write, 1, flags), 1);
    }
}

static void expect_each_event_once(int min, int timeout_ms)
{
    uint64_t seen = 0;
    for (int left = DEPTH, count; left > 0; left -= count) {
        count = pflex_poll(volume, events, min, 8, timeout_ms);
        EXPECT(count >= min && count <= 8, 1);
        for (int n = 0; n < count; n++) {
            EXPECT(events[n].result, 0);
            seen += 1ull << events[n].user_data;
        }
    }
    EXPECT(seen, (1ull << DEPTH) - 1);
    EXPECT(pflex_poll(volume, events, 1, 1, 1), 0);
}

static void bad_arguments(const char *config)
{
    char byte;
    pflex_client *second;
    pflex_volume *other;
    struct pflex_request batch[] = { { .operation = PFLEX_FLUSH }, { .operation = 99 }, { .operation = PFLEX_FLUSH } };
    struct pflex_request largest = { PFLEX_READ, 0, SIZE - PFLEX_MAX_LENGTH, PFLEX_MAX_LENGTH, malloc(PFLEX_MAX_LENGTH), 0 };

    EXPECT(pflex_connect(NULL, 0, &second), -EINVAL);
    EXPECT(pflex_connect(config, 0, NULL), -EINVAL);
    EXPECT(pflex_connect("/nonexistent", 0, &second), -ENOENT);
    EXPECT(pflex_connect("/dev/null", 0, &second), -EINVAL);
    EXPECT(pflex_connect(config, 0, &second), -EBUSY);
    EXPECT(pflex_disconnect(client), -EBUSY);
    EXPECT(pflex_open(NULL, "db", &other), -EINVAL);
    EXPECT(pflex_open(client, "", &other), -EINVAL);
    EXPECT(pflex_open(client, "demo", &other), -ENOENT);
    EXPECT(strstr(pflex_last_error(), "demo") != NULL, 1);
    EXPECT(pflex_get_info(volume, NULL), -EINVAL);
    EXPECT(pflex_read(NULL, &byte, 1, 0), -EINVAL);
    EXPECT(pflex_read(volume, NULL, 1, 0), -EINVAL);
    EXPECT(pflex_read(volume, &byte, 1, SIZE), -EINVAL);
    EXPECT(pflex_read(volume, &byte, PFLEX_MAX_LENGTH + 1, 0), -EINVAL);
    EXPECT(pflex_write(volume, &byte, SIZE_MAX, 0, 0), -EINVAL);
    EXPECT(pflex_write(volume, &byte, 1, UINT64_MAX, 0), -EINVAL);
    EXPECT(pflex_write(volume, &byte, 1, 0, PFLEX_NO_HOLE), -EINVAL);
    EXPECT(pflex_write(volume, NULL, 0, SIZE, 0), 0);
    EXPECT(pflex_trim(volume, UINT64_MAX, 1, 0), -EINVAL);
    EXPECT(pflex_poll(volume, events, 2, 1, 0), -EINVAL);
    EXPECT(pflex_poll(volume, NULL, 0, 1, 0), -EINVAL);
    EXPECT(pflex_submit(volume, batch, -1, 0), -EINVAL);
    EXPECT(pflex_submit(volume, batch + 1, 2, 0), -EINVAL);
    EXPECT(pflex_close(NULL) | pflex_disconnect(NULL), 0);

    for (int n = 0; n < PFLEX_MAX_DEPTH; n++)
        EXPECT(pflex_submit(volume, batch, 3, 0), 1);
    EXPECT(pflex_submit(volume, batch, 1, 0), -EAGAIN);
    EXPECT(pflex_poll(volume, events, PFLEX_MAX_DEPTH, PFLEX_MAX_DEPTH, -1), PFLEX_MAX_DEPTH);
    for (int n = 0; n < 9; n++)
        EXPECT(pflex_submit(volume, &largest, 1, 0), n < 8 ? 1 : -EAGAIN);
    EXPECT(pflex_poll(volume, events, 8, 8, -1), 8);
    free(largest.buffer);
}

/* Unaligned, across chunks, and with holes at both ends. */
static void blocking_calls(void)
{
    static char model[4 * MIB], got[4 * MIB];
    const uint64_t at = 40 * MIB;

    for (int n = MIB + 7; n < 2 * MIB + 100; n++)
        model[n] = 1 + n % 113;
    EXPECT(pflex_write(volume, model + MIB + 7, MIB + 93, at + MIB + 7, PFLEX_FUA), 0);
    EXPECT(pflex_trim(volume, BLOCK + 10, at + MIB + BLOCK, 0), 0);
    memset(model + MIB + BLOCK, 0, BLOCK);
    EXPECT(pflex_write_zeroes(volume, 10, at + 2 * MIB - 5, PFLEX_NO_HOLE), 0);
    memset(model + 2 * MIB - 5, 0, 10);
    EXPECT(pflex_flush(volume), 0);
    EXPECT(pflex_read(volume, memset(got, 0xff, sizeof got), sizeof got, at), 0);
    EXPECT(memcmp(got, model, sizeof got), 0);
}

static void *write_and_read(void *offset)
{
    uint64_t block[BLOCK / 8], at = (uintptr_t)offset;
    for (int n = 0; n < 50; n++) {
        EXPECT(pflex_write(volume, stamp(block, at + n), BLOCK, at, 0), 0);
        expect_block(volume, at, at + n);
    }
    return NULL;
}

/* While other threads make blocking calls on the same handle. */
static void queued_calls(void)
{
    static uint64_t blocks[DEPTH][BLOCK / 8], wanted[BLOCK / 8];
    struct pflex_request reads[DEPTH];
    pthread_t threads[3];

    for (uintptr_t n = 0; n < 3; n++)
        EXPECT(pthread_create(&threads[n], NULL, write_and_read, (void *)((50 + n) * MIB)), 0);
    submit_writes(100, 0);
    expect_each_event_once(8, -1);
    for (int n = 0; n < 3; n++)
        pthread_join(threads[n], NULL);
    for (uint64_t n = 0; n < DEPTH; n++)
        reads[n] = (struct pflex_request){ PFLEX_READ, 0, n * MIB, BLOCK, blocks[n], n };
    EXPECT(pflex_submit(volume, reads, DEPTH, 0), DEPTH);
    expect_each_event_once(0, 0);
    for (int n = 0; n < DEPTH; n++)
        EXPECT(memcmp(blocks[n], stamp(wanted, 100 + n), BLOCK), 0);
}

static void faults(void)
{
    pflex_volume *snapshot;
    char byte = 0;

    submit_writes(200, PFLEX_SUBMIT_MORE);
    pause_for("snapshot");
    expect_each_event_once(1, -1);

    pause_for("freeze a server");
    submit_writes(300, 0);
    pause_for("kill it");
    raise(SIGPIPE); /* as a write to its socket may */
    expect_each_event_once(1, -1);

    EXPECT(pflex_open(client, "db@idle", &snapshot), 0);
    expect_block(snapshot, MIB, 201);
    EXPECT(pflex_write(snapshot, &byte, 1, 0, 0), -EROFS);
    pause_for("unmap the snapshot");
    EXPECT(pflex_read(snapshot, &byte, 1, 0), -ESHUTDOWN);
    EXPECT(pflex_close(snapshot), 0);
    submit_writes(400, PFLEX_SUBMIT_MORE); /* closing waits for these */
}

static void encrypted(void)
{
    uint64_t block[BLOCK / 8];

    EXPECT(pflex_write(volume, stamp(block, 7), BLOCK, 0, 0), 0);
    EXPECT(pflex_write(volume, block, 1, 0, 0), -EINVAL);
    expect_block(volume, 0, 7);
    pause_for("take over");
    EXPECT(pflex_write(volume, stamp(block, 8), BLOCK, 0, 0) < 0, 1);
}

static int open_files(void)
{
    int count = 0;
    DIR *dir = opendir("/proc/self/fd");
    while (readdir(dir))
        count++;
    closedir(dir);
    return count;
}

/* A child that keeps all inherited files open until this process ends. */
static void fork_idle_child(void)
{
    int ends[2];
    char byte;

    EXPECT(pipe(ends), 0);
    if (fork() == 0) {
        close(ends[1]);
        _Exit(read(ends[0], &byte, 1));
    }
}

static void start_session(const char *story, const char *config)
{
    struct pflex_info info;

    EXPECT(pflex_connect(config, strcmp(story, "impatient") ? -1 : 100, &client), 0);
    EXPECT(pflex_open(client, "db", &volume), 0);
    EXPECT(pflex_get_info(volume, &info), 0);
    EXPECT(info.size == SIZE && !info.read_only, 1);
    if (!strcmp(story, "io")) {
        bad_arguments(config);
        blocking_calls();
        queued_calls();
        faults();
    } else if (!strcmp(story, "encrypted")) {
        EXPECT(info.alignment, 512);
        encrypted();
    } else {
        expect_block(volume, 0, 7);
    }
}

static void end_session(void)
{
    EXPECT(pflex_close(volume), 0);
    EXPECT(pflex_disconnect(client), 0);
}

int main(int argc, char **argv)
{
    EXPECT(argc, 3);
    EXPECT(pflex_abi_version(), PFLEX_ABI_MAJOR << 16 | PFLEX_ABI_MINOR);
    start_session(argv[1], argv[2]);
    if (!strcmp(argv[1], "read twice")) {
        fork_idle_child();
        end_session();
        int before = open_files();
        start_session(argv[1], argv[2]);
        end_session();
        EXPECT(open_files(), before);
        return 0;
    }
    return atexit(end_session); /* which runs after the destructors of thread-locals */
}
