//! Stripes through the public interface. The data comes from fixed seeds.

mod build;
mod header;
mod read;
mod testing;
