#!/usr/bin/env bash
# Tests the files of `make dist-arm64` in QEMU's user-mode emulator, in namespaces of its own.
# usage: test-arm64.sh [STEP...]      default: all
#   packages      their checksums, linters and architecture
#   units         the tests of the checksums and of the erasure codec
#   main-job      a quorum, a volume and a killed leader
#   samples       the clusters in tests/released, which x86-64 wrote, open and upgrade
#   exchange      a cluster with coded, compressed and encrypted data moves between the architectures after a kill;
#                 the emulator's log shows that arm64 has used its instructions for CRC32C, SHA-256, AES and the codec
set -euo pipefail
. "$(dirname "$0")/../lib/lib.sh"
. "$root/scripts/lib/main-job.sh"
. "$root/scripts/lib/toolchain.sh"
cd "$root"

all_steps='packages units main-job samples exchange'
steps=${*:-$all_steps}
for step in $steps; do among "$step" "$all_steps" || die "unknown step $step; the steps are: $all_steps"; done
dist=$(realpath "$target_dir/dist-arm64")
native=$(realpath -m "$target_dir/debug/pflex")
use_emulator aarch64

# Prints the path of this host's test program with tests/project/releases.rs, and builds $native with it.
build_native_tests() {
  scripts/test/cargo.sh build --locked --workspace --test control_plane --message-format json-render-diagnostics |
    jq -r 'select(.target.name == "control_plane").executable'
}

