/* An fio engine that shows what this machine allows any networked block store: loopback TCP, direct IO through io_uring
 * and group commit, but no metadata, checksums, authorisation, checkpoints or polling. Its servers are threads of fio.
 *
 *   fio --thread --ioengine=PATH/fio-floor.so --disk=FILE [--servers=3] [--devices=1] [--layout=thread] [--shards=1] ...
 *
 * A read goes to its chunk's primary. With --shards=K, K-1 of K reads go on to another server, as for sealed data. A
 * write is appended to the journals of two servers. FILE must be written beforehand, and is overwritten.
 */
#include "fio.h"
#include "optgroup.h"

#include <liburing.h>
#include <netinet/tcp.h>
#include <sys/epoll.h>

#define MAX_DEVICES 24
#define MAX_DEPTH 128
/* Limits the data in flight to what the sockets hold, so that no two servers wait for each other in send(). */
#define MAX_BYTES (1 << 20)
#define BUFFER_BYTES (2 * MAX_BYTES)
#define CHUNK_BYTES (1 << 20)

enum layout { THREAD_PER_DEVICE, LOOP_PER_SERVER, CONNECTION_PER_SERVER };
enum kind { READ_REQUEST, SHARD_REQUEST, WRITE_REQUEST, COPY_REQUEST, REPLY };

struct options {
    void *thread_data; /* fio reserves offset 0 */
    char *disk;
    unsigned int servers, devices, layout, shards;
};

struct message {
    uint64_t offset;
    uint32_t length, payload_bytes;
    uint16_t slot, device, kind;
};

struct connection {
    int socket;
    size_t received, unsent;
    char input[BUFFER_BYTES], output[BUFFER_BYTES];
};

/* The part of a request that one device works on. */
struct task {
    struct message message;
    struct connection *caller;
    struct task *next_in_batch;
    int awaited;
    char *data;
};

struct journal {
    struct task *gathered, *written;
    char *buffers[2];
    size_t gathered_bytes;
    uint64_t position;
};

/* A thread of a server, or the client. */
struct loop {
    pthread_t thread;
    int epoll, connection_count;
    struct io_uring ring;
    struct connection *connections[MAX_DEVICES * MAX_DEVICES];
};

static struct options config;
static int disk, device_count, completed_count;
static uint64_t disk_bytes;
static struct loop loops[MAX_DEVICES + 1], *const client = &loops[MAX_DEVICES];
static struct connection *links[MAX_DEVICES + 1][MAX_DEVICES + 1];
static struct journal journals[MAX_DEVICES];
/* By fio's index of the request: the primary's task, and that of the second server. */
static struct task tasks[MAX_DEPTH][2];
static struct io_u *requests[MAX_DEPTH], *completed[MAX_DEPTH];

static long checked(long result, const char *what)
{
    if (result < 0) {
        log_err("floor: %s: %s\n", what, strerror(result == -1 ? errno : -result));
        _exit(1);
    }
    return result;
}

static void *aligned(size_t bytes)
{
    void *memory = NULL;

    checked(-posix_memalign(&memory, 4096, bytes), "allocation");
    return memory;
}

/* Device d is on server d % servers, so the next device is on another server. MAX_DEVICES stands for the client. */
static int endpoint_of(int device)
{
    return config.layout == CONNECTION_PER_SERVER && device != MAX_DEVICES ? device % (int)config.servers : device;
}

static struct loop *loop_of(int device)
{
    return &loops[config.layout != THREAD_PER_DEVICE && device != MAX_DEVICES ? device % (int)config.servers : device];
}

static void push(struct connection *connection, struct message message, const void *payload)
{
    memcpy(connection->output + connection->unsent, &message, sizeof message);
    memcpy(connection->output + connection->unsent + sizeof message, payload, message.payload_bytes);
    connection->unsent += sizeof message + message.payload_bytes;
}

