# Shortens jemalloc's own build, which reads this file through MAKEFILES; the Makefile sets that.
# jemalloc compiles its sources three times, with debug data: to list its symbols, as position-independent code, and as
# plain code. Only the second is linked, and it keeps its optimisation.
ifneq ($(wildcard include/jemalloc),)
override C_OBJS :=
# With forced inlining, -O0 is slower than -O3.
src/%.sym.o: CFLAGS += -O0 -g0 -Dalways_inline=unused
src/%.pic.o: CFLAGS += -g0
endif