test_packages() {
  (cd "$dist" && sha256sum --check --quiet SHA256SUMS)
  lintian --allow-root --fail-on error "$dist"/pflex_*.deb
  rpmlint --rpmlintrc deploy/rpmlintrc "$dist"/*.rpm
  [ "$(dpkg-deb --field "$dist"/pflex_*.deb Architecture)" = arm64 ] || die "the deb is not for arm64"
  [[ $(dpkg-deb --contents "$dist"/pflex_*.deb) = *usr/lib/aarch64-linux-gnu/libpflex.so.1* ]] ||
    die "the deb's library is not in the directory of arm64"
  [ "$(rpm --dbpath "$scratch/rpm" -qp --queryformat '%{ARCH}' "$dist"/*.rpm)" = aarch64 ] || die "the RPM is not for arm64"
}

test_units() {
  CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER="${emulator[*]}" \
    scripts/build/arm64.sh test --tests --package pflex-checksum --package pflex-erasure
}

test_main_job() { main_job "$HOME" "$arm64"; }

# The tests run the program at the path of the native build.
test_samples() {
  mount --bind "$arm64" "$native"
  "$NATIVE_TESTS" project::releases:: --test-threads 1 | tee "$scratch/samples.log"
  umount --lazy "$native"
  grep -q 'opens_a_coded_pool_of_the_last_release \.\.\. ok' "$scratch/samples.log" || die "the samples were not tested"
}

# The reference copy of both volumes is the file $expected.
write_both() {
  local volume
  for volume in demo secret; do qemu-io -f raw -c "write -s $scratch/data $*" "$nbd/$volume" >/dev/null; done
  qemu-io -f raw -c "write -s $scratch/data $*" "$expected" >/dev/null
}

compare_both() {
  local volume
  for volume in demo secret; do
    qemu-img dd -f raw -O raw bs=1M count=16 if="$nbd/$volume" of="$scratch/read"
    cmp "$expected" "$scratch/read" || die "volume $volume differs after $1"
  done
}

has_sealed() { "$1" pool show default -o json | jq -e ".coded_bytes > $2"; }

# write_and_crash PFLEX MIB: leaves sealed stripes from that offset on, and small writes in the journals.
write_and_crash() {
  local sealed pids
  sealed=$("$1" pool show default -o json | jq '.coded_bytes // 0')
  # Text compresses, and random bytes do not.
  { cat "$root"/docs/*/*.md | head -c 500K && head -c 524K /dev/urandom; } >"$scratch/data" || true
  write_both "$2M" 4M
  wait_for 120 "sealing" has_sealed "$1" $((sealed + (4 << 20)))
  write_both $(($2 * 1024 + 12))k 4k
  write_both 15M 1536
  mapfile -t pids < <(cat "$cluster"/*/pid)
  kill -KILL "${pids[@]}"
  "$1" down >/dev/null
}

# open_and_check PFLEX WHAT
open_and_check() {
  "$1" up --no-mgmt >/dev/null
  compare_both "$2"
  "$1" pool scrub default --wait --timeout 5m -o json | jq -e '.scrub_bad_blocks == 0 and .scrub_mismatches == 0' >/dev/null ||
    die "the scrub has found damage after $2"
}

# expect_instruction QEMU-HELPER CRATE: the emulator translates only code that is about to run. The crate matters,
# because the TLS library has the same instructions in its own assembly. A closure has no name, and counts as its caller.
expect_instruction() {
  awk -v call=" call $1," -v crate="${#2}$2" '
    /^IN: / && !/FnOnce9call_once/ { function_name = $2 }
    index($0, call) && index(function_name, crate) { found = 1; exit }
    END { exit !found }' "$scratch"/translated/* || die "the crate $2 has not used the instruction behind QEMU's $1"
}

test_exchange() {
  local cluster=$HOME/.local/share/pflex/local expected=$scratch/expected nbd=nbd://127.0.0.1:8005
  # The emulator's log names functions only if the program has its symbols.
  local arm64=$target_dir/aarch64-unknown-linux-gnu/release/pflex
  export PFLEX_SEAL_AGE_MS=0
  truncate --size 16M "$expected"
  (umask 077 && openssl rand -hex 32 >"$scratch/key")
  "$arm64" up --no-mgmt --mdm 1 --sds 4 --erasure 2+2 --device-size 1GiB >/dev/null
  "$arm64" pool set-compression default zstd >/dev/null
  "$arm64" volume create secret --size 16MiB --key-file "$scratch/key" >/dev/null
  "$arm64" down >/dev/null
  sed -i "1i volume_key_file = \"$scratch/key\"" "$cluster/sdc1/config.toml"
  mkdir "$scratch/translated"
  "$arm64" up --no-mgmt >/dev/null
  "$arm64" volume map secret sdc1 --wait >/dev/null
  write_and_crash "$arm64" 0
  expect_instruction crc32c_64 crc32c
  expect_instruction crypto_sha256h sha2
  expect_instruction crypto_aese aes
  expect_instruction simd_tblx pflex_erasure
  rm -r "$scratch/translated"
  open_and_check "$native" "the move to this host's architecture"
  write_and_crash "$native" 6
  open_and_check "$arm64" "the move back to arm64"
  kill -KILL "$(cat "$cluster/sds1/pid")" "$(cat "$cluster/sds2/pid")"
  compare_both "the loss of two servers on arm64"
  "$arm64" down --wipe --yes >/dev/null
}

# run_steps STEP...: those that the caller has asked for.
run_steps() {
  local step
  for step; do
    among "$step" "$steps" || continue
    say "arm64: $step"
    "test_${step/-/_}"
  done
}

if [ -z "${IN_NAMESPACES:-}" ]; then
  mkdir -p "$target_dir/scratch"
  scratch=$(realpath "$(mktemp -d "$target_dir/scratch/arm64.XXXXXX")")
  # These two steps need the network for cargo, or the real users for lintian.
  run_steps packages units
  NATIVE_TESTS=$(build_native_tests)
  export NATIVE_TESTS
  # Only a user namespace has a table of binfmt_misc to itself.
  IN_NAMESPACES=$scratch unshare --map-root-user --mount --net --pid --fork --kill-child --mount-proc "$0" "$@" ||
    die "the logs are in $scratch"
  rm -rf "$scratch"
  say "arm64: passed: $steps"
  exit
fi

scratch=$IN_NAMESPACES
arm64=$scratch/bin/pflex
tar -xzf "$dist"/pflex-*.tar.gz -C "$scratch" --strip-components 1
ip link set lo up
# pflex starts itself, so the kernel must know the emulator. `pflex down` signals only processes named like pflex.
cat >"$scratch/emulator" <<END
#!/bin/bash
[ ! -d "$scratch/translated" ] || [[ \$2 != sd[sc] ]] || log=(-d in_asm,op -D "$scratch/translated/\$\$")
exec -a pflex-emulator "$(command -v "${emulator[0]}")" $(printf '%q ' "${emulator[@]:1}") "\${log[@]}" "\$@"
END
chmod +x "$scratch/emulator"
mount -t binfmt_misc none /proc/sys/fs/binfmt_misc
printf '%s' ":arm64:M:18:\xb7\x00::$scratch/emulator:" >/proc/sys/fs/binfmt_misc/register
unset PFLEX_MDM XDG_CONFIG_HOME XDG_DATA_HOME
export HOME=$scratch/home
mkdir "$HOME"
run_steps main-job samples exchange
