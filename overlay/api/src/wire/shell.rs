//! Reads the variables of a file as `sh` has them after sourcing it: `mk-docker-opts.sh` sources `subnet.env`, and people
//! write comments, quotes and `$NAME` into it. What would run a command is refused, with its line.
//!
//! Source: POSIX.1-2017, Shell Command Language, sections 2.2, 2.3 and 2.6.2.

use std::collections::BTreeMap;

/// A line that is not read. The text says what to write instead.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {why}")]
pub struct Refused {
    /// The line, from 1.
    pub line: usize,
    pub why: Why,
}

/// Why a line is not read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Why {
    #[error(
        "a shell would run {0:?} as a command: write NAME=VALUE without blanks round the =, and a value that has blanks in \
         quotes"
    )]
    Command(String),
    /// An argument of `export` that is no name.
    #[error("{0:?} is no variable name: write export NAME=VALUE without blanks round the =")]
    Name(String),
    /// `$(...)` or backticks.
    #[error("commands are not run: write the value itself")]
    Substitution,
    /// Any other expansion than that of a variable.
    #[error("only $NAME and ${{NAME}} are read: write the value itself")]
    Expansion,
    /// A character with a meaning of its own.
    #[error("{0:?} has a meaning for a shell: put the value in quotes")]
    Operator(char),
    #[error("a quote is not closed")]
    Quote,
}

/// What was read of a file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Sourced {
    /// The variables that it sets; of two values for one name the later counts.
    pub variables: BTreeMap<String, String>,
    /// The lines that were skipped.
    pub refused: Vec<Refused>,
}

/// Reads a whole file; `environment` has the variables that are set before.
pub fn source(text: &str, environment: &BTreeMap<String, String>) -> Sourced {
    let mut reader = ShellReader { text, at: 0, environment, sourced: Sourced::default() };
    while reader.peek().is_some() {
        let Err((at, why)) = reader.command() else { continue };
        let line = text[..at].matches('\n').count() + 1;
        reader.sourced.refused.push(Refused { line, why });
        reader.at = text[at..].find('\n').map_or(text.len(), |end| at + end);
    }
    reader.sourced
}

struct ShellReader<'a> {
    text: &'a str,
    /// Where the next character begins.
    at: usize,
    environment: &'a BTreeMap<String, String>,
    sourced: Sourced,
}

/// Where the text is refused, and why.
type SyntaxError = (usize, Why);

