// A verifying load for a file or block device, small enough to run in many pods.
//
// Record N is in slot N % SLOTS. Each write is synced before the next, so at any instant, and hence in any snapshot,
// the slots hold exactly the newest records. All IO bypasses the page cache.
//
// usage: load write PATH WRITER [COUNT]   verifies PATH, prints `resumed N`, then `acked N` after each write
//        load check PATH                  verifies PATH, and prints the newest record and its writer
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum { SLOTS = 512, PAUSE_MICROSECONDS = 200000 };

static _Alignas(4096) struct {
  unsigned long sequence, checksum;
  char writer[48];
  unsigned long payload[504];
} record;
static int file;
static char writers[SLOTS][sizeof record.writer];

static void fail(const char *what, unsigned long slot, const char *why) {
  printf("FAILED: %s of slot %lu: %s\n", what, slot, why);
  exit(1);
}

static void stop(int number) { _exit(number == SIGTERM ? 0 : 1); }

static unsigned long checksum(void) {
  unsigned long stored = record.checksum, sum = 14695981039346656037UL;
  record.checksum = 0;
  for (size_t i = 0; i < sizeof record; i++) sum = (sum ^ ((unsigned char *)&record)[i]) * 1099511628211UL;
  record.checksum = stored;
  return sum;
}

// Returns the number of the record in a slot, or 0 if the slot is blank.
static unsigned long read_slot(unsigned long slot) {
  static const char blank[sizeof record];
  memset(&record, 0, sizeof record);
  if (pread(file, &record, sizeof record, slot * sizeof record) < 0) fail("read", slot, strerror(errno));
  if (memcmp(&record, blank, sizeof record) && record.checksum != checksum()) fail("check", slot, "wrong checksum");
  return record.sequence;
}

static void check_slot(unsigned long slot, unsigned long newest) {
  unsigned long age = (newest + SLOTS - slot) % SLOTS;
  if (read_slot(slot) != (age < newest ? newest - age : 0)) fail("check", slot, "lost or foreign write");
  if (strcmp(record.writer, writers[slot])) fail("check", slot, "foreign write");
}

static unsigned long check_all(void) {
  unsigned long found[SLOTS], newest = 0;
  for (unsigned long slot = 0; slot < SLOTS; slot++) {
    found[slot] = read_slot(slot);
    strcpy(writers[slot], record.writer);
    if (found[slot] > newest) newest = found[slot];
  }
  for (unsigned long slot = 0; slot < SLOTS; slot++) {
    unsigned long age = (newest + SLOTS - slot) % SLOTS;
    if (found[slot] != (age < newest ? newest - age : 0)) fail("check", slot, "lost write");
  }
  return newest;
}

static void write_record(unsigned long sequence, const char *writer) {
  unsigned long slot = sequence % SLOTS;
  memset(&record, 0, sizeof record);
  record.sequence = sequence;
  snprintf(record.writer, sizeof record.writer, "%s", writer);
  strcpy(writers[slot], record.writer);
  for (size_t i = 0; i < sizeof record.payload / sizeof *record.payload; i++) record.payload[i] = random();
  record.checksum = checksum();
  if (pwrite(file, &record, sizeof record, slot * sizeof record) != sizeof record || fsync(file))
    fail("write", slot, strerror(errno));
}

int main(int count, char **arguments) {
  int writes = count >= 4 && !strcmp(arguments[1], "write");
  if (!writes && (count != 3 || strcmp(arguments[1], "check"))) return 2;
  setlinebuf(stdout);
  signal(SIGTERM, stop);
  file = open(arguments[2], O_DIRECT | (writes ? O_RDWR | O_CREAT : O_RDONLY), 0644);
  if (file < 0) fail("open", 0, strerror(errno));
  unsigned long newest = check_all();
  if (!writes) return printf("%lu %s\n", newest, writers[newest % SLOTS]) < 0;

  printf("resumed %lu\n", newest);
  for (unsigned long last = count > 4 ? newest + atol(arguments[4]) : -1UL; newest < last;) {
    // Every record is verified once more before it is overwritten.
    check_slot((newest + 1) % SLOTS, newest);
    write_record(++newest, arguments[3]);
    printf("acked %lu\n", newest);
    check_slot(newest % SLOTS, newest);
    check_slot(random() % SLOTS, newest);
    if (count == 4) usleep(PAUSE_MICROSECONDS);
  }
  return 0;
}
