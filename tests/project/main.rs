//! Project-level tests: the manual, the layering of the code, `cli demo`, `cargo install`, and the scripts
//! that run the tests.

mod cargo_install;
mod demo;
mod docs;
mod levels;
mod limited;
mod reference;
mod runner;
