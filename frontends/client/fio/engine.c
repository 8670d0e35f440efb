/* An external fio engine on libpflex; `make fio-engine` builds it for the installed fio.
 *
 *   fio --ioengine=PATH/fio-pflex.so --config=SDC.toml --volume=NAME --name=job ...
 *
 * A process is one storage client, so jobs run as threads that share it. Each job has a volume handle of its own.
 */
#include "fio.h"
#include "optgroup.h"

#include <pflex.h>

#define CONNECT_TIMEOUT_MS 30000
/* Smaller requests are gathered until fio waits. Larger ones gain nothing by that, and are sent at once. */
#define GATHER_BELOW_BYTES (64 << 10)

struct options {
    void *thread_data; /* fio reserves offset 0 */
    char *config;
    char *volume;
};

struct job {
    pflex_volume *volume;
    struct pflex_event events[PFLEX_MAX_DEPTH];
};

static pthread_mutex_t client_lock = PTHREAD_MUTEX_INITIALIZER;
static pflex_client *client;
static char client_config[PATH_MAX];

static int fail(struct thread_data *td, int result, const char *why)
{
    log_err("pflex: %s\n", why);
    td_verror(td, -result, "pflex");
    return result;
}

/* Under client_lock. */
static int open_volume(struct thread_data *td, pflex_volume **volume)
{
    const struct options *options = td->eo;
    int result = 0;

    if (!client) {
        snprintf(client_config, sizeof client_config, "%s", options->config);
        result = pflex_connect(options->config, CONNECT_TIMEOUT_MS, &client);
    } else if (strcmp(client_config, options->config)) {
        return fail(td, -EINVAL, "all jobs must have the same config");
    }
    if (!result)
        result = pflex_open(client, options->volume, volume);
    return result ? fail(td, result, pflex_last_error()) : 0;
}

static void job_cleanup(struct thread_data *td)
{
    struct job *job = td->io_ops_data;

    if (!job)
        return;
    pthread_mutex_lock(&client_lock);
    pflex_close(job->volume);
    if (pflex_disconnect(client) != -EBUSY) /* no other job has a volume open */
        client = NULL;
    pthread_mutex_unlock(&client_lock);
    free(job);
    td->io_ops_data = NULL;
}

static int job_setup(struct thread_data *td)
{
    const struct options *options = td->eo;
    struct pflex_info info;
    struct job *job;
    int result;

    if (!options->config || !options->volume)
        return fail(td, -EINVAL, "give config=FILE and volume=NAME");
    if (td->files_index != 1 || td->o.iodepth > PFLEX_MAX_DEPTH)
        return fail(td, -EINVAL, "a job has one file, and an iodepth of at most 1024");
    td->o.use_thread = 1;
    td->io_ops_data = job = calloc(1, sizeof *job);
    if (!job)
        return fail(td, -ENOMEM, "out of memory");

    pthread_mutex_lock(&client_lock);
    result = open_volume(td, &job->volume);
    pthread_mutex_unlock(&client_lock);
    if (result) {
        job_cleanup(td);
        return result;
    }
    pflex_get_info(job->volume, &info);
    td->files[0]->real_file_size = info.size;
    return 0;
}

static enum fio_q_status job_queue(struct thread_data *td, struct io_u *io_u)
{
    struct job *job = td->io_ops_data;
    struct pflex_request request = {
        .offset = io_u->offset,
        .length = io_u->xfer_buflen,
        .buffer = io_u->xfer_buf,
        .user_data = (uintptr_t)io_u,
    };
    int result;

    if (io_u->ddir == DDIR_READ) {
        request.operation = PFLEX_READ;
    } else if (io_u->ddir == DDIR_WRITE || io_u->ddir == DDIR_TRIM) {
        request.operation = io_u->ddir == DDIR_WRITE ? PFLEX_WRITE : PFLEX_TRIM;
        request.flags = td->o.sync_io ? PFLEX_FUA : 0;
    } else if (ddir_sync(io_u->ddir)) {
        request.operation = PFLEX_FLUSH;
    }
    result = pflex_submit(job->volume, &request, 1, request.length < GATHER_BELOW_BYTES ? PFLEX_SUBMIT_MORE : 0);
    if (result == 1)
        return FIO_Q_QUEUED;
    if (result == -EAGAIN)
        return FIO_Q_BUSY;
    io_u->error = -fail(td, result, pflex_last_error());
    return FIO_Q_COMPLETED;
}

static int job_getevents(struct thread_data *td, unsigned int min, unsigned int max, const struct timespec *timeout)
{
    struct job *job = td->io_ops_data;
    int timeout_ms = timeout ? timeout->tv_sec * 1000 + (timeout->tv_nsec + 999999) / 1000000 : -1;

    return pflex_poll(job->volume, job->events, min, max, timeout_ms);
}

static struct io_u *job_event(struct thread_data *td, int index)
{
    struct job *job = td->io_ops_data;
    struct io_u *io_u = (struct io_u *)(uintptr_t)job->events[index].user_data;

    io_u->error = -job->events[index].result;
    return io_u;
}

static char *error_details(struct io_u *io_u)
{
    return strdup(pflex_last_error());
}

/* The volume is open from setup to cleanup, and the client has no cache. */
static int nothing_to_do(struct thread_data *td, struct fio_file *file)
{
    return 0;
}

#define TEXT_OPTION(field, text)                                                                          \
    {                                                                                                     \
        .name = #field, .lname = "pflex " #field, .help = text, .type = FIO_OPT_STR_STORE,                \
        .off1 = offsetof(struct options, field), .category = FIO_OPT_C_ENGINE, .group = FIO_OPT_G_INVALID \
    }

static struct fio_option options[] = {
    TEXT_OPTION(config, "Configuration file of the storage client"),
    TEXT_OPTION(volume, "Name of a volume that is mapped to that client"),
    { .name = NULL },
};

struct ioengine_ops ioengine = {
    .name = "pflex",
    .version = FIO_IOOPS_VERSION,
    .flags = FIO_DISKLESSIO | FIO_NOEXTEND | FIO_NODISKUTIL | FIO_NO_OFFLOAD,
    .setup = job_setup,
    .cleanup = job_cleanup,
    .queue = job_queue,
    .getevents = job_getevents,
    .event = job_event,
    .errdetails = error_details,
    .open_file = nothing_to_do,
    .invalidate = nothing_to_do,
    .options = options,
    .option_struct_size = sizeof(struct options),
};
