//! Coded pools on real clusters. Each test waits until its data is in stripes, and compares every byte with a model.

mod capacity;
mod creation;
mod fixture;
mod front_ends;
mod offsite;
mod outages;
mod repairs;
mod topology;
mod volumes;
