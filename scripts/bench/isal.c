// ISA-L as the reference for the erasure codec. Build: gcc -O2 isal.c -lisal
// usage: isal            one round of bench-erasure.sh, like crates/erasure/examples/erasure_speed.rs
//        isal vectors    prints crates/erasure/tests/isal_vectors.txt
#include <isa-l.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>
#include <time.h>

enum { MAX_DATA = 8, MAX_SHARDS = 10, STRIPE_DATA = 1 << 20, VECTOR_LENGTH = 67, BATCH = 16, JOB_NS = 20000000 };

static const int schemes[][2] = {{2, 1}, {2, 2}, {4, 1}, {4, 2}, {8, 2}};
static _Alignas(4096) unsigned char memory[2 * STRIPE_DATA];

struct stripe {
    int k, m, length;
    unsigned char *shards[MAX_SHARDS], tables[32 * MAX_DATA * 2];
};

static int encode(struct stripe *s) {
    ec_encode_data(s->length, s->k, s->m, s->tables, s->shards, s->shards + s->k);
    return 0;
}

// The RAID routines compute the same parity, but only for aligned buffers.
static int raid(struct stripe *s) { return (s->m == 1 ? xor_gen : pq_gen)(s->k + s->m, s->length, (void **)s->shards); }

static int64_t cpu_time(void) {
    struct timespec now;
    clock_gettime(CLOCK_THREAD_CPUTIME_ID, &now);
    return now.tv_sec * INT64_C(1000000000) + now.tv_nsec;
}

static int measure(const char *name, int (*job)(struct stripe *), struct stripe *s) {
    if (job(s) != 0) return fprintf(stderr, "error: ISA-L refused the job %s for %d+%d\n", name, s->k, s->m), 1;
    int64_t start = cpu_time(), calls = 0;
    for (; cpu_time() - start < JOB_NS; calls += BATCH)
        for (int i = 0; i < BATCH; i++) job(s);
    printf("%d+%d %s %lld\n", s->k, s->m, name, (long long)((cpu_time() - start) / calls));
    return 0;
}

static void print_shards(const struct stripe *s) {
    for (int i = 0; i < s->k + s->m; i++) {
        printf("%d+%d ", s->k, s->m);
        for (int at = 0; at < s->length; at++) printf("%02x", s->shards[i][at]);
        putchar('\n');
    }
}

int main(int argc, char **argv) {
    int vectors = argc == 2 && strcmp(argv[1], "vectors") == 0;
    if (argc > 1 && !vectors) return fputs("usage: isal [vectors]\n", stderr), 2;
    if (vectors)
        printf("# Each scheme's shards in order. Parity by gf_gen_rs_matrix and ec_encode_data of ISA-L %d.%d.%d:\n"
               "# gcc scripts/bench/isal.c -lisal -o isal && ./isal vectors\n",
               ISAL_MAJOR_VERSION, ISAL_MINOR_VERSION, ISAL_PATCH_VERSION);
    uint32_t state = 1;
    for (size_t n = 0; n < sizeof schemes / sizeof *schemes; n++) {
        struct stripe s = {.k = schemes[n][0], .m = schemes[n][1]};
        s.length = vectors ? VECTOR_LENGTH : STRIPE_DATA / s.k;
        for (int i = 0; i < s.k + s.m; i++) s.shards[i] = memory + i * s.length;
        for (int i = 0; i < s.k * s.length; i++) memory[i] = (state = state * 1664525 + 1013904223) >> 24;
        unsigned char matrix[MAX_SHARDS * MAX_DATA];
        gf_gen_rs_matrix(matrix, s.k + s.m, s.k);
        ec_init_tables(s.k, s.m, matrix + s.k * s.k, s.tables);
        if (vectors) {
            encode(&s);
            print_shards(&s);
        } else if (measure("isal", encode, &s) || measure("raid", raid, &s)) {
            return 1;
        }
    }
    return 0;
}