static void forward(int from, int to, struct message message, enum kind kind, const void *payload)
{
    message.device = to;
    message.kind = kind;
    push(links[endpoint_of(from)][endpoint_of(to)], message, payload);
}

static void flush(struct loop *loop)
{
    for (int i = 0; i < loop->connection_count; i++) {
        struct connection *connection = loop->connections[i];

        for (size_t sent = 0; sent < connection->unsent;)
            sent += checked(send(connection->socket, connection->output + sent, connection->unsent - sent, 0), "send");
        connection->unsent = 0;
    }
}

static void finish(struct task *task, const void *data)
{
    struct message reply = task->message;

    if (--task->awaited)
        return;
    reply.payload_bytes = reply.kind == READ_REQUEST || reply.kind == SHARD_REQUEST ? reply.length : 0;
    reply.kind = REPLY;
    push(task->caller, reply, data);
}

static void serve(struct loop *loop, struct connection *caller, struct message message, const char *payload)
{
    struct task *task = &tasks[message.slot][message.kind == SHARD_REQUEST || message.kind == COPY_REQUEST];
    struct journal *journal = &journals[message.device];
    int shard = message.offset % CHUNK_BYTES * config.shards / CHUNK_BYTES;

    if (message.kind == REPLY)
        return finish(task, payload);
    *task = (struct task){ .message = message, .caller = caller, .awaited = 1, .data = task->data };
    if (message.kind == READ_REQUEST && shard) {
        forward(message.device, (message.device + shard) % device_count, message, SHARD_REQUEST, payload);
    } else if (message.kind == READ_REQUEST || message.kind == SHARD_REQUEST) {
        struct io_uring_sqe *entry = io_uring_get_sqe(&loop->ring);

        io_uring_prep_read(entry, disk, task->data, message.length, message.offset);
        io_uring_sqe_set_data(entry, task);
    } else {
        memcpy(journal->buffers[0] + journal->gathered_bytes, payload, message.length);
        journal->gathered_bytes += message.length;
        task->next_in_batch = journal->gathered;
        journal->gathered = task;
    }
    if (message.kind == WRITE_REQUEST) {
        task->awaited++;
        forward(message.device, (message.device + 1) % device_count, message, COPY_REQUEST, payload);
    }
}

static void complete(struct message reply, const char *payload)
{
    memcpy(requests[reply.slot]->xfer_buf, payload, reply.payload_bytes);
    completed[completed_count++] = requests[reply.slot];
}

static void receive(struct loop *loop, struct connection *from)
{
    struct message message;
    size_t used = 0;

    from->received += checked(recv(from->socket, from->input + from->received, BUFFER_BYTES - from->received, 0), "recv");
    for (; from->received - used >= sizeof message; used += sizeof message + message.payload_bytes) {
        memcpy(&message, from->input + used, sizeof message);
        if (from->received - used < sizeof message + message.payload_bytes)
            break;
        if (loop == client)
            complete(message, from->input + used + sizeof message);
        else
            serve(loop, from, message, from->input + used + sizeof message);
    }
    memmove(from->input, from->input + used, from->received -= used);
}

static void wait_and_receive(struct loop *loop)
{
    struct epoll_event events[MAX_DEVICES];
    int count = epoll_wait(loop->epoll, events, MAX_DEVICES, -1);

    for (int i = 0; i < count; i++)
        if (events[i].data.ptr)
            receive(loop, events[i].data.ptr);
}

/* Each device has an equal part of the disk as its journal, and one batch in flight. */
static void start_batch(struct loop *loop, int device)
{
    struct journal *journal = &journals[device];
    uint64_t capacity = disk_bytes / device_count / MAX_BYTES * MAX_BYTES;
    char *batch = journal->buffers[0];
    struct io_uring_sqe *entry;

    if (journal->written || !journal->gathered)
        return;
    if (journal->position + journal->gathered_bytes > capacity)
        journal->position = 0;
    entry = io_uring_get_sqe(&loop->ring);
    io_uring_prep_write(entry, disk, batch, journal->gathered_bytes, device * capacity + journal->position);
    io_uring_sqe_set_data(entry, journal->gathered);
    *journal = (struct journal){
        .written = journal->gathered,
        .buffers = { journal->buffers[1], batch },
        .position = journal->position + journal->gathered_bytes,
    };
}

