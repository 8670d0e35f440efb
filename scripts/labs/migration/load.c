// The guest's verifying load. Record N goes to block N and is never overwritten, so a stale write leaves a trace.
//
// Each word of a record names the boot that wrote it, the record and the word's position. All IO bypasses the page
// cache. An error is reported and does not stop the load, so a fenced guest keeps trying to write.
//
// usage: load DEVICE BOOT      prints lines `load: EVENT NUMBER`, which guest_log.py reads
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

enum { BLOCK = 4096, WORDS = BLOCK / 8, PAUSE_MICROSECONDS = 40000 };
// What a block may hold instead of the record of a boot.
enum { BLANK = 0, UNREADABLE = -1, DAMAGED = -2 };

static _Alignas(BLOCK) uint64_t words[WORDS];
static int disk;

static void report(const char *event, uint64_t number) { printf("load: %s %lu\n", event, number); }

static uint64_t word(uint64_t boot, uint64_t block, int index) { return boot ? boot << 48 | block << 16 | index : 0; }

// Returns the boot that wrote a block.
static int read_block(uint64_t block) {
  if (pread(disk, words, BLOCK, block * BLOCK) != BLOCK) return UNREADABLE;
  int boot = words[0] >> 48;
  for (int i = 0; i < WORDS; i++)
    if (words[i] != word(boot, block, i)) return DAMAGED;
  return boot;
}

static void expect(uint64_t block, int boot) {
  int found = read_block(block);
  if (found != boot) report(found == UNREADABLE ? "read-failed" : "wrong-data", block);
}

static void write_block(uint64_t block, int boot, const char *success) {
  for (int i = 0; i < WORDS; i++) words[i] = word(boot, block, i);
  if (pwrite(disk, words, BLOCK, block * BLOCK) != BLOCK || fdatasync(disk)) {
    report("write-failed", block);
    return;
  }
  report(success, block);
  expect(block, boot);
}

int main(int count, char **arguments) {
  if (count != 3) return 2;
  setlinebuf(stdout);
  disk = open(arguments[1], O_RDWR | O_DIRECT);
  if (disk < 0) return perror(arguments[1]), 1;
  int boot = atoi(arguments[2]);
  off_t size = lseek(disk, 0, SEEK_END);

  uint64_t resumed = 0;
  while (read_block(resumed + 1) > 0) resumed++;
  report("resumed", resumed);
  for (uint64_t block = resumed + 1;; block++) {
    expect(block, BLANK);
    write_block(block, boot, "acked");
    expect(resumed + 1 + random() % (block - resumed), boot);
    off_t new_size = lseek(disk, 0, SEEK_END);
    if (new_size != size) write_block(new_size / BLOCK - 1, boot, "grew");
    size = new_size;
    usleep(PAUSE_MICROSECONDS);
  }
}
