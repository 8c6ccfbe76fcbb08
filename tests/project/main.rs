//! What a newcomer meets first: the manual, `cli demo`, `cargo install`, and the scripts that run the tests.

mod cargo_install;
mod demo;
mod docs;
mod limited;
mod reference;
mod runner;
