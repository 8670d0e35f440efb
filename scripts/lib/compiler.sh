# shellcheck shell=bash
# What the builds of `make up` and `make test` have in common. Each compiles the workspace's crates through a wrapper
# of its own, and both use the dependencies of cargo's profile `dev`.

# Unoptimised Rust spends most of its time in calls of tiny functions. Inlining only those, and tidying up, gives most
# of the speed of opt-level 1 in a third of its compile time. At opt-level 0 inlined functions never share stack
# slots, so only small frames are inlined.
# shellcheck disable=SC2034 # for the wrappers
light_optimisation=(-C opt-level=0 -C codegen-units=1
  -C llvm-args=-inline-threshold=40 -C llvm-args=-inline-max-stacksize=128
  -C 'passes=cgscc(inline,function(sroa,early-cse,simplifycfg,memcpyopt,adce)),globaldce')

# usage: compile_workspace_with WRAPPER
compile_workspace_with() {
  export RUSTC_WORKSPACE_WRAPPER=$1
  # Incremental state and line tables cost time and gigabytes. Panics still name their line, and backtraces their
  # functions.
  export CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=${CARGO_PROFILE_DEV_DEBUG:-false}
  # Huge pages for the compiler's allocator, because page faults are expensive in virtual machines.
  export MALLOC_CONF=${MALLOC_CONF:-thp:always,metadata_thp:always}
}
