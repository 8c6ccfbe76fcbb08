//! Generates a shell completion script from a clap definition, for `cli completions` and for the `completion`
//! command of etcdctl and etcdutl.

use std::io::{self, Write};

use clap::{Command, ValueEnum};

/// The shells for which there is a script.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum CompletionShell {
    /// GNU bash
    Bash,
    /// zsh
    Zsh,
    /// fish
    Fish,
    /// Microsoft's shell
    Powershell,
}

/// Writes the script that completes `command` under this `name`, without its hidden subcommands.
///
/// # Errors
/// Returns any error from writing to `out`.
pub fn print(
    shell: CompletionShell,
    name: &'static str,
    command: &Command,
    out: &mut dyn Write,
) -> io::Result<()> {
    let generator = match shell {
        CompletionShell::Bash => clap_complete::Shell::Bash,
        CompletionShell::Zsh => clap_complete::Shell::Zsh,
        CompletionShell::Fish => clap_complete::Shell::Fish,
        CompletionShell::Powershell => clap_complete::Shell::PowerShell,
    };
    // The generator would offer hidden subcommands too.
    let visible = command.get_subcommands().filter(|inner| !inner.is_hide_set()).cloned();
    let mut offered = Command::new(name)
        .version(env!("CARGO_PKG_VERSION"))
        .args(command.get_arguments().cloned())
        .subcommands(visible);
    // Generate into a buffer first. The generator panics if its writer fails, and a closed pipe must not
    // cause a panic message.
    let mut script = Vec::new();
    clap_complete::generate(generator, &mut offered, name, &mut script);
    out.write_all(&script)
}
