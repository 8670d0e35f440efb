/* libpflex: reads and writes pflex volumes from inside an application, without NBD. Link with -lpflex.
 * SPDX-License-Identifier: Apache-2.0
 *
 * Errors:  a function that returns int returns a negative errno on failure. pflex_last_error() has the text.
 * Threads: every function may be called from any thread, also on the same handle, except that a handle must not be in
 *          use while or after it is closed. None may be called from a signal handler, or in a child that was forked
 *          while connected. If this process dies, such a child keeps the data directory locked until it ends or calls
 *          exec.
 * Memory:  the library accesses the caller's memory only during calls. Buffers need no alignment.
 * ABI:     within libpflex.so.1, functions, operations and flags are only added, and structures do not change.
 */
#ifndef PFLEX_H
#define PFLEX_H

#include <stddef.h>
#include <stdint.h>

#ifdef __cplusplus
extern "C" {
#endif

#define PFLEX_ABI_MAJOR 1 /* the number in the soname */
#define PFLEX_ABI_MINOR 0 /* rises with each addition */

#define PFLEX_MAX_LENGTH (32u << 20) /* bytes of one read or write */
#define PFLEX_MAX_DEPTH 1024         /* requests of one handle between pflex_submit and pflex_poll */

typedef struct pflex_client pflex_client;
typedef struct pflex_volume pflex_volume;

/* (major << 16 | minor) of the library that is loaded. */
uint32_t pflex_abi_version(void);

/* The text of the last failure in this thread, a failed event included. Never NULL; valid until the thread's next
 * failure. */
const char *pflex_last_error(void);

/* Registers this process as the storage client (SDC) that the configuration file describes. A negative timeout waits
 * for ever. A process may have several clients, also of different clusters; each needs its own data directory. Starts
 * two threads that block all signals. If SIGPIPE has its default action, installs a handler that does nothing.
 *   -EINVAL     the configuration is wrong (or the errno of reading it)
 *   -EBUSY      another client, in this or another process, uses the data directory
 *   -EACCES     the cluster does not know this client, or refuses it
 *   -ETIMEDOUT  no MDM answered */
int pflex_connect(const char *config_path, int timeout_ms, pflex_client **client);

/* Ends the client and frees it. Fails with -EBUSY, and changes nothing, while a volume is open. NULL is ignored. */
int pflex_disconnect(pflex_client *client);

/* Opens a volume, or a snapshot "volume@name". A volume may be opened several times; each handle has its own events.
 *   -ENOENT  it is not mapped to this client
 *   -EACCES  it is encrypted and the client lacks the key, or it is an unmapped snapshot of a mapped volume */
int pflex_open(pflex_client *client, const char *name, pflex_volume **volume);

/* Waits for submitted requests, discards their events and frees the handle. It does not flush. NULL is ignored. */
int pflex_close(pflex_volume *volume);

struct pflex_info {
    uint64_t size;      /* bytes */
    uint32_t alignment; /* of offsets and lengths: 1, or 512 for an encrypted volume. Multiples of 4096 are fastest */
    uint32_t read_only; /* 0 or 1 */
};

/* Describes the volume as it was when this handle was opened. */
int pflex_get_info(pflex_volume *volume, struct pflex_info *info);

/* Flags of a request. */
#define PFLEX_FUA 1u     /* write, trim, zeroes: complete only when on disk, also in a writeback pool */
#define PFLEX_NO_HOLE 2u /* zeroes: keep the space allocated */

/* Blocking IO. Each returns 0 when the whole request is done. After a failed change the content of its range is
 * undefined.
 *   -EINVAL     beyond the end, misaligned, too long, or an unknown flag
 *   -EROFS      the mapping is read-only
 *   -EPERM      the cluster does not allow it
 *   -ENOSPC     the pool stayed full for full_wait_s
 *   -EIO        not done within io_deadline_s, or a flush found that writes were lost
 *   -ESHUTDOWN  the handle is dead: the volume was unmapped, unflushed writes were lost, or the client runs
 *               elsewhere now */
int pflex_read(pflex_volume *volume, void *buffer, size_t length, uint64_t offset);
int pflex_write(pflex_volume *volume, const void *buffer, size_t length, uint64_t offset, uint32_t flags);
/* Makes all changes durable that were complete before the call. */
int pflex_flush(pflex_volume *volume);
/* Frees the whole 4 KiB blocks of the range, which then read as zeros. */
int pflex_trim(pflex_volume *volume, uint64_t length, uint64_t offset, uint32_t flags);
int pflex_write_zeroes(pflex_volume *volume, uint64_t length, uint64_t offset, uint32_t flags);

enum { PFLEX_READ = 1, PFLEX_WRITE = 2, PFLEX_FLUSH = 3, PFLEX_TRIM = 4, PFLEX_WRITE_ZEROES = 5 };

struct pflex_request {
    uint32_t operation;
    uint32_t flags;
    uint64_t offset; /* a flush ignores offset and length */
    uint64_t length;
    void *buffer;       /* write: copied by pflex_submit. read: filled by the pflex_poll that returns its event */
    uint64_t user_data; /* returned in the event */
};

struct pflex_event {
    uint64_t user_data;
    int32_t result; /* as of the blocking call */
    uint32_t reserved;
};

/* A flag of pflex_submit: more calls follow at once, so gather these requests into fewer system calls. They are sent by
 * the next call that waits or submits without this flag, or else after about 20 ms. */
#define PFLEX_SUBMIT_MORE 1u

/* Starts requests, which run in any order, and returns how many it has started. It stops before one that is invalid or
 * does not fit; if that is the first, it returns its error. -EAGAIN: PFLEX_MAX_DEPTH requests or 256 MiB are
 * outstanding, so poll first. */
int pflex_submit(pflex_volume *volume, const struct pflex_request *requests, int count, uint32_t flags);

/* Waits until min requests are complete or the timeout is over, stores up to max events, and returns their number.
 * With min or timeout 0 it does not sleep. A negative timeout waits for ever. Signals do not interrupt it. */
int pflex_poll(pflex_volume *volume, struct pflex_event *events, int min, int max, int timeout_ms);

#ifdef __cplusplus
}
#endif
#endif
