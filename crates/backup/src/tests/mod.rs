//! Tests of the whole engine. All but those in `s3` and `buckets` use a directory as the target.

mod buckets;
mod chains;
mod damage;
mod fixture;
mod format;
mod fuzz;
mod interleaving;
mod proxy;
mod s3;
mod settings;
mod state;
mod writer;
