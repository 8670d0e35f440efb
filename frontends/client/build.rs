//! Linker settings of `libpflex.so`.

fn main() {
    // The number in the soname is PFLEX_ABI_MAJOR of include/pflex.h.
    println!("cargo::rustc-link-arg-cdylib=-Wl,-soname,libpflex.so.1");
    // A signal handler and thread-local destructors point into the library, so dlclose must not unmap it.
    println!("cargo::rustc-link-arg-cdylib=-Wl,-z,nodelete");
    println!("cargo::rerun-if-changed=build.rs");
}
