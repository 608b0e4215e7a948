//! Tests of the whole engine. All but those in `s3` use a directory as the target.

mod chains;
mod damage;
mod fixture;
mod format;
mod interleaving;
mod proxy;
mod s3;
mod settings;
mod state;