static void reap(struct loop *loop)
{
    struct io_uring_cqe *completion;

    for (; !io_uring_peek_cqe(&loop->ring, &completion); io_uring_cqe_seen(&loop->ring, completion)) {
        struct task *task = io_uring_cqe_get_data(completion), *next;

        checked(completion->res, "disk IO");
        if (journals[task->message.device].written == task)
            journals[task->message.device].written = NULL;
        for (; task; task = next) {
            next = task->next_in_batch;
            finish(task, task->data);
        }
    }
}

static void *run_server(void *argument)
{
    for (struct loop *loop = argument;;) {
        wait_and_receive(loop);
        reap(loop);
        flush(loop);
        for (int device = 0; device < device_count; device++)
            if (loop_of(device) == loop)
                start_batch(loop, device);
        checked(io_uring_submit(&loop->ring), "submit");
    }
    return NULL;
}

static void watch(struct loop *loop, int descriptor, struct connection *connection)
{
    struct epoll_event event = { .events = EPOLLIN, .data.ptr = connection };

    checked(epoll_ctl(loop->epoll, EPOLL_CTL_ADD, descriptor, &event), "epoll");
}

static void add_link(int from, int to, int socket)
{
    struct connection *connection = links[from][to] = aligned(sizeof *connection);
    struct loop *loop = loop_of(from);

    connection->socket = socket;
    connection->received = connection->unsent = 0;
    checked(setsockopt(socket, IPPROTO_TCP, TCP_NODELAY, &(int){ 1 }, sizeof(int)), "setsockopt");
    loop->connections[loop->connection_count++] = connection;
    watch(loop, socket, connection);
}

static void connect_pair(int one, int other)
{
    struct sockaddr_in address = { .sin_family = AF_INET, .sin_addr.s_addr = htonl(INADDR_LOOPBACK) };
    int listener = checked(socket(AF_INET, SOCK_STREAM, 0), "socket");
    int dialled = checked(socket(AF_INET, SOCK_STREAM, 0), "socket");

    checked(listen(listener, 1 + checked(bind(listener, (void *)&address, sizeof address), "bind")), "listen");
    checked(getsockname(listener, (void *)&address, &(socklen_t){ sizeof address }), "getsockname");
    checked(connect(dialled, (void *)&address, sizeof address), "connect");
    add_link(one, other, dialled);
    add_link(other, one, checked(accept(listener, NULL, NULL), "accept"));
    close(listener);
}

/* The servers end with the process. */
static int job_setup(struct thread_data *td)
{
    size_t block = td_max_bs(td);

    config = *(struct options *)td->eo;
    device_count = config.servers * config.devices;
    if (!config.disk || disk || !td->o.use_thread || config.servers < 2 || config.shards > config.servers)
        checked(-EINVAL, "give --thread, --disk, one job, at least two servers, and a server for each shard");
    if (device_count > MAX_DEVICES || td->o.iodepth > MAX_DEPTH || block * td->o.iodepth > MAX_BYTES)
        checked(-EINVAL, "at most 24 devices, 128 requests and 1 MiB in flight");
    disk = checked(open(config.disk, O_RDWR | O_DIRECT | O_DSYNC), config.disk);
    td->files[0]->real_file_size = disk_bytes = checked(lseek(disk, 0, SEEK_END), config.disk);
    for (int slot = 0; slot < 2 * MAX_DEPTH; slot++)
        tasks[slot / 2][slot % 2].data = aligned(block);
    client->epoll = checked(epoll_create1(0), "epoll");
    for (int device = 0; device < device_count; device++) {
        struct loop *loop = &loops[device];

        journals[device] = (struct journal){ .buffers = { aligned(MAX_BYTES), aligned(MAX_BYTES) } };
        loop->epoll = checked(epoll_create1(0), "epoll");
        checked(io_uring_queue_init(2 * MAX_DEPTH, &loop->ring, 0), "io_uring");
        watch(loop, loop->ring.ring_fd, NULL);
        if (endpoint_of(device) != device)
            continue;
        connect_pair(device, MAX_DEVICES);
        for (int other = 0; other < device; other++)
            connect_pair(device, other);
    }
    for (int device = 0; device < device_count; device++)
        if (loop_of(device) == &loops[device])
            checked(-pthread_create(&loops[device].thread, NULL, run_server, &loops[device]), "thread");
    return 0;
}

