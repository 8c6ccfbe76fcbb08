//! Tells the two types of notes apart. This module performs no I/O.
//!
//! | Type | What it says | Effect |
//! |---|---|---|
//! | A plain string | Something that is good to know about a fulfilled request | None |
//! | [`Shortfall`] | That the result differs from the request | The command refuses or fails without `--accept` |
//!
//! Only [`Shortfalls`] can turn a shortfall into text, so none is printed without its effect. An operator who
//! confirms a plan at a prompt has accepted the shortfalls that it has shown.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use anyhow::{Result, ensure};
use clap::Args;

use crate::output::shell_word;

/// The option of the commands that can have shortfalls.
#[derive(Debug, Clone, Default, Args)]
pub struct AcceptArgs {
    /// Succeed although the result differs from the request in the way that a note calls NAME. Confirming a
    /// plan at the prompt accepts its notes too. Repeatable
    #[arg(long, value_name = "NAME")]
    pub accept: Vec<String>,
}

/// A note which says that the result differs from the request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shortfall {
    name: String,
    text: String,
}

impl Shortfall {
    /// `name` is the value of `--accept`. `text` gives the cause and the fix, without a final full stop.
    pub fn new(name: impl Into<String>, text: impl Into<String>) -> Self {
        Self { name: name.into(), text: text.into() }
    }
}

/// The shortfalls of one command. Clones share them.
#[derive(Debug, Default, Clone)]
pub struct Shortfalls(Arc<Mutex<Names>>);

#[derive(Debug, Default)]
struct Names {
    accepted: BTreeSet<String>,
    unaccepted: BTreeSet<String>,
    /// Whether the operator is going to be asked, so that a note need not name its flag.
    expects_prompt: bool,
}

impl Shortfalls {
    pub fn accept(&self, args: &AcceptArgs) {
        self.names().accepted.extend(args.accept.iter().cloned());
    }

    /// Records that the next notes belong to a plan that the operator confirms at a prompt.
    pub fn announce_prompt(&self) {
        self.names().expects_prompt = true;
    }

    /// Returns whether there are notes that the announced prompt would accept.
    pub fn needs_prompt(&self) -> bool {
        let names = self.names();
        names.expects_prompt && !names.unaccepted.is_empty()
    }

    /// Accepts all notes so far, because the operator has read them, and has answered a prompt with yes.
    pub fn confirm(&self) {
        let names = &mut *self.names();
        names.accepted.append(&mut names.unaccepted);
        names.expects_prompt = false;
    }

    /// Returns the text of a note. Unless the operator has accepted it, the command must end with
    /// [`Self::failure`].
    pub fn note(&self, Shortfall { name, text }: Shortfall) -> String {
        let mut names = self.names();
        if names.accepted.contains(&name) {
            return text;
        }

        let note =
            if names.expects_prompt { text } else { format!("{text}. To accept that, add {}", flag(&name)) };
        names.unaccepted.insert(name);
        note
    }

    /// Returns the texts of shortfalls with which a command must not begin, or refuses unless the operator
    /// has accepted them all, or is going to be asked.
    pub fn require_accepted(&self, shortfalls: impl IntoIterator<Item = Shortfall>) -> Result<Vec<String>> {
        if self.names().expects_prompt {
            return Ok(shortfalls.into_iter().map(|shortfall| self.note(shortfall)).collect());
        }

        let names = self.names();
        let (accepted, others): (Vec<_>, Vec<_>) =
            shortfalls.into_iter().partition(|shortfall| names.accepted.contains(&shortfall.name));
        drop(names);

        let problems: Vec<String> = others.into_iter().map(|shortfall| self.note(shortfall)).collect();
        ensure!(problems.is_empty(), problems.join(". "));
        Ok(accepted.into_iter().map(|shortfall| shortfall.text).collect())
    }

    /// Returns the last line of a command that must fail because of its notes.
    pub fn failure(&self) -> Option<String> {
        let flags: Vec<String> = self.names().unaccepted.iter().map(|name| flag(name)).collect();
        if flags.is_empty() {
            return None;
        }
        Some(format!("The result differs from the request, so the command fails without {}", flags.join(" ")))
    }

    fn names(&self) -> MutexGuard<'_, Names> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn flag(name: &str) -> String {
    format!("--accept {}", shell_word(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accepting(name: &str) -> Shortfalls {
        let shortfalls = Shortfalls::default();
        shortfalls.accept(&AcceptArgs { accept: vec![name.to_owned()] });
        shortfalls
    }

    #[test]
    fn only_an_unaccepted_shortfall_fails_the_command_and_names_its_flag() {
        let shortfalls = accepting("./data");
        assert_eq!(shortfalls.note(Shortfall::new("./data", "it stays")), "it stays");
        assert_eq!(shortfalls.failure(), None);

        let note = shortfalls.note(Shortfall::new("./my pages", "it stays"));
        assert_eq!(note, "it stays. To accept that, add --accept './my pages'");
        assert!(shortfalls.failure().is_some_and(|line| line.ends_with("without --accept './my pages'")));
    }

    #[test]
    fn confirmation_accepts_the_plans_shortfalls_but_no_later_one() -> Result<()> {
        let shortfalls = Shortfalls::default();
        shortfalls.announce_prompt();
        assert_eq!(shortfalls.require_accepted([Shortfall::new("planned", "it stays")])?, ["it stays"]);
        assert!(shortfalls.needs_prompt());
        assert!(shortfalls.failure().is_some(), "the prompt itself accepts nothing");

        shortfalls.confirm();
        assert_eq!(shortfalls.failure(), None);
        assert!(shortfalls.require_accepted([Shortfall::new("later", "it is lost")]).is_err());
        assert!(shortfalls.failure().is_some_and(|line| line.ends_with("without --accept later")));
        Ok(())
    }

    #[test]
    fn refusal_names_only_the_unaccepted_shortfalls() -> Result<()> {
        let [known, new] = ["known", "new"].map(|name| Shortfall::new(name, format!("{name} is lost")));
        assert_eq!(accepting("known").require_accepted([known.clone()])?, ["known is lost"]);

        let refused = accepting("known").require_accepted([known, new]).map_err(|error| error.to_string());
        assert_eq!(refused, Err("new is lost. To accept that, add --accept new".to_owned()));
        Ok(())
    }
}