impl<'a> ShellReader<'a> {
    fn rest(&self) -> &'a str {
        &self.text[self.at..]
    }

    fn peek(&self) -> Option<char> {
        self.rest().chars().next()
    }

    fn next(&mut self) -> Option<char> {
        let next = self.peek()?;
        self.at += next.len_utf8();
        Some(next)
    }

    /// Takes a name, which may be empty.
    fn name(&mut self) -> &'a str {
        let rest = self.rest();
        let is_part = |c: char| c.is_ascii_alphanumeric() || c == '_';
        let end = rest.find(|c| !is_part(c)).unwrap_or(rest.len());
        let name = if rest.starts_with(|c: char| c.is_ascii_digit()) { "" } else { &rest[..end] };
        self.at += name.len();
        name
    }

    /// Reads up to the end of a line, or to a semicolon.
    fn command(&mut self) -> Result<(), SyntaxError> {
        let mut is_export = false;
        // Set only when all words of the command are read, unlike plain assignments.
        let mut exported = Vec::new();
        loop {
            let start = self.at;
            match self.peek() {
                None | Some('\n' | ';') => {
                    self.next();
                    self.sourced.variables.extend(exported);
                    return Ok(());
                }
                Some(' ' | '\t' | '\r') => {
                    self.next();
                    continue;
                }
                Some('#') => {
                    self.at += self.rest().find('\n').unwrap_or(self.rest().len());
                    continue;
                }
                Some(_) => {}
            }
            let name = self.name();
            if !name.is_empty() && self.peek() == Some('=') {
                self.next();
                if self.peek() == Some('~') {
                    return Err((self.at, Why::Operator('~')));
                }
                let (name, value) = (name.to_owned(), self.word()?);
                if is_export {
                    exported.push((name, value));
                } else {
                    self.sourced.variables.insert(name, value);
                }
                continue;
            }
            self.at = start;
            let word = self.word()?;
            if !is_export {
                if word != "export" {
                    return Err((start, Why::Command(word)));
                }
                is_export = true;
                continue;
            }
            // As in `export "NAME=VALUE"`, or without a value.
            let (name, value) =
                word.split_once('=').map_or((&*word, None), |(name, value)| (name, Some(value)));
            if !is_name(name) {
                return Err((start, Why::Name(word)));
            }
            exported.extend(value.map(|value| (name.to_owned(), value.to_owned())));
        }
    }

    /// Takes a word, without its quotes and with the values of its variables.
    fn word(&mut self) -> Result<String, SyntaxError> {
        let mut word = String::new();
        loop {
            let start = self.at;
            match self.peek() {
                None | Some(' ' | '\t' | '\n' | ';') => return Ok(word),
                // The end of a line as Windows writes it.
                Some('\r') if self.rest()[1..].is_empty() || self.rest()[1..].starts_with('\n') => {
                    return Ok(word);
                }
                Some('\'') => {
                    self.next();
                    let end = self.rest().find('\'').ok_or((start, Why::Quote))?;
                    word.push_str(&self.rest()[..end]);
                    self.at += end + 1;
                }
                Some('"') => {
                    self.next();
                    self.quoted(start, &mut word)?;
                }
                Some('\\') => {
                    self.next();
                    word.extend(self.next().filter(|c| *c != '\n'));
                }
                Some('$') => self.expand(&mut word)?,
                Some('`') => return Err((start, Why::Substitution)),
                Some(c @ ('|' | '&' | '<' | '>' | '(' | ')')) => return Err((start, Why::Operator(c))),
                Some(c) => {
                    self.next();
                    word.push(c);
                }
            }
        }
    }

    /// Takes the rest of what is between double quotes; `start` is where the first is.
    fn quoted(&mut self, start: usize, word: &mut String) -> Result<(), SyntaxError> {
        loop {
            match self.peek() {
                None => return Err((start, Why::Quote)),
                Some('`') => return Err((self.at, Why::Substitution)),
                Some('$') => {
                    self.expand(word)?;
                    continue;
                }
                Some('\\') => {
                    self.next();
                    match self.peek() {
                        Some('\n') => {}
                        Some(c @ ('$' | '`' | '"' | '\\')) => word.push(c),
                        _ => {
                            word.push('\\');
                            continue;
                        }
                    }
                }
                Some('"') => {
                    self.next();
                    return Ok(());
                }
                Some(c) => word.push(c),
            }
            self.next();
        }
    }

    /// Takes a dollar sign and what belongs to it. A variable that is not set is empty.
    fn expand(&mut self, word: &mut String) -> Result<(), SyntaxError> {
        let start = self.at;
        self.next();
        let name = match self.peek() {
            Some('(') => return Err((start, Why::Substitution)),
            Some('{') => {
                self.next();
                let name = self.name();
                if name.is_empty() || self.next() != Some('}') {
                    return Err((start, Why::Expansion));
                }
                name
            }
            Some(c) if c.is_ascii_digit() || "@*#?-$!".contains(c) => return Err((start, Why::Expansion)),
            _ => self.name(),
        };
        if name.is_empty() {
            word.push('$');
        }
        let value = self.sourced.variables.get(name).or_else(|| self.environment.get(name));
        word.push_str(value.map_or("", String::as_str));
        Ok(())
    }
}

fn is_name(word: &str) -> bool {
    !word.is_empty()
        && !word.starts_with(|c: char| c.is_ascii_digit())
        && word.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_')
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn sourced(text: &str) -> Sourced {
        source(text, &BTreeMap::from([("HOME".to_owned(), "/root".to_owned())]))
    }

    #[test]
    fn what_would_run_a_command_is_refused_by_its_line() {
        for (line, why) in [
            ("B= 1", Why::Command("1".into())),
            ("B = 1", Why::Command("B".into())),
            ("set -a", Why::Command("set".into())),
            ("export B = 1", Why::Name("=".into())),
            ("export B= 1", Why::Name("1".into())),
            ("B=$(hostname)", Why::Substitution),
            ("B=\"`hostname`\"", Why::Substitution),
            ("B=${A:-1}", Why::Expansion),
            ("B=$1", Why::Expansion),
            ("B=1 & true", Why::Operator('&')),
            ("B=~/b", Why::Operator('~')),
            ("B='1", Why::Quote),
            ("B=\"1", Why::Quote),
        ] {
            let read = sourced(&format!("# first\nA=1\n{line}\nC=3\n"));
            assert_eq!(read.refused, [Refused { line: 3, why }], "{line}");
            assert_eq!(
                (&*read.variables["A"], &*read.variables["C"]),
                ("1", "3"),
                "{line}: the others are read"
            );
        }
    }

    #[test]
    fn exported_variables_are_set() {
        let read = sourced("export A=1 \"B=2 3\" C\nexport HOME\n");
        assert_eq!(read.refused, []);
        let found: Vec<(&str, &str)> =
            read.variables.iter().map(|(name, value)| (&**name, &**value)).collect();
        assert_eq!(found, [("A", "1"), ("B", "2 3")]);
    }

    proptest! {
        #[test]
        fn a_quoted_value_is_read_back(value in "[^']*") {
            let read = sourced(&format!("A='{value}'\n"));
            prop_assert_eq!(&read.variables["A"], &value);
        }

        #[test]
        fn noise_never_panics(text in "([A-C$={}()'\"`\\\\;# \n\r]|\\PC){0,40}") {
            let _ = sourced(&text);
        }
    }
}
