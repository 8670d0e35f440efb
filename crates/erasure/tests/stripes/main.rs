//! Stripes through the public interface. The data comes from fixed seeds.

mod build;
mod header;
mod parity;
mod read;
mod testing;
