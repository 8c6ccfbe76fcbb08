//! Project-level tests: the manual, the layering and the conventions of the code, `cli demo`,
//! `cargo install`, and the scripts that run the tests.

mod cargo_install;
mod conventions;
mod demo;
mod docs;
mod levels;
mod limited;
mod passes;
mod reference;
mod runner;
