# shellcheck shell=bash
# File discovery for the linters. It does not use git, so it also works in an exported source tree.

# source_files EXTENSION INTERPRETER-REGEX: prints the files below the current directory that have this extension or a
# matching shebang line. Skips build output and installed packages.
source_files() {
  # shellcheck disable=SC2016  # an awk program
  local program='
    BEGIN { for (i = 1; i < ARGC; i++) if (ARGV[i] ~ "[.]" extension "$") print substr(ARGV[i], 3) }
    { if ($0 ~ "^#!.*[/ ](" interpreter ")( |$)") print substr(FILENAME, 3); nextfile }'
  find . -mindepth 1 -type d \( -name .git -o -name node_modules -o -path ./target \
    -o -exec test -e '{}/CACHEDIR.TAG' -o -e '{}/pyvenv.cfg' \; \) -prune \
    -o -type f \( -name "*.$1" -o ! -name '*.*' \) -exec awk -v extension="$1" -v interpreter="$2" "$program" {} + |
    sort -u
}