static enum fio_q_status job_queue(struct thread_data *td, struct io_u *io_u)
{
    bool is_write = io_u->ddir == DDIR_WRITE;
    struct message message = {
        .offset = io_u->offset,
        .length = io_u->xfer_buflen,
        .payload_bytes = is_write ? io_u->xfer_buflen : 0,
        .slot = io_u->index,
    };

    requests[message.slot] = io_u;
    forward(MAX_DEVICES, message.offset / CHUNK_BYTES % device_count, message, is_write ? WRITE_REQUEST : READ_REQUEST,
            io_u->xfer_buf);
    return FIO_Q_QUEUED;
}

/* Like the engine of pflex, sends only when fio waits, and returns at most `max` of the replies that have arrived. */
static int job_getevents(struct thread_data *td, unsigned int min, unsigned int max, const struct timespec *timeout)
{
    static int returned;

    memmove(completed, completed + returned, (completed_count -= returned) * sizeof *completed);
    while (completed_count < (int)min) {
        flush(client);
        wait_and_receive(client);
    }
    return returned = completed_count < (int)max ? completed_count : (int)max;
}

static struct io_u *job_event(struct thread_data *td, int index)
{
    return completed[index];
}

static int nothing_to_do(struct thread_data *td, struct fio_file *file)
{
    return 0;
}

#define OPTION(field, kind, ...)                                                                                 \
    {                                                                                                            \
        .name = #field, .lname = "floor " #field, .type = kind, .off1 = offsetof(struct options, field),         \
        .category = FIO_OPT_C_ENGINE, .group = FIO_OPT_G_INVALID, __VA_ARGS__                                    \
    }

static struct fio_option options[] = {
    OPTION(disk, FIO_OPT_STR_STORE, .help = "A file that all devices share"),
    OPTION(servers, FIO_OPT_INT, .def = "3", .help = "Number of servers"),
    OPTION(devices, FIO_OPT_INT, .def = "1", .minval = 1, .help = "Devices of each server"),
    OPTION(shards, FIO_OPT_INT, .def = "1", .minval = 1, .help = "Data shards of a chunk"),
    OPTION(layout, FIO_OPT_STR, .def = "thread", .help = "What the devices of a server share",
           .posval = {
               { .ival = "thread", .oval = THREAD_PER_DEVICE, .help = "Nothing, as in pflex" },
               { .ival = "loop", .oval = LOOP_PER_SERVER, .help = "A thread and a ring" },
               { .ival = "connection", .oval = CONNECTION_PER_SERVER, .help = "The connections too" },
           }),
    { .name = NULL },
};

struct ioengine_ops ioengine = {
    .name = "floor",
    .version = FIO_IOOPS_VERSION,
    .flags = FIO_DISKLESSIO | FIO_NOEXTEND | FIO_NODISKUTIL | FIO_NO_OFFLOAD,
    .setup = job_setup,
    .queue = job_queue,
    .getevents = job_getevents,
    .event = job_event,
    .open_file = nothing_to_do,
    .invalidate = nothing_to_do,
    .options = options,
    .option_struct_size = sizeof(struct options),
};
